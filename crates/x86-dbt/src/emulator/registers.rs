//! The guest's registers, by name.

use crate::host::FxState;

use super::cpu_handle::Access;
use super::mode::set_base;
use super::{Guest, Mode};
use crate::cpu::segment::{FS, GS};
use crate::host::flags::{AC, DEFINED, DF, FIXED, ID, NT, STATUS, TF};

/// An integer register. In 32-bit mode, `Rax` is EAX and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the names are the manual's")]
pub enum Register {
    Rax,
    Rcx,
    Rdx,
    Rbx,
    Rsp,
    Rbp,
    Rsi,
    Rdi,
    R8,
    R9,
    R10,
    R11,
    R12,
    R13,
    R14,
    R15,
    Rip,
    /// The flags register. In the user modes, a write changes only the flags that POPF can change.
    Rflags,
    /// The FS base, which 64-bit Linux and 32-bit Windows use for thread-local storage. In the
    /// user modes, the selector is 0x6b.
    FsBase,
    /// The GS base, which 32-bit Linux and 64-bit Windows use for thread-local storage. In the
    /// user modes, the selector is 0x63.
    GsBase,
}

impl Guest {
    /// Returns the value of a register.
    #[inline]
    #[must_use]
    pub fn register(&self, register: Register) -> u64 {
        let cpu = &*self.cpu;
        if self.cpu.is_in_frame() {
            return match register {
                Register::Rip => cpu.position_in_frame().1,
                Register::Rflags => cpu.flags_in_frame(),
                Register::FsBase => cpu.tlb.frame.shared_header().fs_base,
                Register::GsBase => cpu.tlb.frame.shared_header().gs_base,
                general => cpu.register_in_frame(general as usize),
            };
        }
        match register {
            Register::Rip => cpu.rip,
            Register::Rflags => cpu.flags,
            Register::FsBase => cpu.system.seg[usize::from(FS)].base,
            Register::GsBase => cpu.system.seg[usize::from(GS)].base,
            general => cpu.regs[general as usize],
        }
    }

    /// Sets a register. Unless the guest started or now runs in 64-bit mode, `value` is truncated
    /// to 32 bits.
    ///
    /// Setting RIP starts the instruction afresh, so its hooks are called again, even if RIP keeps
    /// its value. Only a hook that has run the guest resumes its instruction by setting RIP back.
    #[inline]
    pub fn set_register(&mut self, register: Register, value: u64) {
        let value = match self.mode {
            Mode::Bits64 | Mode::Kernel64 => value,
            _ => value & self.cpu.derived.ip_mask,
        };
        let is_after_instruction = self.cpu.access == Access::AfterInstruction;
        match register {
            Register::Rip if is_after_instruction => {
                self.cpu.untracked_mut().rip = value & self.cpu.derived.ip_mask;
            }
            Register::Rip => {
                self.cpu.rip = value & self.cpu.derived.ip_mask;
                self.cpu.origin.has_set_rip = true;
                self.restart_instruction();
            }
            Register::Rflags => self.set_flags(value),
            Register::FsBase => set_base(&mut self.cpu, FS, value),
            Register::GsBase => set_base(&mut self.cpu, GS, value),
            general if self.cpu.is_in_frame() => {
                self.cpu.access = Access::ChangedInFrame;
                (self.cpu.untracked_mut()).set_register_in_frame(general as usize, value);
            }
            general if is_after_instruction => {
                self.cpu.untracked_mut().regs[general as usize] = value;
            }
            general => self.cpu.regs[general as usize] = value,
        }
    }

    /// Sets RIP. In a hook, this always abandons the current instruction, also after the hook has
    /// run the guest. A device that is not ready can thus have the instruction repeated.
    pub fn jump(&mut self, rip: u64) {
        self.set_register(Register::Rip, rip);
        self.record_jump();
    }

    fn set_flags(&mut self, value: u64) {
        const USER_FLAGS: u64 = STATUS | TF | DF | NT | AC | ID;
        let cpu = &mut *self.cpu;
        if self.mode.is_user() {
            cpu.flags = cpu.flags & !USER_FLAGS | value & USER_FLAGS;
            cpu.access_changed();
        } else {
            let changed = (cpu.flags ^ value) & DEFINED;
            cpu.flags = value & DEFINED | FIXED;
            if changed & !STATUS != 0 {
                cpu.mode_changed();
            }
        }
    }

    /// Forgets which hooks were called for the instruction at RIP and for its block.
    pub(super) fn restart_instruction(&mut self) {
        self.progress.called = None;
        self.progress.devices.clear();
        self.cpu.set_remaining_in_block(None);
    }

    /// Records a transfer of control, which counts even if it leads to the same address.
    pub(super) fn record_jump(&mut self) {
        self.restart_instruction();
        self.cpu.origin.has_jumped = true;
    }

    /// Returns the x87, MMX, SSE and AVX registers.
    #[must_use]
    pub fn fpu(&self) -> &FxState {
        &self.cpu.fx
    }

    /// Returns the x87, MMX, SSE and AVX registers for modification. For example,
    /// `set_xmm(0, x.to_bits().into())` passes the first floating-point argument in 64-bit mode.
    pub fn fpu_mut(&mut self) -> &mut FxState {
        &mut self.cpu.fx
    }

    /// Returns the number of completed instructions. Restoring a snapshot also restores this count.
    #[inline]
    #[must_use]
    pub fn instructions(&self) -> u64 {
        match self.cpu.is_in_frame() {
            true => self.cpu.position_in_frame().0 - self.cpu.run.partial_reps,
            false => self.cpu.retired(),
        }
    }
}
