//! Delivery of interrupts and exceptions, and INT, INT3, INTO, INT1. Intel SDM volume 3, chapters 6
//! and 21.

use super::selector::{is_null, null_stack, selector_error_code};
use super::task::SwitchCause;
use crate::cpu::Mode;
use crate::cpu::control::{CR4_VME, DR7_FIXED};
use crate::cpu::exception::{Exception, GP0, Origin, Result, SS0, Vector, gp, np};
use crate::cpu::segment::{
    BIG, CS, DS, Descriptor, ES, FS, GS, INTERRUPT_GATE16, INTERRUPT_GATE32, LONG, SS, Segment,
    TASK_GATE, TRAP_GATE16, TRAP_GATE32,
};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL, EVENT_TRAP};
use crate::exec::hooks::ExitDetail;
use crate::exec::hooks::event::SystemCall;
use crate::exec::op::Op;
use crate::exec::svm::{EXIT, codes};
use crate::host::flags::{self, IF, NT, OF, RF, TF, VM};
use crate::platform::Platform;

/// One event to deliver.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) vector: u8,
    pub(crate) error: Option<u16>,
    pub(crate) origin: Origin,
    /// The address to which the handler returns.
    pub(crate) rip: u64,
}

impl Event {
    /// Returns the EXT bit for error codes. It is set unless the event is a software interrupt.
    fn external(self) -> u16 {
        u16::from(self.origin != Origin::Software)
    }

    fn idt_error_code(self) -> u16 {
        // Bit 1 of the error code indicates that the index refers to the IDT.
        u16::from(self.vector) * 8 + 2 + self.external()
    }
}

/// Maximum number of consecutive faults without a retired instruction. The limit lets a 64 KiB
/// stack wrap several times, because the pushed frames might overwrite the cause of the fault.
pub(crate) const FAULTS_MAX: u32 = 1 << 16;

impl Cpu {
    /// Delivers an exception raised by the instruction at RIP. Faults during delivery can escalate
    /// to a double fault, and then to a shutdown.
    pub(crate) fn raise(&mut self, p: &mut dyn Platform, exception: Exception, origin: Origin) {
        let (mut current, faulted) = (exception, self.faulted);
        let rip = self.rip;
        if exception == EXIT || self.intercept_exception(exception) {
            return self.vm_exit(p);
        }
        self.apply_exception_payload(exception);
        if self.defer_exception(current, origin) {
            self.clear_undelivered();
            return;
        }
        if self.detect_fault_loop() {
            return self.shut_down(p);
        }
        loop {
            self.stats.exceptions[usize::from(current.vector as u8) & 31] += 1;
            if current.vector == Vector::Debug {
                // Delivering #DB clears DR7.GD, so general detect fires only once. Intel SDM volume
                // 3, 18.2.4.
                self.system.dr[7] &= !(1 << 13);
            }
            let event = Event {
                vector: current.vector as u8,
                error: current.error,
                origin,
                rip,
            };
            match self.deliver(p, event) {
                Ok(()) => return,
                // An intercept has priority over the double fault.
                Err(second) if second == EXIT || self.intercept_exception(second) => {
                    return self.vm_exit(p);
                }
                Err(second) => {
                    self.apply_exception_payload(second);
                    match current.escalate(second) {
                        Some(next) if next != second && self.intercept_exception(next) => {
                            return self.vm_exit(p);
                        }
                        Some(next) if self.defer_exception(next, origin) => {
                            self.faulted = faulted;
                            self.clear_undelivered();
                            return;
                        }
                        Some(next) => current = next,
                        None => return self.shut_down(p),
                    }
                }
            }
        }
    }

    /// Updates CR2 or DR6 for an exception that is not intercepted.
    fn apply_exception_payload(&mut self, exception: Exception) {
        if exception.vector == Vector::PageFault {
            self.system.cr2 = self.instruction.fault_address;
        }
        if exception.vector == Vector::Debug {
            self.deliver_vmx_debug();
        }
    }

