//! Far transfers: JMP, CALL and RET between segments, through call gates and to tasks.
//! Intel SDM volume 3, 5.8; volume 2, CALL, JMP, RET.

use super::selector::{is_null, null_stack, rpl, selector_error_code};
use super::task::SwitchCause;
use crate::cpu::exception::{GP0, Result, SS0, gp, np, ss, ts};
use crate::cpu::segment::{
    BIG, CALL_GATE16, CALL_GATE32, CS, Descriptor, LONG, SS, Segment, TASK_GATE, TSS16_AVAILABLE,
    TSS32_AVAILABLE,
};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::memory::target::Kind;
use crate::platform::Platform;

/// An operand size in bytes (2, 4 or 8), passed at run time instead of as a type parameter.
pub(crate) type Size = u8;

/// The state that a failed transfer must restore.
struct TransferState {
    seg: [Segment; 6],
    sp: u64,
    cpl: u8,
    flags: u64,
    next_rip: u64,
}

impl Cpu {
    /// Runs `transfer`. If it faults, restores the stack pointer, segment registers, CPL and flags.
    pub(crate) fn with_rollback<R>(
        &mut self,
        transfer: impl FnOnce(&mut Self) -> Result<R>,
    ) -> Result<R> {
        let saved = TransferState {
            seg: self.system.seg,
            sp: self.regs[4],
            cpl: self.cpl,
            flags: self.flags,
            next_rip: self.instruction.next_rip,
        };
        let result = self.while_partly_done(transfer);
        if result.is_err() && std::mem::take(&mut self.instruction.task_entered) {
            // The task switch has already committed, so raise the fault at the new task's first
            // instruction.
            self.rip = self.instruction.next_rip;
            self.mark_side_effect();
            self.mode_changed();
        } else if result.is_err() {
            self.system.seg = saved.seg;
            self.regs[4] = saved.sp;
            self.cpl = saved.cpl;
            self.flags = saved.flags;
            self.instruction.next_rip = saved.next_rip;
            self.mode_changed();
        }
        result
    }

    /// Jumps to `cs:offset` and sets the CPL to the RPL of `cs`. The caller must have validated
    /// `cs`.
    pub(crate) fn enter_code(&mut self, cs: Segment, offset: u64) -> Result {
        self.set_far_target(cs, offset)?;
        self.cpl = rpl(cs.selector);
        self.system.seg[usize::from(CS)] = cs;
        self.mode_changed();
        Ok(())
    }

    /// Sets the next RIP to `offset`, or raises #GP if it lies outside `cs`. Does not load CS.
    pub(crate) fn set_far_target(&mut self, cs: Segment, offset: u64) -> Result {
        let to_64_bit = self.is_long() && cs.has(LONG);
        let allowed = if to_64_bit {
            self.is_canonical(offset)
        } else {
            offset <= u64::from(cs.limit)
        };
        if !allowed {
            return Err(GP0);
        }
        self.instruction.next_rip = offset;
        self.events |= EVENT_BREAK | EVENT_POLL;
        Ok(())
    }

    /// Jumps to `selector:offset` in real or virtual-8086 mode.
    pub(crate) fn enter_real_code(&mut self, selector: u16, offset: u64) -> Result {
        if offset > u64::from(self.system.seg[usize::from(CS)].limit) {
            return Err(GP0);
        }
        let segment = self.real_segment(CS, selector);
        self.set_segment(CS, segment);
        self.instruction.next_rip = offset;
        Ok(())
    }

    /// Pushes a value of the operand size.
    pub(crate) fn push_sized(&mut self, p: &mut dyn Platform, size: Size, value: u64) -> Result {
        match size {
            2 => self.push(p, value as u16),
            4 => self.push(p, value as u32),
            _ => self.push(p, value),
        }
    }

