//! Kernel functions whose calls are observed: they free memory, or report a fault found by the
//! kernel itself.

use machine::DbtEngine;
use machine::x86_dbt::{Cpu, Registers};

use super::{DEEP, Detectors};
use crate::finding::{Certainty, Fault, Finding};
use crate::freed::word;
use crate::kernel::Hook;
use crate::registers::{RDI, RDX, RSI, RSP};
use crate::stack::Stack;

impl Detectors {
    /// Handles the call of a function.
    pub(super) fn called(
        &mut self,
        engine: &mut DbtEngine,
        number: usize,
        hook: Hook,
    ) -> Option<Finding> {
        let cpu = &*engine.all_processors().nth(number)?;
        let registers = cpu.registers();
        let [first, second, third] = [RDI, RSI, RDX].map(|register| registers.gpr[register]);
        let says = |what: &str, stack: &Stack| {
            let stack = stack.frames(cpu, &self.kernel.symbols);
            Some(Finding {
                fault: Fault::Kernel {
                    what: what.to_owned(),
                },
                certainty: Certainty::Certain,
                processor: number,
                stack,
                origin: None,
            })
        };
        let here = || caller(cpu, &registers, DEEP);
        // The stack at the time of the exception.
        let before = |frame: u64| {
            let [rip, rsp] =
                [RIP_IN_FRAME, RSP_IN_FRAME].map(|at| word(cpu, frame.wrapping_add(at)));
            Stack::take(
                cpu,
                rip.unwrap_or(0).wrapping_add(1),
                rsp.unwrap_or(0),
                DEEP,
            )
        };
        match hook {
            Hook::Free => self.free(engine, number, &[first], None),
            Hook::FreeOf => self.free(engine, number, &[second], Some(first)),
            Hook::FreeMany => {
                let places = (0..second.min(BULK_MAX)).map(|at| third.wrapping_add(8 * at));
                let objects: Vec<_> = places.filter_map(|at| word(cpu, at)).collect();
                self.free(engine, number, &objects, None)
            }
            Hook::UseAll => {
                self.known.bounds.remove(engine, first, 1);
                None
            }
            Hook::FreeLater => {
                let stack = caller(cpu, &registers, NEAR);
                if self.is_for_watched(&stack) {
                    // The second argument is the offset of the first in its object, or the object
                    // itself.
                    let is_distance = second < 4096;
                    let object = if is_distance {
                        first.wrapping_sub(second)
                    } else {
                        second
                    };
                    self.known.freed.add_later(object, (number, stack));
                }
                None
            }
            Hook::FreePages => self.free_pages(engine, number, first, second),
            Hook::PutPages => self.put_pages(engine, number, first),
            Hook::Unmap => self.unmap(engine, number, first, second),
            Hook::Map => {
                let length = second.saturating_sub(first);
                self.known.freed.remove(engine, first, length);
                None
            }
            Hook::FreeAddresses => {
                self.known.freed.forget_addresses(engine);
                None
            }
            Hook::PageFault => {
                let stack = before(first);
                let is_write = second & FAULT_BY_WRITE != 0;
                let freed = self.unmapped_fault(cpu, number, third, is_write, &stack);
                freed.or_else(|| {
                    let what = format!("access to missing memory at {third:#x}");
                    says(&what, &stack)
                })
            }
            Hook::Die => says("the kernel's code failed", &before(second)),
            Hook::Bug => says("BUG or WARNING", &before(second)),
            Hook::Panic => says("panic", &here()),
            Hook::Report => says("the kernel reports a fault", &here()),
            Hook::Hung => {
                let at = self.kernel.task_stack;
                let stack = at.and_then(|at| word(cpu, first.wrapping_add(at)));
                // A sleeping task has saved six registers on its stack, followed by its return
                // address.
                let asleep = stack.map(|stack| {
                    let back = stack.wrapping_add(SAVED_BY_SWITCH);
                    let rip = word(cpu, back).unwrap_or(0);
                    Stack::take(cpu, rip, back.wrapping_add(8), DEEP)
                });
                says(
                    "a task waits for what never comes",
                    &asleep.unwrap_or_else(here),
                )
            }
        }
    }
}

/// Returns the call stack of the function that is about to begin.
pub(super) fn caller(cpu: &Cpu, registers: &Registers, length: u64) -> Stack {
    let back = word(cpu, registers.gpr[RSP]).unwrap_or(0);
    Stack::take(cpu, back, registers.gpr[RSP].wrapping_add(8), length)
}

/// Bit of a page fault's error code.
const FAULT_BY_WRITE: u64 = 2;
/// Offset in the registers that the kernel saves on an interrupt (`struct pt_regs`).
const RIP_IN_FRAME: u64 = 128;
const RSP_IN_FRAME: u64 = 152;
/// Length of the registers saved on the stack of a task that is not running
/// (`struct inactive_task_frame`).
const SAVED_BY_SWITCH: u64 = 48;
/// Maximum number of objects freed by one call.
const BULK_MAX: u64 = 512;
/// Number of stack words examined for each freed object.
pub(super) const NEAR: u64 = 64;
