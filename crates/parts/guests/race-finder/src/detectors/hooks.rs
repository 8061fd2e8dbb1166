//! Handles calls to hooked kernel functions. These functions free memory, or report a fault that
//! the kernel itself has found.

use machine::engines::DbtEngine;
use machine::x86_dbt::{Cpu, Registers};

use super::{Detectors, FULL_STACK_WORDS};
use crate::finding::{Certainty, Fault, Finding};
use crate::freed::read_u64;
use crate::kernel::Hook;
use crate::registers::{RDI, RDX, RSI, RSP};
use crate::stack::Stack;

impl Detectors {
    /// Handles a breakpoint at the entry of a hooked kernel function.
    pub(super) fn handle_hook(
        &mut self,
        engine: &mut DbtEngine,
        vcpu: usize,
        hook: Hook,
    ) -> Option<Finding> {
        let cpu = &*engine.all_processors().nth(vcpu)?;
        let registers = cpu.registers();
        // The first three arguments in the System V calling convention.
        let [first, second, third] = [RDI, RSI, RDX].map(|register| registers.gpr[register]);
        let kernel_finding = |what: &str, stack: &Stack| {
            let stack = stack.frames(cpu, &self.kernel.symbols);
            Some(Finding {
                fault: Fault::Kernel {
                    what: what.to_owned(),
                },
                certainty: Certainty::Certain,
                processor: vcpu,
                stack,
                origin: None,
            })
        };
        let current_stack = || caller_stack(cpu, &registers, FULL_STACK_WORDS);
        // Captures the stack as it was at the time of the exception, from the saved `pt_regs`.
        let exception_stack = |frame: u64| {
            let [rip, rsp] =
                [PT_REGS_RIP, PT_REGS_RSP].map(|at| read_u64(cpu, frame.wrapping_add(at)));
            Stack::capture(
                cpu,
                rip.unwrap_or(0).wrapping_add(1),
                rsp.unwrap_or(0),
                FULL_STACK_WORDS,
            )
        };
        match hook {
            Hook::Free => self.free_objects(engine, vcpu, &[first], None),
            Hook::CacheFree => self.free_objects(engine, vcpu, &[second], Some(first)),
            Hook::BulkFree => {
                let pointers = (0..second.min(BULK_MAX)).map(|at| third.wrapping_add(8 * at));
                let objects: Vec<_> = pointers.filter_map(|at| read_u64(cpu, at)).collect();
                self.free_objects(engine, vcpu, &objects, None)
            }
            Hook::Ksize => {
                self.state.bounds.remove(engine, first, 1);
                None
            }
            Hook::DeferredFree => {
                let stack = caller_stack(cpu, &registers, SHORT_STACK_WORDS);
                if self.has_watched_caller(&stack) {
                    // Depending on the kernel version, the second argument is the offset of the
                    // `rcu_head` in the object, or the object's address.
                    let is_offset = second < 4096;
                    let object = if is_offset {
                        first.wrapping_sub(second)
                    } else {
                        second
                    };
                    self.state.freed.add_deferred(object, (vcpu, stack));
                }
                None
            }
            Hook::FreePages => self.free_pages(engine, vcpu, first, second),
            Hook::PutPages => self.check_page_double_free(engine, vcpu, first),
            Hook::Unmap => self.watch_unmapped_range(engine, vcpu, first, second),
            Hook::Map => {
                let length = second.saturating_sub(first);
                self.state.freed.remove(engine, first, length);
                None
            }
            Hook::PurgeVmapAreas => {
                self.state.freed.remove_unmapped_ranges(engine);
                None
            }
            Hook::PageFault => {
                let stack = exception_stack(first);
                let is_write = second & PF_WRITE != 0;
                let freed = self.unmapped_fault(cpu, vcpu, third, is_write, &stack);
                freed.or_else(|| {
                    let what = format!("access to missing memory at {third:#x}");
                    kernel_finding(&what, &stack)
                })
            }
            Hook::Die => kernel_finding("the kernel's code failed", &exception_stack(second)),
            Hook::Bug => kernel_finding("BUG or WARNING", &exception_stack(second)),
            Hook::Panic => kernel_finding("panic", &current_stack()),
            Hook::Report => kernel_finding("the kernel reports a fault", &current_stack()),
            Hook::HungTask => {
                let at = self.kernel.task_stack;
                let stack = at.and_then(|at| read_u64(cpu, first.wrapping_add(at)));
                // A sleeping task has saved six registers on its stack, followed by its return
                // address.
                let asleep = stack.map(|stack| {
                    let return_address = stack.wrapping_add(SWITCH_FRAME_SIZE);
                    let rip = read_u64(cpu, return_address).unwrap_or(0);
                    Stack::capture(cpu, rip, return_address.wrapping_add(8), FULL_STACK_WORDS)
                });
                kernel_finding(
                    "a task waits for what never comes",
                    &asleep.unwrap_or_else(current_stack),
                )
            }
        }
    }
}

/// Captures the caller's stack while the vCPU is stopped at the entry of a function.
pub(super) fn caller_stack(cpu: &Cpu, registers: &Registers, length: u64) -> Stack {
    let return_address = read_u64(cpu, registers.gpr[RSP]).unwrap_or(0);
    Stack::capture(
        cpu,
        return_address,
        registers.gpr[RSP].wrapping_add(8),
        length,
    )
}

/// The W/R bit of the page-fault error code.
const PF_WRITE: u64 = 2;
/// Offset of RIP in `struct pt_regs`, where the kernel saves the registers on an interrupt.
const PT_REGS_RIP: u64 = 128;
const PT_REGS_RSP: u64 = 152;
/// Length of the registers saved on the stack of a task that is not running
/// (`struct inactive_task_frame`).
const SWITCH_FRAME_SIZE: u64 = 48;
/// Maximum number of objects freed by one call.
const BULK_MAX: u64 = 512;
/// Number of stack words examined for each freed object.
pub(super) const SHORT_STACK_WORDS: u64 = 64;
