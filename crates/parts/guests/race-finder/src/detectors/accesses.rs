//! Checks accesses to watched memory for use-after-free and out-of-bounds errors.

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;

use super::{Detectors, FULL_STACK_WORDS};
use crate::finding::{Certainty, Fault, Finding};
use crate::freed::read_u64;
use crate::kernel::Role;
use crate::registers::{RDI, RSP};
use crate::stack::Stack;

impl Detectors {
    /// Returns whether the current `memset` initializes a new allocation. A `memset` called from a
    /// watched module never counts as initialization, since it may be a use after free.
    fn is_init_on_alloc(&self, cpu: &Cpu) -> bool {
        let caller = read_u64(cpu, cpu.registers().gpr[RSP]);
        !caller.is_some_and(|caller| self.kernel.is_in_watched_module(caller))
    }

    /// Handles an access to watched memory by the previous instruction.
    pub(super) fn check_access(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        (linear, length): (u64, u64),
        write: bool,
    ) -> Option<Finding> {
        let is_free = self.state.freed.find(linear, length).is_some();
        if !is_free && self.state.bounds.find_watched(linear, length).is_none() {
            return None;
        }
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let kernel = &self.kernel;
        let registers = cpu.registers();
        // Find the function that made the access. There may be none if the vCPU jumped through a
        // pointer in freed memory.
        let function = kernel.symbols.function_start(registers.rip.wrapping_sub(1));
        match function.and_then(|start| kernel.roles.get(&start)) {
            Some(Role::Allocator) => {
                self.state.freed.mark_on_free_list(linear, length);
                return None;
            }
            Some(Role::Zeroing) if self.is_init_on_alloc(cpu) => {
                // Derive the cleared range from RDI, where REP STOS ends, because the emulator
                // reports only the first few accesses of an instruction.
                let cleared = registers.gpr[RDI].wrapping_sub(linear);
                let length = match cleared {
                    ..=CLEARED_MAX => length.max(cleared),
                    _ => length,
                };
                self.state.freed.remove(engine, linear, length);
                self.state.bounds.remove(engine, linear, length);
                return None;
            }
            _ => {}
        }
        let stack = Stack::capture(cpu, registers.rip, registers.gpr[RSP], FULL_STACK_WORDS);
        let stack = stack.frames(cpu, &kernel.symbols);
        let nearest = &stack[..stack.len().min(3)];
        let is_from_module = nearest
            .iter()
            .any(|&frame| kernel.is_in_watched_module(frame));
        let (fault, origin) = if is_free {
            let object = self.state.freed.find(linear, length)?;
            let fault = Fault::UseAfterFree {
                write,
                offset: linear.saturating_sub(object.start),
                size: object.size,
            };
            (fault, &object.call_site)
        } else {
            let object = self.state.bounds.find_watched(linear, length)?;
            let is_inside = (object.start..object.start + object.size).contains(&linear);
            // Two kinds of overrun are legitimate. The kernel reads strings a word at a time, and
            // `krealloc` copies the entire slot.
            let is_word = is_inside && !write && length <= 8;
            if is_word || nearest.iter().any(|&frame| kernel.is_allocator(frame)) {
                return None;
            }
            let first = match is_inside {
                true => object.start + object.size,
                false => linear,
            };
            let fault = Fault::OutOfBounds {
                write,
                offset: first.wrapping_sub(object.start).cast_signed(),
                size: object.size,
            };
            (fault, &object.call_site)
        };
        let origin = Some((origin.0, origin.1.frames(cpu, &kernel.symbols)));
        Some(Finding {
            fault,
            certainty: if is_from_module {
                Certainty::Certain
            } else {
                Certainty::Likely
            },
            processor: vcpu,
            stack,
            origin,
        })
    }
}

/// Maximum number of bytes that REP STOS can clear, at its largest operand size, before the
/// emulator checks for interrupts.
const CLEARED_MAX: u64 = 8 * 4096;
