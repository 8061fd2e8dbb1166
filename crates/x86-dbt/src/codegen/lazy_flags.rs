//! Lazy flags: recomputes the status flags on demand from the operands of the instruction that set
//! them.
//!
//! A TLB lookup clobbers the host's flags. The guest's flags are usually live at that point, but
//! are rarely read. Instead of saving the flags, the code therefore saves only the operands that do
//! not stay in registers.

use core::mem::offset_of;

use crate::host::undefined_flags;
use iced_x86::{Code as Opcode, Instruction, Mnemonic, OpKind, Register};

use super::classify::{is_constant_shift, is_high_byte};
use super::emit::*;
use super::flags::Source;
use super::forms::{gpr_number, is_wide, same_size, with_rm_operand};
use super::lower::Lowering;
use super::passthrough::HostOperand;
use super::undefined::UndefinedFlags;
use crate::memory::layout::Header;

/// The operand that is saved to recompute flags.
const SAVED_OPERAND: HostOperand = HostOperand {
    base: Register::RSP,
    index: Register::None,
    displacement: offset_of!(Header, operand) as u64,
};

/// How the flags are recomputed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecomputeMethod {
    /// XOR of a register with itself: the flags are constant.
    Zero,
    /// CMP and TEST: repeat the instruction.
    Repeat,
    /// AND, OR, XOR, and TEST of a register with itself: run TEST on the result.
    Test,
    /// ADD and SUB: undo the operation, then repeat it.
    Undo,
    /// INC and DEC: like `Undo`, with the carry flag from the header.
    Count,
    /// Shifts by a constant: repeat the shift on the old value, which is saved in the header.
    Shift,
}

impl RecomputeMethod {
    fn of(i: &Instruction) -> Option<Self> {
        use Mnemonic as M;
        let is_register = |n| i.op_kind(n) == OpKind::Register;
        let in_slots = || {
            (0..i.op_count())
                .filter(|&n| is_register(n) && is_in_slot(i.op_register(n)))
                .count()
        };
        let is_full_width = is_register(0) && i.op_register(0).size() >= 4;
        let is_same = is_register(1) && i.op_register(1) == i.op_register(0);
        Some(match i.mnemonic() {
            M::Xor if is_register(0) && is_same => Self::Zero,
            M::Test if is_same => Self::Test,
            // Only one scratch register is free, so at most one operand may be spilled.
            M::Cmp | M::Test if in_slots() < 2 => Self::Repeat,
            M::And | M::Or | M::Xor if is_register(0) => Self::Test,
            M::Add | M::Sub if is_full_width && !is_same => Self::Undo,
            M::Inc | M::Dec if is_full_width => Self::Count,
            _ if is_constant_shift(i) => Self::Shift,
            _ => return None,
        })
    }
}

/// Returns whether the flags of `i` can be recomputed.
pub(super) fn is_recomputable(i: &Instruction) -> bool {
    RecomputeMethod::of(i).is_some()
}

pub(super) fn is_zeroing(i: &Instruction) -> bool {
    i.mnemonic() == Mnemonic::Xor && RecomputeMethod::of(i) == Some(RecomputeMethod::Zero)
}

/// Returns whether the memory operand that `i` reads must be saved to the header to recompute the
/// flags.
pub(super) fn needs_operand(i: &Instruction) -> bool {
    let reads = i.op_kinds().any(|kind| kind == OpKind::Memory);
    reads
        && matches!(
            RecomputeMethod::of(i),
            Some(RecomputeMethod::Repeat | RecomputeMethod::Undo)
        )
}

/// Returns whether recomputing the flags needs values saved in the frame header.
pub(super) fn needs_header(i: &Instruction) -> bool {
    needs_operand(i)
        || matches!(
            RecomputeMethod::of(i),
            Some(RecomputeMethod::Count | RecomputeMethod::Shift)
        )
}

