//! Classifies instructions by how the translator handles them.

use crate::host::{NativeClass, NativeMemory, NativeOp};
use iced_x86::{
    Code, CodeSize, EncodingKind, FlowControl, Instruction, Mnemonic, OpKind, Register, RflagsBits,
};

use super::forms::is_remapped;
use super::guest_code::InstructionDetail;
use super::passthrough::is_high_store;
use super::stack::stack_word;
use super::system::{System, system};
use super::unit::Mode;
use super::vex::vex_class;
use crate::host::alu::has_counts;

/// How an instruction is translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// No code is generated.
    Nop,
    /// The host executes the instruction with its registers and memory operand remapped; see
    /// [`Passthrough`].
    Passthrough(Passthrough),
    /// LEA.
    Lea,
    /// DIV or IDIV, guarded against #DE.
    Divide {
        signed: bool,
    },
    Push,
    Pop,
    Leave,
    Jump,
    Branch,
    CounterBranch(CounterBranch),
    Call,
    Return,
    JumpIndirect,
    CallIndirect,
    /// REP STOS or REP MOVS.
    RepString(RepString),
    /// BT, BTS, BTR or BTC on memory, with the bit index in a register.
    BitString,
    /// RDTSC, or RDTSCP if `aux` is set.
    Clock {
        aux: bool,
    },
    /// MOV from a segment register to a general one.
    Selector,
    /// The interpreter executes the instruction.
    Interpret,
    System(System),
}

/// A branch on a counter, in CX, ECX or RCX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CounterBranch {
    /// LOOP.
    Loop,
    /// JCXZ, JECXZ, JRCXZ.
    IfZero,
}

/// A REP MOVS or REP STOS instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RepString {
    /// True for MOVS, false for STOS.
    pub(super) moves: bool,
    /// Element size in bytes.
    pub(super) size: u8,
    /// The segment of the source.
    pub(super) from: Register,
}

/// Properties of an instruction that the host executes with only its operands remapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Passthrough {
    /// Size of the memory operand in bytes, or 0 if there is none.
    pub(super) span: u16,
    pub(super) writes_memory: bool,
    /// The memory operand must be aligned to its size, 16 or 32 bytes.
    pub(super) aligned: bool,
    pub(super) registers: Registers,
}

/// The class of a memory fence, which the host executes unchanged.
pub(super) const FENCE: Class = Class::Passthrough(Passthrough {
    span: 0,
    writes_memory: false,
    aligned: false,
    registers: Registers::General,
});

/// The guest registers that must be loaded into host registers, besides the general-purpose ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Registers {
    General,
    Xmm,
    /// The YMM registers, including their XMM halves.
    Ymm,
    /// The x87 and XMM registers. The instruction does not change the x87 instruction and data
    /// pointers.
    Mmx,
    /// Like `Mmx`, but the instruction also updates the x87 pointers.
    X87,
}

/// What an instruction does to the status flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagUse {
    /// Neither reads nor writes the status flags.
    None,
    /// Only reads the status flags.
    Reads,
    /// Writes all six status flags, independent of their old values.
    Overwrites,
    /// Writes only some status flags, or writes them depending on a shift count. If `reads` is set,
    /// the instruction also reads the flags.
    Changes { reads: bool },
}

const STATUS_FLAGS: u32 = RflagsBits::OF
    | RflagsBits::SF
    | RflagsBits::ZF
    | RflagsBits::AF
    | RflagsBits::CF
    | RflagsBits::PF;

