//! Handles the faults, exceptions and system calls for which the `Cpu` has exited.

use super::{
    AccessKind, CaughtException, Emulator, Exit, Instruction, MemoryFault, PageTranslation,
    Register, SystemCall,
};
use crate::cpu::control::DR6_SINGLE_STEP;
use crate::cpu::exception::Vector;
use crate::exec::events::{EVENT_SHADOW, EVENT_SHADOW_DEBUG, EVENT_TRAP};
use crate::exec::exit::ExitReason;
use crate::exec::hooks::event::Event;
use crate::exec::hooks::{ExitDetail, HookKind};
use crate::exec::stop_reason::StopReason;
use crate::flags::RF;
use crate::memory::pages::PAGE_MASK;

/// An upper bound on the number of pages that one instruction, or one batch of REP iterations, can
/// access.
const FAULTS_PER_INSTRUCTION_MAX: u32 = 64;
/// The answers of translation hooks are forgotten when there are this many.
const TRANSLATIONS_MAX: usize = 1 << 16;

/// The faults and exceptions since the last completed instruction.
#[derive(Default)]
pub(super) struct RecentFaults {
    ticks: u64,
    count: u32,
    /// The latest one that hooks were asked to resolve, with its RIP.
    latest: Option<(u64, Exit)>,
}