/// Returns the 64-bit registers that must stay unchanged for the flags of `i` to be recomputed.
pub(super) fn flag_inputs(i: &Instruction) -> impl Iterator<Item = Register> {
    let count = match RecomputeMethod::of(i) {
        Some(RecomputeMethod::Test | RecomputeMethod::Count) => 1,
        Some(RecomputeMethod::Shift | RecomputeMethod::Zero) => 0,
        _ => i.op_count(),
    };
    (0..count)
        .filter(|&n| i.op_kind(n) == OpKind::Register)
        .map(|n| i.op_register(n).full_register())
}

impl Lowering<'_> {
    /// Saves the values that are needed to recompute the flags of `i` but do not stay in registers.
    /// S0 must point to the memory operand, if any. Clobbers S1, which holds the operand's value if
    /// it was saved.
    pub(super) fn save_flag_inputs(&mut self, i: &Instruction) {
        if needs_operand(i) {
            let size = u8::try_from(i.memory_size().size()).expect("a word at most");
            self.code.load_at(size, S1, S0);
            self.code.store(S1, offset_of!(Header, operand));
        } else if RecomputeMethod::of(i) == Some(RecomputeMethod::Shift) {
            self.save_register(i.op_register(0));
        } else if !self.flags.header {
            self.code.save_carry();
        }
    }

    /// Returns whether the flags of `source` can still be recomputed when `register`, one of its
    /// operands, is saved to the header.
    pub(super) fn can_save_operand(&self, source: Source, register: Register) -> bool {
        let i = &self.guest.instructions[source.op];
        let registers = || (0..i.op_count()).filter(|&n| i.op_kind(n) == OpKind::Register);
        let is_free = source.saved.is_none() && !needs_operand(i);
        is_free
            && registers().all(|n| !is_high_byte(i.op_register(n)))
            && (RecomputeMethod::of(i) != Some(RecomputeMethod::Repeat)
                || with_memory_operand(i, register).is_some())
    }

    /// Saves guest `register` to the header. Clobbers S1.
    pub(super) fn save_register(&mut self, register: Register) {
        let from = match gpr_number(register) {
            4 => STACK,
            number if is_spilled(number) => {
                self.code.load(S1, spill_slot(number));
                S1
            }
            number => number,
        };
        self.code.store(from, offset_of!(Header, operand));
    }

    /// Recomputes the flags of `source` into the host's RFLAGS, and returns which flags are
    /// undefined. Clobbers S1.
    pub(super) fn recompute_flags(&mut self, source: Source) -> UndefinedFlags {
        let i = self.guest.instructions[source.op];
        match RecomputeMethod::of(&i).expect("lazy flags have a recomputable source") {
            RecomputeMethod::Zero => self.code.alu(Alu::Xor, false, S1, S1),
            RecomputeMethod::Repeat => self.repeat(source, &i),
            RecomputeMethod::Test => self.test(source, i.op_register(0)),
            RecomputeMethod::Undo => {
                let (inverse, original) = match i.mnemonic() {
                    Mnemonic::Add => (Alu::Sub, Alu::Add),
                    _ => (Alu::Add, Alu::Sub),
                };
                // The inverse operation recovers the original operand. Repeating the operation then
                // sets the same flags.
                self.load_flag_input(source, i.op_register(0), 0);
                self.apply(inverse, source, &i);
                self.apply(original, source, &i);
            }
            RecomputeMethod::Count => {
                let is_dec = i.mnemonic() == Mnemonic::Dec;
                self.load_flag_input(source, i.op_register(0), if is_dec { 1 } else { -1 });
                self.code.restore_carry();
                self.code.count(is_wide(&i), is_dec, S1);
            }
            RecomputeMethod::Shift => {
                self.code.load(S1, offset_of!(Header, operand));
                let mut shift = i;
                shift.set_op0_register(same_size(i.op0_register(), S1));
                self.encode(&shift);
            }
        }
        UndefinedFlags::Always(undefined_flags(&i))
    }

    fn repeat(&mut self, source: Source, i: &Instruction) {
        let saved = source
            .saved
            .and_then(|register| with_memory_operand(i, register));
        match saved {
            Some(saved) => self.encode_at(&saved, SAVED_OPERAND, &[S1]),
            None if needs_operand(i) => self.encode_at(i, SAVED_OPERAND, &[S1]),
            None => self.copy_instruction(source.op, &[S1]),
        }
    }

    fn test(&mut self, source: Source, register: Register) {
        if source.saved.is_some() {
            self.code.load(S1, offset_of!(Header, operand));
            return self.code.test(S1, register.size() as u8);
        }
        let opcode = match register.size() {
            1 => Opcode::Test_rm8_r8,
            2 => Opcode::Test_rm16_r16,
            4 => Opcode::Test_rm32_r32,
            _ => Opcode::Test_rm64_r64,
        };
        let test = Instruction::with2(opcode, register, register);
        self.encode_remapped(&test.expect("TEST takes two registers"), &[S1]);
    }

    /// Sets S1 to `addend` plus the value that guest `register` had right after the `source`
    /// instruction.
    fn load_flag_input(&mut self, source: Source, register: Register, addend: i32) {
        if source.saved == Some(register.full_register()) {
            self.code.load(S1, offset_of!(Header, operand));
            return self.code.lea(S1, S1, addend);
        }
        match gpr_number(register) {
            4 => self.code.lea(S1, STACK, addend),
            number if is_spilled(number) => {
                self.code.load(S1, spill_slot(number));
                self.code.lea(S1, S1, addend);
            }
            number => self.code.lea(S1, number, addend),
        }
    }

    /// Emits `alu S1, x`, where `x` is the second operand of `i`.
    fn apply(&mut self, alu: Alu, source: Source, i: &Instruction) {
        let wide = is_wide(i);
        let is_saved = source.saved == Some(i.op_register(1).full_register());
        match i.op_kind(1) {
            kind if kind == OpKind::Memory || kind == OpKind::Register && is_saved => {
                (self.code).alu_frame_sized(alu, wide, S1, offset_of!(Header, operand));
            }
            OpKind::Register => match gpr_number(i.op_register(1)) {
                4 => self.code.alu(alu, wide, S1, STACK),
                number if is_spilled(number) => {
                    self.code.alu_frame_sized(alu, wide, S1, spill_slot(number));
                }
                number => self.code.alu(alu, wide, S1, number),
            },
            _ => {
                let value = (i.immediate(1) as u32).cast_signed();
                self.code.alu_imm(alu, wide, S1, value);
            }
        }
    }
}