/// Decides how to translate `i`.
///
/// `detail` holds the interpreter's information about the instruction. `mode` gives the code size,
/// the privilege level, and whether x87 and SSE instructions may run unchecked.
pub(super) fn classify(i: &Instruction, detail: &InstructionDetail<'_>, mode: Mode) -> Class {
    use Mnemonic as M;
    match i.encoding() {
        EncodingKind::Legacy if !has_invalid_target(i, mode) && !truncates_rip(i, mode) => {}
        EncodingKind::VEX => return vex_class(i, detail.native, mode),
        _ => return Class::Interpret,
    }
    if let Some(rep_string) = rep_string(i) {
        return Class::RepString(rep_string);
    }
    if let Some(system) = system(i, mode) {
        return Class::System(system);
    }
    match i.mnemonic() {
        M::Nop
        | M::Endbr32
        | M::Endbr64
        | M::Prefetchnta
        | M::Prefetcht0
        | M::Prefetcht1
        | M::Prefetcht2
        | M::Prefetchw
        | M::Lfence
        | M::Mfence
        | M::Sfence => Class::Nop,
        M::Pause if !detail.is_exchange => Class::Nop,
        M::Lea => Class::Lea,
        M::Div | M::Idiv if detail.size >= 4 => Class::Divide {
            signed: i.mnemonic() == M::Idiv,
        },
        M::Rdtsc => Class::Clock { aux: false },
        M::Rdtscp => Class::Clock { aux: true },
        M::Mov if is_mov_from_segment(i) => Class::Selector,
        M::Bt | M::Bts | M::Btr | M::Btc if is_bit_string(i) => Class::BitString,
        M::Push | M::Pop | M::Leave | M::Call | M::Ret if !has_supported_stack_width(i, mode) => {
            Class::Interpret
        }
        M::Push => Class::Push,
        M::Pop if is_gpr(i, 0) && i.op_register(0) != Register::SP => Class::Pop,
        M::Leave => Class::Leave,
        M::Jmp if is_near(i) => Class::Jump,
        M::Jmp if is_near_indirect(i) => Class::JumpIndirect,
        M::Call if is_near(i) => Class::Call,
        M::Call if is_near_indirect(i) => Class::CallIndirect,
        M::Ret => Class::Return,
        M::Loop => Class::CounterBranch(CounterBranch::Loop),
        M::Jcxz | M::Jecxz | M::Jrcxz => Class::CounterBranch(CounterBranch::IfZero),
        _ if i.is_jcc_short_or_near() => Class::Branch,
        _ => match detail.native {
            Some(native) => float_class(i, native, mode),
            None if is_passthrough(i) => integer_class(i, detail),
            None => Class::Interpret,
        },
    }
}

/// Classifies REP MOVS and REP STOS. Returns `None` for 16-bit addressing. In 64-bit code, also
/// returns `None` for 32-bit addressing or a source in FS or GS.
fn rep_string(i: &Instruction) -> Option<RepString> {
    let (moves, size) = match i.code() {
        Code::Stosb_m8_AL => (false, 1),
        Code::Stosw_m16_AX => (false, 2),
        Code::Stosd_m32_EAX => (false, 4),
        Code::Stosq_m64_RAX => (false, 8),
        Code::Movsb_m8_m8 => (true, 1),
        Code::Movsw_m16_m16 => (true, 2),
        Code::Movsd_m32_m32 => (true, 4),
        Code::Movsq_m64_m64 => (true, 8),
        _ => return None,
    };
    let is_passthrough = match i.op_kind(0) {
        OpKind::MemoryESRDI => !moves || !has_base(i),
        OpKind::MemoryESEDI => i.code_size() != CodeSize::Code64,
        _ => false,
    };
    let rep_string = RepString {
        moves,
        size,
        from: i.memory_segment(),
    };
    (is_passthrough && i.has_rep_prefix()).then_some(rep_string)
}

/// Returns how `i` uses the status flags. Flags that it leaves [undefined](super::undefined) count
/// as written.
pub(super) fn flag_use(i: &Instruction) -> FlagUse {
    use Mnemonic as M;
    let (reads, modifies) = (
        i.rflags_read() & STATUS_FLAGS,
        i.rflags_modified() & STATUS_FLAGS,
    );
    let overwrites_all = matches!(
        i.mnemonic(),
        M::Add
            | M::Sub
            | M::Cmp
            | M::Neg
            | M::And
            | M::Or
            | M::Xor
            | M::Test
            | M::Xadd
            | M::Cmpxchg
            | M::Mul
            | M::Imul
            | M::Ptest
            | M::Comisd
            | M::Comiss
            | M::Ucomisd
            | M::Ucomiss
            | M::Vptest
            | M::Vtestps
            | M::Vtestpd
            | M::Vcomisd
            | M::Vcomiss
            | M::Vucomisd
            | M::Vucomiss
    );
    match () {
        () if modifies == 0 && reads == 0 => FlagUse::None,
        () if modifies == 0 => FlagUse::Reads,
        () if overwrites_all || is_constant_shift(i) => FlagUse::Overwrites,
        () => FlagUse::Changes { reads: reads != 0 },
    }
}

