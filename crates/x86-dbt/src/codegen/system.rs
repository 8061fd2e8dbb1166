//! Translates instructions that access RFLAGS or the FS and GS bases, which live in the header.

use core::mem::offset_of;

use iced_x86::{Code as Opcode, Instruction, Register};

use super::access::Access;
use super::emit::*;
use super::lower::Lowering;
use super::stack::stack_word;
use super::unit::Mode;
use crate::host::flags::{DF, IF};
use crate::memory::layout::{Bank, Header};

/// A system instruction that can be translated at the current privilege level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum System {
    /// CLI, CLD.
    Clear(u64),
    /// STD.
    Set(u64),
    EnableInterrupts,
    PushFlags,
    /// PAUSE, when it may end the run or be intercepted.
    Pause,
    SwapGs,
    /// RDFSBASE and RDGSBASE, with the offset of the base in the header.
    ReadBase(usize),
    /// WRFSBASE and WRGSBASE.
    WriteBase(usize),
    /// SYSCALL.
    Call,
    /// SYSRET to 64-bit code.
    Return,
}

/// Classifies `i` as a translatable system instruction. Returns `None` for other instructions, or
/// if `mode` does not guarantee the required privilege.
pub(super) fn system(i: &Instruction, mode: Mode) -> Option<System> {
    let supervisor = [Bank::Supervisor, Bank::SupervisorAc].map(|bank| bank as u8);
    let is_ring0 = supervisor.contains(&mode.bank());
    const FS_BASE: usize = offset_of!(Header, fs_base);
    const GS_BASE: usize = offset_of!(Header, gs_base);
    Some(match i.code() {
        // The FSGSBASE instructions exist in 64-bit code only.
        Opcode::Rdfsbase_r32 | Opcode::Rdfsbase_r64 => System::ReadBase(FS_BASE),
        Opcode::Rdgsbase_r32 | Opcode::Rdgsbase_r64 => System::ReadBase(GS_BASE),
        Opcode::Wrfsbase_r32 | Opcode::Wrfsbase_r64 => System::WriteBase(FS_BASE),
        Opcode::Wrgsbase_r32 | Opcode::Wrgsbase_r64 => System::WriteBase(GS_BASE),
        Opcode::Cld => System::Clear(DF),
        Opcode::Std => System::Set(DF),
        Opcode::Pushfq => System::PushFlags,
        // Requiring ring 0 excludes virtual-8086 mode, which runs in ring 3.
        Opcode::Pushfd | Opcode::Pushfw if is_ring0 && mode.is_16_or_32_bit() => System::PushFlags,
        Opcode::Cli if is_ring0 => System::Clear(IF),
        Opcode::Sti if is_ring0 => System::EnableInterrupts,
        Opcode::Swapgs if is_ring0 => System::SwapGs,
        Opcode::Syscall if !is_ring0 && mode.other_ring().is_some() => System::Call,
        Opcode::Sysretq if is_ring0 && mode.other_ring().is_some() => System::Return,
        _ => return None,
    })
}

impl Lowering<'_> {
    pub(super) fn system(&mut self, op: usize, i: &Instruction, system: System) {
        const SYSTEM: usize = offset_of!(Header, system);
        match system {
            System::Clear(flag) => {
                self.release_flags();
                self.code.alu_frame_imm(Alu::And, SYSTEM, !mask(flag));
            }
            System::Set(flag) => {
                self.release_flags();
                self.code.alu_frame_imm(Alu::Or, SYSTEM, mask(flag));
            }
            System::EnableInterrupts => self.enable_interrupts(op),
            System::PushFlags => self.push_flags(op, stack_word(i)),
            System::Pause => self.require(offset_of!(Header, ignores_pause)),
            System::SwapGs => {
                let (gs, other) = (
                    offset_of!(Header, gs_base),
                    offset_of!(Header, kernel_gs_base),
                );
                self.code.load(S0, gs);
                self.code.load(S1, other);
                self.code.store(S0, other);
                self.code.store(S1, gs);
            }
            System::ReadBase(base) => {
                self.require(offset_of!(Header, has_fsgsbase));
                if i.op_register(0).is_gpr32() {
                    self.code.load32(S0, base);
                } else {
                    self.code.load(S0, base);
                }
                self.set_register(i.op_register(0));
            }
            System::WriteBase(base) => self.write_base(i.op_register(0), base),
            System::Call => self.system_call(i),
            System::Return => self.system_return(),
        }
    }

    /// Exits to the interpreter if the header word at `offset` is 0.
    fn require(&mut self, offset: usize) {
        self.release_flags();
        self.interpret_if_equal(offset, 0);
    }

    /// WRFSBASE and WRGSBASE. A base that is not canonical in 48 bits takes the slow path.
    fn write_base(&mut self, register: Register, base: usize) {
        self.require(offset_of!(Header, has_fsgsbase));
        self.load_register_to_s0(register);
        // The base is canonical if sign-extending it from bit 47 leaves it unchanged.
        self.code.mov(S1, S0);
        self.code.shl(S1, 16);
        self.code.sar(true, S1, 16);
        self.code.alu(Alu::Cmp, true, S1, S0);
        let long = self.code.jcc(NOT_EQUAL);
        self.slow_path_jumps.push(long);
        self.code.store(S0, base);
    }

    /// Emits STI. The interrupt shadow can be ignored if no interrupt is pending and the budget
    /// covers the next instruction. Other cases go to the interpreter.
    fn enable_interrupts(&mut self, op: usize) {
        if op + 1 == self.guest.instructions.len() {
            return self.interpret(op);
        }
        self.require(offset_of!(Header, no_interrupt_pending));
        self.code
            .alu_frame_imm(Alu::Or, offset_of!(Header, system), mask(IF));
    }

    /// Assembles the guest's full RFLAGS in `to`. The status flags must already be in the header.
    /// Clobbers `scratch` and the host's flags.
    pub(super) fn load_rflags(&mut self, to: Reg, scratch: Reg) {
        // In the saved image, byte 1 has the LAHF flags and byte 0 has OF.
        let image = offset_of!(Header, flags);
        self.code.load8(to, image + 1);
        self.code.load8(scratch, image);
        self.code.shl32(scratch, 11);
        self.code.alu(Alu::Or, true, to, scratch);
        self.code.alu_frame(Alu::Or, to, offset_of!(Header, system));
    }

    fn push_flags(&mut self, op: usize, word: u8) {
        self.spill_flags();
        self.load_rflags(S0, S1);
        self.code.store(S0, offset_of!(Header, temporary));
        self.stack_host_address(op, Access::push(word));
        self.code.load(S1, offset_of!(Header, temporary));
        self.code.store_at(word, S1, S0);
        self.move_stack(STACK, -i32::from(word));
    }
}

fn mask(flag: u64) -> i32 {
    i32::try_from(flag).expect("system flags that programs change are below bit 31")
}