    /// Detects an endless series of events without a retired instruction. Virtual time does not
    /// advance then, so no deadline would end the run.
    fn detect_fault_loop(&mut self) -> bool {
        if self.faulted.0 != self.ticks {
            self.faulted = (self.ticks, 0);
        }
        self.faulted.1 += 1;
        self.faulted.1 > FAULTS_MAX
    }

    /// Delivers an external interrupt. A fault during delivery is raised as an exception at the
    /// current RIP.
    pub(crate) fn interrupt(&mut self, p: &mut dyn Platform, vector: u8) {
        if self.detect_fault_loop() {
            return self.shut_down(p);
        }
        self.mark_side_effect();
        let event = Event {
            vector,
            error: None,
            origin: Origin::External,
            rip: self.rip,
        };
        self.deliver_or_raise(p, event);
    }

    pub(crate) fn deliver_or_raise(&mut self, p: &mut dyn Platform, event: Event) {
        if let Err(exception) = self.deliver(p, event) {
            self.raise(p, exception, Origin::Fault);
        }
    }

    /// Delivers `event` and sets RIP to its handler.
    pub(crate) fn deliver(&mut self, p: &mut dyn Platform, event: Event) -> Result {
        let stack = self.regs[4];
        let delivered = self.with_rollback(|cpu| match cpu.derived.mode {
            Mode::Real => cpu.deliver_real(p, event),
            _ if cpu.is_long() => cpu.deliver_long(p, event),
            _ => cpu.deliver_protected(p, event),
        });
        if self.nested().is_in_guest() {
            self.record_undelivered(event, delivered.is_err());
        }
        delivered?;
        self.count_delivery(event.origin, stack);
        self.rip = self.instruction.next_rip;
        self.events |= EVENT_BREAK | EVENT_POLL;
        Ok(())
    }

    fn deliver_real(&mut self, p: &mut dyn Platform, event: Event) -> Result {
        let entry = u64::from(event.vector) * 4;
        if entry + 3 > u64::from(self.system.idtr.limit) {
            return Err(Exception {
                vector: Vector::GeneralProtection,
                error: None,
            });
        }
        let target: u32 = self.read_system(p, self.system.idtr.base.wrapping_add(entry))?;
        self.deliver_through_vector(p, event, target)
    }

    /// Pushes 16-bit FLAGS, CS and IP, and jumps to `target`, a real-mode segment:offset pair.
    fn deliver_through_vector(
        &mut self,
        p: &mut dyn Platform,
        event: Event,
        target: u32,
    ) -> Result {
        let cs = self.system.seg[usize::from(CS)].selector;
        self.push(p, self.flags as u16)?;
        self.push(p, cs)?;
        self.push(p, event.rip as u16)?;
        self.flags &= !(IF | TF | flags::AC | RF);
        self.enter_real_code((target >> 16) as u16, u64::from(target & 0xffff))?;
        self.mode_changed();
        Ok(())
    }

    fn gate(&mut self, p: &mut dyn Platform, event: Event, size: u64) -> Result<(Descriptor, u64)> {
        let fault = gp(event.idt_error_code());
        let entry = u64::from(event.vector) * size;
        if entry + size - 1 > u64::from(self.system.idtr.limit) {
            return Err(fault);
        }
        let at = self.system.idtr.base.wrapping_add(entry);
        let gate = Descriptor(self.read_system(p, at)?);
        let high = if size == 16 {
            self.read_system(p, at.wrapping_add(8))?
        } else {
            0u64
        };
        // Long mode, with its 16-byte gates, has neither 16-bit gates nor task gates.
        let is_valid_type = match gate.kind() {
            INTERRUPT_GATE32 | TRAP_GATE32 => true,
            INTERRUPT_GATE16 | TRAP_GATE16 | TASK_GATE => size == 8,
            _ => false,
        };
        // The gate's DPL restricts only software interrupts.
        if !gate.is_system()
            || !is_valid_type
            || event.origin == Origin::Software && gate.dpl() < self.cpl
        {
            return Err(fault);
        }
        if !gate.is_present() {
            return Err(np(event.idt_error_code()));
        }
        Ok((gate, high))
    }