/// Returns whether `i` shifts a 32- or 64-bit register by a nonzero constant. Such a shift writes
/// all status flags.
pub(super) fn is_constant_shift(i: &Instruction) -> bool {
    use Mnemonic as M;
    matches!(i.mnemonic(), M::Shl | M::Sal | M::Shr | M::Sar)
        && is_gpr(i, 0)
        && i.op0_register().size() >= 4
        && i.op1_kind() == OpKind::Immediate8
        && i.rflags_modified() != 0
}

fn float_class(i: &Instruction, native: &NativeOp, mode: Mode) -> Class {
    if !mode.has_native_fp() {
        return Class::Interpret;
    }
    let registers = match native.class {
        NativeClass::Sse if native.is_xmm() || i.mnemonic() == Mnemonic::Stmxcsr => Registers::Xmm,
        NativeClass::X87 if native.is_x87() => Registers::X87,
        _ if native.is_mmx() => Registers::Mmx,
        _ => return Class::Interpret,
    };
    let (span, writes_memory) = match native.memory {
        NativeMemory::None => (0, false),
        NativeMemory::Read(span) => (span, false),
        NativeMemory::Write(span) => (span, true),
        NativeMemory::Masked(_) | NativeMemory::Touch => return Class::Interpret,
    };
    if span > 16 {
        return Class::Interpret;
    }
    Class::Passthrough(Passthrough {
        span,
        writes_memory,
        aligned: native.alignment > 1,
        registers,
    })
}

fn has_base(i: &Instruction) -> bool {
    matches!(i.memory_segment(), Register::FS | Register::GS)
}

fn integer_class(i: &Instruction, detail: &InstructionDetail<'_>) -> Class {
    let memory = i.op_kinds().any(|kind| kind == OpKind::Memory);
    let high_byte = (0..i.op_count())
        .filter(|&n| i.op_kind(n) == OpKind::Register)
        .any(|n| is_high_byte(i.op_register(n)));
    // A remapped address or register needs a REX prefix, which cannot be combined with AH, BH, CH
    // or DH. A plain store of such a register is handled as a special case.
    if high_byte && !is_high_store(i) && (memory || (0..i.op_count()).any(|n| is_remapped(i, n))) {
        return Class::Interpret;
    }
    let span = if memory { i.memory_size().size() } else { 0 };
    let Ok(span) = u16::try_from(span) else {
        return Class::Interpret;
    };
    if memory && !(1..=16).contains(&span) {
        return Class::Interpret;
    }
    Class::Passthrough(Passthrough {
        span,
        writes_memory: memory && writes_memory(i),
        aligned: i.mnemonic() == Mnemonic::Cmpxchg16b,
        registers: Registers::General,
    })
    .interpret_if(detail.is_repeated && memory && !is_hint(i))
}

impl Class {
    fn interpret_if(self, interpret: bool) -> Self {
        if interpret { Self::Interpret } else { self }
    }
}

/// Returns whether a REP or REPNE prefix on `i` can be ignored.
fn is_hint(i: &Instruction) -> bool {
    !matches!(i.mnemonic(), Mnemonic::Movsd | Mnemonic::Cmpsd)
}

/// Returns whether the memory operand is written, or checked as if it were.
fn writes_memory(i: &Instruction) -> bool {
    use Mnemonic as M;
    if i.op_kind(0) != OpKind::Memory {
        // Only XCHG and XADD write an operand other than the first, and even they are encoded with
        // the memory operand first.
        return matches!(i.mnemonic(), M::Xchg | M::Xadd);
    }
    !matches!(i.mnemonic(), M::Cmp | M::Test | M::Bt | M::Mul | M::Imul)
}

/// Returns whether the host can execute this integer instruction unchanged, apart from its
/// operands.
fn is_passthrough(i: &Instruction) -> bool {
    use Mnemonic as M;
    match i.mnemonic() {
        M::Mov => is_plain_mov(i),
        M::Tzcnt | M::Lzcnt => has_counts(),
        M::Movbe => is_x86_feature_detected!("movbe"),
        M::Adcx | M::Adox => is_x86_feature_detected!("adx"),
        // Rotates through carry by more than one bit are slow and rare, so they are left to the
        // interpreter.
        M::Rcl | M::Rcr => is_rotate_by_one(i),
        M::Bt
        | M::Bts
        | M::Btr
        | M::Btc
        | M::Add
        | M::Adc
        | M::Sub
        | M::Sbb
        | M::And
        | M::Or
        | M::Xor
        | M::Cmp
        | M::Test
        | M::Inc
        | M::Dec
        | M::Neg
        | M::Not
        | M::Shl
        | M::Sal
        | M::Shr
        | M::Sar
        | M::Rol
        | M::Ror
        | M::Shld
        | M::Shrd
        | M::Mul
        | M::Imul
        | M::Bsf
        | M::Bsr
        | M::Movzx
        | M::Movsx
        | M::Movsxd
        | M::Movnti
        | M::Xchg
        | M::Xadd
        | M::Cmpxchg
        | M::Cmpxchg8b
        | M::Cmpxchg16b
        | M::Bswap
        | M::Cbw
        | M::Cwde
        | M::Cdqe
        | M::Cwd
        | M::Cdq
        | M::Cqo
        | M::Lahf
        | M::Sahf
        | M::Cmc
        | M::Clc
        | M::Stc
        | M::Popcnt
        | M::Crc32 => true,
        _ => is_conditional(i),
    }
}