impl Emulator<'_> {
    /// Calls the hooks for an exit of the `Cpu`. Returns the exit of the run, if it must end.
    pub(super) fn handle_exit(
        &mut self,
        reason: ExitReason,
        faults: &mut RecentFaults,
    ) -> Option<Exit> {
        match reason {
            ExitReason::Debug(StopReason::SystemCall { vector }) => self.handle_system_call(vector),
            ExitReason::Debug(StopReason::Exception { vector, error, .. }) => {
                self.count_fault(faults);
                if self.guest.cpu.events & EVENT_TRAP == 0 {
                    self.record_unfinished();
                }
                match (vector, self.guest.cpu.observers.hooks.exit_detail) {
                    (Vector::PageFault, Some(ExitDetail::Fault(fault))) => {
                        self.handle_memory_fault(fault, faults)
                    }
                    (Vector::PageFault, Some(ExitDetail::Translation(linear, kind))) => {
                        self.handle_translation(linear, kind, faults)
                    }
                    _ => self.handle_exception(vector, error, faults),
                }
            }
            ExitReason::Halt => {
                self.guest.cpu.vmm_mut().wake();
                Some(Exit::Halted)
            }
            ExitReason::Kicked => Some(Exit::Kicked),
            _ => None,
        }
    }

    fn count_fault(&mut self, faults: &mut RecentFaults) {
        if faults.ticks != self.own_ticks() {
            *faults = RecentFaults {
                ticks: self.own_ticks(),
                ..RecentFaults::default()
            };
        }
        faults.count = faults.count.saturating_add(1);
        self.run.extra_steps += u64::from(faults.count > FAULTS_PER_INSTRUCTION_MAX);
    }

    /// Lets the hooks of `kind` resolve a fault. Returns `exit` if there are none, or if they have
    /// already failed to.
    fn offer_to_hooks(
        &mut self,
        (kind, event): (HookKind, Event<'_>),
        exit: Exit,
        faults: &mut RecentFaults,
    ) -> Option<Exit> {
        let cpu = &self.guest.cpu;
        if !cpu.observers.hooks.has(kind) || faults.latest == Some((cpu.rip, exit)) {
            return Some(exit);
        }
        let fault = (cpu.rip, exit);
        faults.latest = (!self.dispatch_exit(kind, (0, 0), event)).then_some(fault);
        None
    }

    fn handle_memory_fault(
        &mut self,
        fault: MemoryFault,
        faults: &mut RecentFaults,
    ) -> Option<Exit> {
        let (was_stopped, exit) = (self.run.is_stopped, Exit::MemoryFault(fault));
        let registers = self.guest.cpu.registers();
        self.offer_to_hooks((HookKind::Fault, Event::Fault(fault)), exit, faults)
            .or_else(|| {
                // A memory hook of this instruction has asked to stop. Every later run would repeat
                // its access and stop again, so a fault that is certain to recur is reported now.
                let recurs = self.guest.cpu.registers() == registers
                    && !self.guest.permits(fault.address, fault.kind);
                (was_stopped && recurs).then_some(exit)
            })
    }

    fn handle_exception(
        &mut self,
        vector: Vector,
        error_code: Option<u16>,
        faults: &mut RecentFaults,
    ) -> Option<Exit> {
        let cpu = &mut *self.guest.cpu;
        let is_trap = cpu.events & EVENT_TRAP != 0;
        cpu.events &= !EVENT_TRAP;
        let is_software = matches!(vector, Vector::Breakpoint | Vector::Overflow)
            || cpu.observers.hooks.exit_detail == Some(ExitDetail::Int1);
        let exception = CaughtException {
            vector,
            error_code,
            return_address: match is_software {
                true => cpu.instruction.next_rip,
                false => cpu.rip,
            },
            is_single_step: is_trap && cpu.system.dr[6] & DR6_SINGLE_STEP != 0,
        };
        self.guest.progress.exception = Some(exception);
        let event = (HookKind::Exception, Event::Exception(exception));
        let exit = self.offer_to_hooks(event, Exit::Exception(vector), faults);
        // A trap belongs to the previous instruction, and cannot recur.
        faults.latest.take_if(|_| is_trap);
        exit
    }

    fn handle_translation(
        &mut self,
        linear: u64,
        kind: AccessKind,
        faults: &mut RecentFaults,
    ) -> Option<Exit> {
        let address = linear & PAGE_MASK;
        let mut page = PageTranslation {
            address,
            kind,
            result: None,
        };
        let range = (address, linear | !PAGE_MASK);
        let has_jumped =
            self.dispatch_exit(HookKind::Translation, range, Event::Translation(&mut page));
        let cpu = &mut *self.guest.cpu;
        if let Some(answer) = page.result.filter(|(_, it)| it.permits(kind)) {
            if cpu.observers.hooks.translations.len() == TRANSLATIONS_MAX {
                cpu.flush_hooked_translations();
            }
            cpu.observers.hooks.translations.insert(address, answer);
            cpu.tlb.flush_page(address);
            return None;
        }
        if has_jumped || self.run.is_stopped {
            return None;
        }
        cpu.system.cr2 = linear;
        // The bits P, W/R, U/S and I/D. Intel SDM volume 3, 4.7.
        let error_code = u16::from(page.result.is_some())
            | u16::from(kind == AccessKind::Write) << 1
            | u16::from(cpu.cpl == 3) << 2
            | u16::from(kind == AccessKind::Fetch) << 4;
        self.handle_exception(Vector::PageFault, Some(error_code), faults)
    }

    /// Completes the system call at RIP, as if a kernel had returned from it, and reports it.
    fn handle_system_call(&mut self, vector: Option<u8>) -> Option<Exit> {
        self.guest.progress.called = None;
        let cpu = &mut *self.guest.cpu;
        let instruction = Instruction {
            address: cpu.code_address(),
            size: (cpu.instruction.next_rip.wrapping_sub(cpu.rip) as u8).into(),
        };
        cpu.rip = cpu.instruction.next_rip;
        cpu.ticks += 1;
        cpu.flags &= !RF;
        cpu.events &= !(EVENT_SHADOW | EVENT_SHADOW_DEBUG);
        let call = match (vector, cpu.observers.hooks.exit_detail) {
            (Some(vector), _) => SystemCall::Interrupt(vector),
            (None, Some(ExitDetail::Sysenter)) => SystemCall::Sysenter,
            (None, _) => SystemCall::Syscall,
        };
        if call == SystemCall::Syscall && cpu.derived.code_bits == 64 {
            cpu.regs[Register::Rcx as usize] = cpu.rip;
            cpu.regs[Register::R11 as usize] = cpu.flags;
        }
        if !cpu.observers.hooks.has(HookKind::SystemCall) {
            return Some(Exit::SystemCall(call));
        }
        let event = Event::SystemCall(call, instruction);
        self.dispatch_exit(HookKind::SystemCall, (0, 0), event);
        None
    }
}