fn is_in_slot(register: Register) -> bool {
    register.is_gpr() && is_spilled(gpr_number(register))
}

/// Rewrites a CMP or TEST to read `register` from memory. Returns `None` unless exactly one operand
/// is `register`.
fn with_memory_operand(i: &Instruction, register: Register) -> Option<Instruction> {
    let mut general = *i;
    general.set_code(general_form(i.code()));
    let is_match = |n: &u32| {
        i.op_kind(*n) == OpKind::Register && i.op_register(*n).full_register() == register
    };
    let mut operands = (0..i.op_count()).filter(is_match);
    let (n, None) = (operands.next()?, operands.next()) else {
        return None;
    };
    let (mut saved, n) = with_rm_operand(&general, n)?;
    saved.set_op_kind(n, OpKind::Memory);
    Some(saved)
}

/// Converts the short accumulator form of a CMP or TEST with an immediate to its r/m form.
fn general_form(of_accumulator: Opcode) -> Opcode {
    use Opcode as C;
    match of_accumulator {
        C::Cmp_AL_imm8 => C::Cmp_rm8_imm8,
        C::Cmp_AX_imm16 => C::Cmp_rm16_imm16,
        C::Cmp_EAX_imm32 => C::Cmp_rm32_imm32,
        C::Cmp_RAX_imm32 => C::Cmp_rm64_imm32,
        C::Test_AL_imm8 => C::Test_rm8_imm8,
        C::Test_AX_imm16 => C::Test_rm16_imm16,
        C::Test_EAX_imm32 => C::Test_rm32_imm32,
        C::Test_RAX_imm32 => C::Test_rm64_imm32,
        code => code,
    }
}