    fn deliver_protected(&mut self, p: &mut dyn Platform, event: Event) -> Result {
        let (gate, _) = self.gate(p, event, 8)?;
        if gate.kind() == TASK_GATE {
            return self.deliver_to_task(p, event, gate);
        }
        let wide = gate.kind() & 8 != 0;
        let size = if wide { 4 } else { 2 };
        let code = self.handler_segment(p, event, gate)?;
        let (old_flags, from_v86) = (self.saved_flags(event), self.flags & VM != 0);
        let old_cs = self.system.seg[usize::from(CS)].selector;
        let to_inner_ring = !code.is_conforming() && code.dpl() < self.cpl;
        // An interrupt from virtual-8086 mode must enter non-conforming ring 0 code.
        if from_v86 && (code.is_conforming() || code.dpl() != 0) {
            return Err(gp(selector_error_code(code.selector) | event.external()));
        }
        let cpl = if to_inner_ring { code.dpl() } else { self.cpl };
        if to_inner_ring {
            let old = self.system.seg;
            let old_sp = self.regs[4];
            self.load_inner_stack(p, cpl, event.external())?;
            if from_v86 {
                // Virtual-8086 segment values are not valid selectors, so they are saved and
                // cleared.
                for number in [GS, FS, DS, ES] {
                    self.push_sized(p, size, u64::from(old[usize::from(number)].selector))?;
                    self.system.seg[usize::from(number)] = Segment::default();
                }
            }
            self.push_sized(p, size, u64::from(old[usize::from(SS)].selector))?;
            self.push_sized(p, size, old_sp)?;
        }
        self.push_sized(p, size, old_flags)?;
        self.push_sized(p, size, u64::from(old_cs))?;
        self.push_sized(p, size, event.rip)?;
        if let Some(error) = event.error {
            self.push_sized(p, size, u64::from(error))?;
        }
        let offset = if wide {
            gate.gate_offset()
        } else {
            gate.gate_offset() & 0xffff
        };
        let selector = code.selector & !3 | u16::from(cpl);
        self.enter_code(Segment { selector, ..code }, offset)?;
        self.mask_flags(gate);
        Ok(())
    }

