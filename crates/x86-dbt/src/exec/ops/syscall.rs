//! SYSCALL, SYSRET, SYSENTER, SYSEXIT. AMD APM volume 3; Intel SDM volume 2.

use crate::cpu::Mode;
use crate::cpu::control::{DR6_SINGLE_STEP, EFER_SCE};
use crate::cpu::cpuid::Vendor;
use crate::cpu::exception::{GP0, Result, UD};
use crate::cpu::segment::{BIG, CODE, CS, GRANULAR, LONG, SS, Segment};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL, EVENT_TRAP};
use crate::exec::hooks::event::SystemCall;
use crate::exec::op::Op;
use crate::host::alu::Width;
use crate::host::flags::{self, IF, RF, TF, VM};
use crate::platform::Platform;

const RCX: usize = 1;
const RDX: usize = 2;
const RSP: usize = 4;
const R11: usize = 11;

impl Cpu {
    /// Loads flat code and stack segments for ring `cpl`, without reading any descriptor.
    fn set_flat(&mut self, cs: u16, ss: u16, cpl: u8, size: u16) {
        self.set_flat_segments(cs, ss, cpl, size);
        self.ring_changed();
    }

    fn set_flat_segments(&mut self, cs: u16, ss: u16, cpl: u8, size: u16) {
        let dpl = u16::from(cpl) << crate::cpu::segment::DPL_SHIFT;
        let ring = u16::from(cpl);
        self.system.seg[usize::from(CS)] =
            Segment::flat(cs & !3 | ring, CODE | GRANULAR | size | dpl);
        self.system.seg[usize::from(SS)] = Segment::flat(ss & !3 | ring, BIG | GRANULAR | dpl);
        self.cpl = cpl;
    }

    fn ring_changed(&mut self) {
        self.events |= EVENT_BREAK;
        // IF may have been set: poll for interrupts, as after STI.
        if !self.run.no_interrupt_pending {
            self.events |= EVENT_POLL;
        }
        self.count_transfer();
        self.mode_changed();
    }

    /// Sets CS, SS and the CPL as a 64-bit SYSCALL does, or as SYSRET does if `is_user` is set.
    /// Does not recompute derived state.
    pub(crate) fn set_ring(&mut self, is_user: bool) {
        let (cs, ss) = self.ring_selectors(is_user);
        self.set_flat_segments(cs, ss, if is_user { 3 } else { 0 }, LONG);
    }

    /// Returns the selectors of CS and SS after SYSCALL or SYSRET.
    pub(crate) fn ring_selectors(&self, is_user: bool) -> (u16, u16) {
        let star = self.system.msr.star;
        // STAR holds one base selector for SYSCALL and one for SYSRET. CS and SS are at fixed
        // offsets from the base.
        if is_user {
            let base = (star >> 48) as u16;
            (base.wrapping_add(16) | 3, base.wrapping_add(8) | 3)
        } else {
            let base = (star >> 32) as u16 & !3;
            (base, base.wrapping_add(8))
        }
    }

    /// Schedules a single-step trap if TF is now set. In long mode, SYSCALL and SYSRET trap based
    /// on the new value of TF instead of the old value (Linux, `arch/x86/entry/entry_64.S`, on
    /// returning with TF; kvm-unit-tests, syscall).
    fn trap_if_tf_set(&mut self) {
        self.instruction.stepping = false;
        if self.flags & TF != 0 {
            self.record_debug_condition(DR6_SINGLE_STEP);
            self.events |= EVENT_TRAP;
        }
    }
}

pub(crate) fn syscall(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    let compatibility = cpu.derived.mode != Mode::Long64;
    // Intel supports SYSCALL only in 64-bit mode.
    if cpu.system.efer & EFER_SCE == 0
        || !cpu.is_protected()
        || compatibility && cpu.cpuid.vendor() == Vendor::Intel
    {
        return Err(UD);
    }
    if cpu.observers.hooks.is_active() {
        return cpu.emulate_system_call(SystemCall::Syscall);
    }
    cpu.report_system_call(None)?;
    let selector = (cpu.system.msr.star >> 32) as u16;
    if !cpu.is_long() {
        cpu.regs[RCX] = cpu.instruction.next_rip & 0xffff_ffff;
        cpu.instruction.next_rip = cpu.system.msr.star & 0xffff_ffff;
        cpu.flags &= !(IF | VM | RF);
        cpu.set_flat(selector, selector.wrapping_add(8), 0, BIG);
        return Ok(());
    }
    cpu.regs[RCX] = cpu.instruction.next_rip;
    cpu.regs[R11] = cpu.flags & !RF;
    cpu.instruction.next_rip = if compatibility {
        cpu.system.msr.cstar
    } else {
        cpu.system.msr.lstar
    };
    cpu.flags = cpu.flags & !(cpu.system.msr.fmask | RF) | flags::FIXED;
    cpu.set_ring(false);
    cpu.ring_changed();
    cpu.trap_if_tf_set();
    Ok(())
}