    pub(crate) fn peek_sized(
        &mut self,
        p: &mut dyn Platform,
        size: Size,
        slot: u64,
    ) -> Result<u64> {
        Ok(match size {
            2 => u64::from(self.peek::<u16>(p, slot)?),
            4 => u64::from(self.peek::<u32>(p, slot)?),
            _ => self.peek(p, slot)?,
        })
    }

    fn probe_stack(&mut self, size: Size, offset: u64) -> Result {
        let offset = offset & self.derived.stack_mask;
        let linear = self.linear(SS, offset, usize::from(size), Kind::Read)?;
        self.probe(linear, usize::from(size), Kind::Read, SS)
    }

    fn far_transfer(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        offset: u64,
        size: Size,
        call: bool,
    ) -> Result {
        if !self.is_protected() {
            let return_address = (
                u64::from(self.system.seg[usize::from(CS)].selector),
                self.instruction.next_rip,
            );
            if call {
                self.push_sized(p, size, return_address.0)?;
                self.push_sized(p, size, return_address.1)?;
            }
            return self.enter_real_code(selector, offset);
        }
        if is_null(selector) {
            return Err(GP0);
        }
        let descriptor = self.descriptor(p, selector, gp)?;
        if !descriptor.is_system() {
            return self.transfer_to_code(p, selector, descriptor, offset, size, call);
        }
        match descriptor.kind() {
            CALL_GATE32 => self.transfer_through_gate(p, selector, descriptor, call),
            CALL_GATE16 if !self.is_long() => {
                self.transfer_through_gate(p, selector, descriptor, call)
            }
            TSS16_AVAILABLE | TSS32_AVAILABLE if !self.is_long() => {
                self.check_gate_privilege(selector, descriptor)?;
                self.switch_task(
                    p,
                    selector,
                    if call {
                        SwitchCause::Call
                    } else {
                        SwitchCause::Jump
                    },
                )
            }
            TASK_GATE if !self.is_long() => {
                self.check_gate_privilege(selector, descriptor)?;
                let tss = descriptor.gate_selector();
                self.switch_task(
                    p,
                    tss,
                    if call {
                        SwitchCause::Call
                    } else {
                        SwitchCause::Jump
                    },
                )
            }
            _ => Err(gp(selector_error_code(selector))),
        }
    }

    fn check_gate_privilege(&self, selector: u16, gate: Descriptor) -> Result {
        if gate.dpl() < self.cpl.max(rpl(selector)) {
            return Err(gp(selector_error_code(selector)));
        }
        if gate.is_present() {
            Ok(())
        } else {
            Err(np(selector_error_code(selector)))
        }
    }