    /// Reads and validates the code segment that an interrupt or trap gate points to.
    fn handler_segment(
        &mut self,
        p: &mut dyn Platform,
        event: Event,
        gate: Descriptor,
    ) -> Result<Segment> {
        let selector = gate.gate_selector();
        let external = event.external();
        if is_null(selector) {
            return Err(gp(external));
        }
        let fault = gp(selector_error_code(selector) | external);
        let at = self.descriptor_address(selector, 8).ok_or(fault)?;
        let mut descriptor = Descriptor(self.read_system(p, at)?);
        let segment = descriptor.segment(selector);
        let wrong_size = self.is_long() && (!segment.has(LONG) || segment.has(BIG));
        if !segment.is_code() || segment.dpl() > self.cpl || wrong_size {
            return Err(fault);
        }
        if !descriptor.is_present() {
            return Err(np(selector_error_code(selector) | external));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    fn deliver_to_task(&mut self, p: &mut dyn Platform, event: Event, gate: Descriptor) -> Result {
        // The old task's saved EIP is the event's return address.
        self.instruction.next_rip = event.rip;
        let switched = self.switch_task(p, gate.gate_selector(), SwitchCause::Call);
        if switched == Err(EXIT) {
            self.set_task_switch_error_code(event.error);
        }
        switched?;
        if let Some(error) = event.error {
            let size = if self.system.tr.attributes & 8 != 0 {
                4
            } else {
                2
            };
            self.push_sized(p, size, u64::from(error))?;
        }
        Ok(())
    }

    fn deliver_long(&mut self, p: &mut dyn Platform, event: Event) -> Result {
        let (gate, high) = self.gate(p, event, 16)?;
        let code = self.handler_segment(p, event, gate)?;
        let offset = gate.gate_offset() | (high & 0xffff_ffff) << 32;
        let to_inner_ring = !code.is_conforming() && code.dpl() < self.cpl;
        let cpl = if to_inner_ring { code.dpl() } else { self.cpl };
        let old_ss = self.system.seg[usize::from(SS)].selector;
        let (old_sp, old_flags) = (self.regs[4], self.saved_flags(event));
        let old_cs = self.system.seg[usize::from(CS)].selector;
        // An IST entry applies even without a privilege change. The TSS has RSP0 at offset 4 and
        // IST1 at offset 36.
        let top = match (gate.gate_ist(), to_inner_ring) {
            (0, false) => old_sp,
            (0, true) => self.tss_u64(p, 4 + 8 * u64::from(cpl), event.external())?,
            (ist, _) => self.tss_u64(p, 28 + 8 * u64::from(ist), event.external())?,
        };
        if !self.is_canonical(top) {
            return Err(SS0);
        }
        if to_inner_ring {
            self.system.seg[usize::from(SS)] = null_stack(u16::from(cpl));
        }
        self.cpl = cpl;
        self.system.seg[usize::from(CS)] = Segment {
            selector: code.selector & !3 | u16::from(cpl),
            ..code
        };
        self.mode_changed();
        // Long mode aligns the frame to 16 bytes, and always pushes SS:RSP.
        self.set_stack_pointer(top & !15);
        for value in [
            u64::from(old_ss),
            old_sp,
            old_flags,
            u64::from(old_cs),
            event.rip,
        ] {
            self.push(p, value)?;
        }
        if let Some(error) = event.error {
            self.push(p, u64::from(error))?;
        }
        self.enter_code(self.system.seg[usize::from(CS)], offset)?;
        self.mask_flags(gate);
        Ok(())
    }

    /// Returns the RFLAGS image to push for `event`. Faults set RF, so that a code breakpoint does
    /// not fire again when the instruction restarts.
    fn saved_flags(&self, event: Event) -> u64 {
        match event.origin {
            Origin::Fault => self.flags | RF,
            Origin::Injected => self.flags,
            // Preserve RF, which is set between the iterations of a REP instruction that has
            // already hit its breakpoint.
            Origin::External | Origin::Trap if self.code_breakpoints() => self.flags,
            Origin::Software | Origin::External | Origin::Trap => self.flags & !RF,
        }
    }

    fn mask_flags(&mut self, gate: Descriptor) {
        self.flags &= !(TF | NT | RF | VM);
        // Interrupt gates clear IF; trap gates, whose type is odd, do not.
        if gate.kind() & 1 == 0 {
            self.flags &= !IF;
        }
        self.mode_changed();
    }

    /// Delivers a software interrupt; its handler returns to the next instruction.
    fn software_interrupt(&mut self, p: &mut dyn Platform, vector: u8, origin: Origin) -> Result {
        let event = Event {
            vector,
            error: None,
            origin,
            rip: self.instruction.next_rip,
        };
        self.deliver(p, event)?;
        self.instruction.next_rip = self.rip;
        self.instruction.stepping = false;
        Ok(())
    }

    /// INT n in virtual-8086 mode. Intel SDM volume 3, table 21-2.
    fn v86_interrupt(&mut self, p: &mut dyn Platform, vector: u8) -> Result {
        let redirected = self.system.cr4 & CR4_VME != 0 && !self.interrupt_bitmap(p, vector)?;
        if redirected {
            let event = Event {
                vector,
                error: None,
                origin: Origin::Software,
                rip: self.instruction.next_rip,
            };
            let target: u32 = self.load_linear(p, u64::from(vector) * 4, DS)?;
            return self.with_rollback(|cpu| {
                if cpu.iopl() == 3 {
                    return cpu.deliver_through_vector(p, event, target);
                }
                // Push VIF in place of IF, and then clear VIF instead of IF.
                let (real_if, vif) = (cpu.flags & IF, cpu.flags & flags::VIF != 0);
                let iopl = cpu.flags & flags::IOPL;
                cpu.flags = cpu.flags & !IF | flags::IOPL | if vif { IF } else { 0 };
                cpu.deliver_through_vector(p, event, target)?;
                cpu.flags = cpu.flags & !(flags::VIF | flags::IOPL) | real_if | iopl;
                Ok(())
            });
        }
        if self.iopl() < 3 {
            return Err(GP0);
        }
        self.software_interrupt(p, vector, Origin::Software)
    }

    /// Returns the bit for `vector` in the TSS's interrupt redirection bitmap. If the bit is set,
    /// the interrupt goes through the IDT.
    fn interrupt_bitmap(&mut self, p: &mut dyn Platform, vector: u8) -> Result<bool> {
        let map_base: u16 = self.read_system(p, self.system.tr.base.wrapping_add(0x66))?;
        // The redirection bitmap occupies the 32 bytes before the I/O permission bitmap.
        let at = (u64::from(map_base) + u64::from(vector / 8)).wrapping_sub(32);
        if at > u64::from(self.system.tr.limit) {
            return Err(GP0);
        }
        let bits: u8 = self.read_system(p, self.system.tr.base.wrapping_add(at))?;
        Ok(bits >> (vector % 8) & 1 != 0)
    }
}

/// INT n.
pub(crate) fn int(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let vector = op.immediate as u8;
    cpu.intercept_with(codes::INT_N, [vector.into(), 0])?;
    if cpu.observers.hooks.is_active() {
        return cpu.emulate_system_call(SystemCall::Interrupt(vector));
    }
    cpu.report_system_call(Some(vector))?;
    if cpu.derived.mode == Mode::V86 {
        cpu.v86_interrupt(p, vector)
    } else {
        cpu.software_interrupt(p, vector, Origin::Software)
    }
}

/// INT3: a trap that virtual-8086 mode does not redirect.
pub(crate) fn int3(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.intercept(codes::EXCEPTION + Vector::Breakpoint as u32)?;
    cpu.report_trap(Vector::Breakpoint)?;
    cpu.software_interrupt(p, Vector::Breakpoint as u8, Origin::Software)
}

pub(crate) fn into(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    if cpu.flags & OF == 0 {
        return Ok(());
    }
    cpu.intercept(codes::EXCEPTION + Vector::Overflow as u32)?;
    cpu.report_trap(Vector::Overflow)?;
    cpu.software_interrupt(p, Vector::Overflow as u8, Origin::Software)
}

/// INT1. Raises #DB without a privilege check and without changing DR6. The same #DB also reports a
/// data breakpoint that was delayed by MOV SS.
pub(crate) fn int1(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.intercept(codes::ICEBP)?;
    cpu.intercept(codes::EXCEPTION + Vector::Debug as u32)?;
    if cpu.observers.hooks.is_active() {
        // An emulator reports every exception instead of delivering it.
        cpu.observers.hooks.exit_detail = Some(ExitDetail::Int1);
        cpu.report_trap(Vector::Debug)?;
    }
    cpu.events &= !EVENT_TRAP;
    cpu.system.dr[7] = cpu.system.dr[7] & !(1 << 13) | DR7_FIXED;
    cpu.software_interrupt(p, Vector::Debug as u8, Origin::Trap)
}

pub(crate) fn ud(_: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    Err(crate::cpu::exception::UD)
}

/// Handler for an instruction that exceeds the 15-byte length limit.
pub(crate) fn too_long(_: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    Err(GP0)
}