fn is_rotate_by_one(i: &Instruction) -> bool {
    i.op_kind(1) == OpKind::Immediate8 && i.immediate8() == 1
}

/// Returns whether `i` is a `SETcc` or an integer `CMOVcc`.
fn is_conditional(i: &Instruction) -> bool {
    i.condition_code() != iced_x86::ConditionCode::None
        && i.flow_control() == FlowControl::Next
        && (i.op_kind(0) == OpKind::Memory || i.op_register(0).is_gpr())
}

fn is_plain_mov(i: &Instruction) -> bool {
    let is_general = |n| match i.op_kind(n) {
        OpKind::Register => i.op_register(n).is_gpr(),
        _ => true,
    };
    let absolute = matches!(
        i.code(),
        Code::Mov_AL_moffs8
            | Code::Mov_AX_moffs16
            | Code::Mov_EAX_moffs32
            | Code::Mov_RAX_moffs64
            | Code::Mov_moffs8_AL
            | Code::Mov_moffs16_AX
            | Code::Mov_moffs32_EAX
            | Code::Mov_moffs64_RAX
    );
    // Outside 64-bit code, every absolute address fits in a ModRM displacement.
    is_general(0) && is_general(1) && (!absolute || i.code_size() != CodeSize::Code64)
}

fn is_mov_from_segment(i: &Instruction) -> bool {
    is_gpr(i, 0) && i.op_kind(1) == OpKind::Register && i.op_register(1).is_segment_register()
}

/// Returns whether the bit test `i` has a memory operand and a bit offset in a register, and so can
/// reach outside its operand.
fn is_bit_string(i: &Instruction) -> bool {
    i.op_kind(0) == OpKind::Memory && i.op_kind(1) == OpKind::Register
}

pub(super) fn is_gpr(i: &Instruction, n: u32) -> bool {
    i.op_kind(n) == OpKind::Register && i.op_register(n).is_gpr()
}

pub(super) fn is_high_byte(register: Register) -> bool {
    matches!(
        register,
        Register::AH | Register::BH | Register::CH | Register::DH
    )
}

/// Returns whether the stack operand size can be translated: 8 bytes in 64-bit code, and 2 or 4
/// bytes otherwise.
fn has_supported_stack_width(i: &Instruction, mode: Mode) -> bool {
    match stack_word(i) {
        8 => true,
        2 | 4 => mode.is_16_or_32_bit(),
        _ => false,
    }
}

/// Returns whether `i` branches to an address that is non-canonical or may be outside the code
/// segment. In that case the branch itself raises #GP.
fn has_invalid_target(i: &Instruction, mode: Mode) -> bool {
    match i.op_kind(0) {
        OpKind::NearBranch64 => {
            let target = i.near_branch64().cast_signed();
            (target << 16) >> 16 != target
        }
        OpKind::NearBranch16 | OpKind::NearBranch32 => i.near_branch_target() > mode.last_ip(),
        _ => false,
    }
}

/// Returns whether `i` is one of AMD's 16-bit jumps in 64-bit code. Its target does not move with
/// relocated code.
fn truncates_rip(i: &Instruction, mode: Mode) -> bool {
    !mode.is_16_or_32_bit() && (i.op0_kind() == OpKind::NearBranch16 || i.code() == Code::Jmp_rm16)
}

pub(super) fn is_near(i: &Instruction) -> bool {
    matches!(
        i.op_kind(0),
        OpKind::NearBranch64 | OpKind::NearBranch32 | OpKind::NearBranch16
    )
}

fn is_near_indirect(i: &Instruction) -> bool {
    let code = i.code();
    code.is_jmp_near_indirect() || code.is_call_near_indirect()
}