    fn transfer_to_code(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        mut descriptor: Descriptor,
        offset: u64,
        size: Size,
        call: bool,
    ) -> Result {
        let segment = descriptor.segment(selector);
        // Conforming code runs at the caller's CPL, so it may be more privileged. Other code must
        // be in the same ring.
        let allowed = if segment.is_conforming() {
            segment.dpl() <= self.cpl
        } else {
            segment.dpl() == self.cpl && rpl(selector) <= self.cpl
        };
        if !segment.is_code() || !allowed || self.has_reserved_size_bits(segment) {
            return Err(gp(selector_error_code(selector)));
        }
        if !descriptor.is_present() {
            return Err(np(selector_error_code(selector)));
        }
        let return_address = (
            u64::from(self.system.seg[usize::from(CS)].selector),
            self.instruction.next_rip,
        );
        if call && self.is_long() && segment.has(LONG) {
            // Load CS first, so that the pushes use a 64-bit stack pointer.
            self.set_segment(CS, segment);
        }
        if call {
            self.push_sized(p, size, return_address.0)?;
            self.push_sized(p, size, return_address.1)?;
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        let selector = selector & !3 | u16::from(self.cpl);
        self.enter_code(descriptor.segment(selector), offset)
    }

    /// Returns whether the segment has both its L and D bits set, which is reserved in long mode.
    pub(crate) fn has_reserved_size_bits(&self, segment: Segment) -> bool {
        self.is_long() && segment.has(LONG | BIG)
    }

    fn transfer_through_gate(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        gate: Descriptor,
        call: bool,
    ) -> Result {
        self.check_gate_privilege(selector, gate)?;
        let long = self.is_long();
        let mut offset = gate.gate_offset();
        if long {
            offset |= self.high_half(p, selector)? << 32;
        }
        let size: Size = match (long, gate.kind()) {
            (true, _) => 8,
            (_, CALL_GATE32) => 4,
            _ => 2,
        };
        if size == 2 {
            offset &= 0xffff;
        }
        let target = gate.gate_selector();
        if is_null(target) {
            return Err(GP0);
        }
        let mut descriptor = self.descriptor(p, target, gp)?;
        let segment = descriptor.segment(target);
        let to_inner_ring = !segment.is_conforming() && segment.dpl() < self.cpl;
        let wrong_size = long && (!segment.has(LONG) || segment.has(BIG));
        // A gate never lowers the privilege, and only CALL may raise it.
        let wrong_ring = segment.dpl() > self.cpl || !call && to_inner_ring;
        if !segment.is_code() || wrong_ring || wrong_size {
            return Err(gp(selector_error_code(target)));
        }
        if !descriptor.is_present() {
            return Err(np(selector_error_code(target)));
        }
        self.mark_accessed(p, target, &mut descriptor)?;
        let return_address = (
            u64::from(self.system.seg[usize::from(CS)].selector),
            self.instruction.next_rip,
        );
        let new_cpl = if to_inner_ring {
            segment.dpl()
        } else {
            self.cpl
        };
        if call && to_inner_ring {
            self.switch_to_inner_stack(p, new_cpl, size, gate.gate_parameters())?;
        }
        if call {
            self.push_sized(p, size, return_address.0)?;
            self.push_sized(p, size, return_address.1)?;
        }
        self.enter_code(descriptor.segment(target & !3 | u16::from(new_cpl)), offset)
    }

    /// Reads the upper 32 address bits from a 16-byte descriptor. Raises #GP unless the upper type
    /// field (bits 12:8 of the last doubleword) is zero.
    pub(crate) fn high_half(&mut self, p: &mut dyn Platform, selector: u16) -> Result<u64> {
        let fault = gp(selector_error_code(selector));
        let at = self.descriptor_address(selector, 16).ok_or(fault)?;
        let high: u64 = self.read_system(p, at.wrapping_add(8))?;
        if high >> 40 & 0x1f != 0 {
            Err(fault)
        } else {
            Ok(high & 0xffff_ffff)
        }
    }

    /// Switches stacks for a call gate, and pushes the old SS:rSP and `parameters` words from the
    /// old stack.
    fn switch_to_inner_stack(
        &mut self,
        p: &mut dyn Platform,
        cpl: u8,
        size: Size,
        parameters: u8,
    ) -> Result {
        let old = (self.system.seg[usize::from(SS)].selector, self.regs[4]);
        let mut copied = [0; 31];
        // 64-bit call gates copy no parameters.
        let count = if size == 8 {
            0
        } else {
            usize::from(parameters)
        };
        for (slot, value) in (0..).zip(&mut copied[..count]) {
            *value = self.peek_sized(p, size, slot)?;
        }
        self.load_inner_stack(p, cpl, 0)?;
        self.push_sized(p, size, u64::from(old.0))?;
        self.push_sized(p, size, old.1)?;
        for &value in copied[..count].iter().rev() {
            self.push_sized(p, size, value)?;
        }
        Ok(())
    }

    /// Loads SS:rSP for ring `cpl` from the TSS and sets the CPL. `external` is the EXT bit for
    /// error codes.
    pub(crate) fn load_inner_stack(
        &mut self,
        p: &mut dyn Platform,
        cpl: u8,
        external: u16,
    ) -> Result {
        if self.is_long() {
            let sp = self.tss_u64(p, 4 + 8 * u64::from(cpl), external)?;
            self.set_inner_stack(null_stack(u16::from(cpl)), sp, cpl);
            return if self.is_canonical(sp) {
                Ok(())
            } else {
                Err(SS0)
            };
        }
        let fault = ts(selector_error_code(self.system.tr.selector) | external);
        // Bit 3 of the type distinguishes a 32-bit TSS from a 16-bit one.
        let wide = self.system.tr.attributes & 8 != 0;
        let (at, len) = if wide {
            (4 + 8 * u64::from(cpl), 8)
        } else {
            (2 + 4 * u64::from(cpl), 4)
        };
        if at + len - 1 > u64::from(self.system.tr.limit) {
            return Err(fault);
        }
        let at = self.system.tr.base.wrapping_add(at);
        let (sp, selector): (u64, u16) = if wide {
            (
                u64::from(self.read_system::<u32>(p, at)?),
                self.read_system(p, at + 4)?,
            )
        } else {
            (
                u64::from(self.read_system::<u16>(p, at)?),
                self.read_system(p, at + 2)?,
            )
        };
        let segment = self.checked_inner_stack(p, selector, cpl, external)?;
        self.set_inner_stack(segment, sp, cpl);
        Ok(())
    }

    fn set_inner_stack(&mut self, segment: Segment, sp: u64, cpl: u8) {
        self.system.seg[usize::from(SS)] = segment;
        self.cpl = cpl;
        // In long mode the pushes that follow are 64-bit, even if 16- or 32-bit code was
        // interrupted.
        if self.is_long() {
            self.system.seg[usize::from(CS)].attributes |= LONG;
            self.system.seg[usize::from(CS)].attributes &= !BIG;
        }
        self.flags &= !crate::host::flags::VM;
        self.mode_changed();
        self.set_stack_pointer(sp);
    }

    fn checked_inner_stack(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        cpl: u8,
        external: u16,
    ) -> Result<Segment> {
        let fault = ts(selector_error_code(selector) | external);
        if is_null(selector) {
            return Err(ts(external));
        }
        let at = self.descriptor_address(selector, 8).ok_or(fault)?;
        let mut descriptor = Descriptor(self.read_system(p, at)?);
        let segment = descriptor.segment(selector);
        if rpl(selector) != cpl || segment.dpl() != cpl || !segment.is_writable() {
            return Err(fault);
        }
        if !descriptor.is_present() {
            return Err(ss(selector_error_code(selector) | external));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    /// Reads the quadword at offset `at` in the 64-bit TSS.
    pub(crate) fn tss_u64(&mut self, p: &mut dyn Platform, at: u64, external: u16) -> Result<u64> {
        if at + 7 > u64::from(self.system.tr.limit) {
            return Err(ts(selector_error_code(self.system.tr.selector) | external));
        }
        self.read_system(p, self.system.tr.base.wrapping_add(at))
    }

    /// Reads and validates the code segment that RETF or IRET returns to. Intel SDM volume 2, RET
    /// and IRET.
    pub(crate) fn return_segment(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
    ) -> Result<Segment> {
        if is_null(selector) {
            return Err(GP0);
        }
        let mut descriptor = self.descriptor(p, selector, gp)?;
        let segment = descriptor.segment(selector);
        let allowed = if segment.is_conforming() {
            segment.dpl() <= rpl(selector)
        } else {
            segment.dpl() == rpl(selector)
        };
        // A return can never raise the privilege.
        if rpl(selector) < self.cpl
            || !segment.is_code()
            || !allowed
            || self.has_reserved_size_bits(segment)
        {
            return Err(gp(selector_error_code(selector)));
        }
        if !descriptor.is_present() {
            return Err(np(selector_error_code(selector)));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    /// Reads and validates the stack segment for a return to the code segment `cs`.
    pub(crate) fn return_stack(
        &mut self,
        p: &mut dyn Platform,
        selector: u16,
        cs: Segment,
    ) -> Result<Segment> {
        let ring = rpl(cs.selector);
        if is_null(selector) {
            // Only 64-bit code in rings 0 to 2 may have a null SS.
            let usable = self.is_long() && cs.has(LONG) && ring != 3 && rpl(selector) == ring;
            return if usable {
                Ok(null_stack(selector))
            } else {
                Err(GP0)
            };
        }
        let mut descriptor = self.descriptor(p, selector, gp)?;
        let segment = descriptor.segment(selector);
        if rpl(selector) != ring || !segment.is_writable() || segment.dpl() != ring {
            return Err(gp(selector_error_code(selector)));
        }
        if !descriptor.is_present() {
            return Err(ss(selector_error_code(selector)));
        }
        self.mark_accessed(p, selector, &mut descriptor)?;
        Ok(descriptor.segment(selector))
    }

    fn far_return(&mut self, p: &mut dyn Platform, size: Size, release: u64) -> Result {
        // Read CS before the offset. The order is visible to the guest if both reads would fault.
        let selector = self.peek_sized(p, size, 1)? as u16;
        let offset = self.peek_sized(p, size, 0)?;
        let popped = 2 * u64::from(size) + release;
        if !self.is_protected() {
            self.enter_real_code(selector, offset)?;
            self.set_stack_pointer(self.stack_pointer().wrapping_add(popped));
            return Ok(());
        }
        let outer = self.stack_pointer().wrapping_add(popped) & self.derived.stack_mask;
        if rpl(selector) != self.cpl {
            // Hardware reads the outer SS and then rSP before it checks CS, so a page fault on the
            // stack takes priority.
            self.probe_stack(size, outer.wrapping_add(u64::from(size)))?;
            self.probe_stack(size, outer)?;
        }
        let cs = self.return_segment(p, selector)?;
        if rpl(selector) == self.cpl {
            let top = self.stack_pointer().wrapping_add(popped);
            self.set_stack_pointer(top);
            return self.enter_code(cs, offset);
        }
        self.set_stack_pointer(outer);
        let sp = self.peek_sized(p, size, 0)?;
        let stack = self.peek_sized(p, size, 1)? as u16;
        let stack = self.return_stack(p, stack, cs)?;
        self.enter_code(cs, offset)?;
        self.set_segment(SS, stack);
        // RET imm16 releases the parameters on both stacks, because the call gate copied them.
        self.set_stack_pointer(sp.wrapping_add(release));
        self.null_privileged_segments();
        Ok(())
    }
}

/// Far JMP, or far CALL if `CALL` is set, with a ptr16:16 or ptr16:32 operand. `op.immediate` holds
/// the offset in its low half and the selector in its high half.
pub(crate) fn far_direct<T: Width, const CALL: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let (selector, offset) = ((op.immediate >> 32) as u16, op.immediate & 0xffff_ffff);
    cpu.with_rollback(|cpu| cpu.far_transfer(p, selector, offset, T::BYTES as Size, CALL))
}

/// JMP and CALL m16:16, m16:32 and m16:64. The offset is a `T`, and CALL pushes two `Word`s.
pub(crate) fn far_indirect<T: Width, Word: Width, const CALL: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let at = cpu.offset(op);
    let offset: T = cpu.read(p, op.segment, at)?;
    let selector: u16 = cpu.read(
        p,
        op.segment,
        at.wrapping_add(T::BYTES as u64) & op.address_mask(),
    )?;
    cpu.with_rollback(|cpu| {
        cpu.far_transfer(p, selector, offset.to_u64(), Word::BYTES as Size, CALL)
    })
}

pub(crate) fn retf<T: Width>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.with_rollback(|cpu| cpu.far_return(p, T::BYTES as Size, op.immediate))
}