/// SYSRET. Returns to 64-bit code if the operand size `T` is `u64`.
pub(crate) fn sysret<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    let compatibility = cpu.derived.mode != Mode::Long64;
    if cpu.system.efer & EFER_SCE == 0
        || !cpu.is_protected()
        || compatibility && cpu.cpuid.vendor() == Vendor::Intel
    {
        return Err(UD);
    }
    if cpu.cpl != 0 {
        return Err(GP0);
    }
    let base = (cpu.system.msr.star >> 48) as u16;
    if !cpu.is_long() {
        cpu.instruction.next_rip = cpu.regs[RCX] & 0xffff_ffff;
        cpu.flags |= IF;
        cpu.set_flat(base, base.wrapping_add(8), 3, BIG);
        return Ok(());
    }
    let to_64_bit = T::BYTES == 8;
    let target = if to_64_bit {
        cpu.regs[RCX]
    } else {
        cpu.regs[RCX] & 0xffff_ffff
    };
    // Intel checks the target while still in ring 0. On AMD, the fetch faults in ring 3.
    if to_64_bit && cpu.cpuid.vendor() == Vendor::Intel && !cpu.is_canonical(target) {
        return Err(GP0);
    }
    let restored = cpu.regs[R11] & flags::DEFINED & !(RF | VM) | flags::FIXED;
    cpu.flags = restored;
    cpu.instruction.next_rip = target;
    if to_64_bit {
        cpu.set_ring(true);
        cpu.ring_changed();
    } else {
        cpu.set_flat(base, base.wrapping_add(8), 3, BIG);
    }
    cpu.trap_if_tf_set();
    Ok(())
}

pub(crate) fn sysenter(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    // An emulator handles the call itself, so the kernel's mode and MSRs do not matter.
    if cpu.observers.hooks.is_active() && cpu.derived.code_bits == 32 {
        return cpu.emulate_system_call(SystemCall::Sysenter);
    }
    // AMD does not support SYSENTER in long mode.
    if cpu.is_long() && cpu.cpuid.vendor() == Vendor::Amd {
        return Err(UD);
    }
    if !cpu.is_protected() && cpu.derived.mode != Mode::V86
        || cpu.system.msr.sysenter_cs & 0xfffc == 0
    {
        return Err(GP0);
    }
    if cpu.observers.hooks.is_active() {
        return cpu.emulate_system_call(SystemCall::Sysenter);
    }
    cpu.report_system_call(None)?;
    let selector = cpu.system.msr.sysenter_cs as u16;
    let long = cpu.is_long();
    let mask = if long { u64::MAX } else { 0xffff_ffff };
    cpu.flags &= !(VM | IF | RF);
    cpu.regs[RSP] = cpu.system.msr.sysenter_esp & mask;
    cpu.instruction.next_rip = cpu.system.msr.sysenter_eip & mask;
    cpu.set_flat(
        selector,
        selector.wrapping_add(8),
        0,
        if long { LONG } else { BIG },
    );
    Ok(())
}

/// SYSEXIT. Returns to 64-bit code if the operand size `T` is `u64`.
pub(crate) fn sysexit<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    if !cpu.is_protected() || cpu.cpl != 0 || cpu.system.msr.sysenter_cs & 0xfffc == 0 {
        return Err(GP0);
    }
    if cpu.is_long() && cpu.cpuid.vendor() == Vendor::Amd {
        return Err(UD);
    }
    let selector = cpu.system.msr.sysenter_cs as u16;
    let to_64_bit = T::BYTES == 8;
    if to_64_bit && !(cpu.is_canonical(cpu.regs[RCX]) && cpu.is_canonical(cpu.regs[RDX])) {
        return Err(GP0);
    }
    let mask = if to_64_bit { u64::MAX } else { 0xffff_ffff };
    cpu.regs[RSP] = cpu.regs[RCX] & mask;
    cpu.instruction.next_rip = cpu.regs[RDX] & mask;
    let (cs, ss, size) = if to_64_bit {
        (32, 40, LONG)
    } else {
        (16, 24, BIG)
    };
    cpu.set_flat(
        selector.wrapping_add(cs),
        selector.wrapping_add(ss),
        3,
        size,
    );
    Ok(())
}
