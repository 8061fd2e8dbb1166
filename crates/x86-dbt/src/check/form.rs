//! The properties of an instruction that do not depend on its displacement and immediate.

use crate::host::allow_list::{RegisterFile, register_file};
use iced_x86::{
    Code, ConditionCode, ConstantOffsets, EncodingKind, Instruction, InstructionInfo, Mnemonic,
    OpAccess, OpKind, Register,
};

use super::Invariant;

pub(super) const NO_REGISTER: u8 = 16;

/// Sets of guest registers that are loaded on demand, as a bitmap.
pub(super) const XMM: u8 = 1 << 0;
pub(super) const YMM: u8 = 1 << 1;
pub(super) const X87: u8 = 1 << 2;

/// A decoded host instruction, without the values of its displacement and immediate.
///
/// A `Form` is only created if the opcode, the prefixes and the addressing mode are allowed
/// (invariants 1 to 3), and RSP is not a register operand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Form {
    pub(super) length: u8,
    /// Bytes before the displacement and the immediate: prefixes, opcode, `ModRM` and SIB.
    pub(super) head: u8,
    pub(super) displacement_size: u8,
    pub(super) flow: Flow,
    pub(super) memory: Memory,
    /// The kind of access to the memory operand: one of [`access`].
    pub(super) access: u8,
    /// Size of the memory operand in bytes.
    pub(super) span: u8,
    pub(super) is_aligned: bool,
    pub(super) base: u8,
    pub(super) index: u8,
    /// Logarithm of the index's scale.
    pub(super) shift: u8,
    /// The vector registers that must be loaded.
    pub(super) vectors: u8,
    pub(super) operation: Operation,
    pub(super) operands: [Operand; 2],
    /// Sizes of `operands` in bytes.
    pub(super) sizes: [u8; 2],
    /// Bitmap of the general registers that may change.
    pub(super) written: u16,
}

/// Uses of a memory operand, as a bitmap.
pub(super) mod access {
    pub(crate) const READ: u8 = 1 << 0;
    /// Includes read-modify-write.
    pub(crate) const WRITE: u8 = 1 << 1;
    pub(crate) const CALL: u8 = 1 << 2;
    /// PUSH counts as a jump, because it must be followed by RET.
    pub(crate) const JUMP: u8 = 1 << 3;
    pub(crate) const POP: u8 = 1 << 4;
}

/// An instruction's effect on RIP and RSP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Flow {
    #[default]
    Next,
    /// The placeholder NOP that is replaced by a branch when a link is chained.
    Link,
    Branch,
    Jump,
    Call,
    IndirectJump,
    IndirectCall,
    Push,
    Pop,
    Return,
    /// UD2, after a call that does not return.
    Trap,
}

impl Flow {
    pub(super) fn falls_through(self) -> bool {
        !matches!(
            self,
            Self::Jump | Self::IndirectJump | Self::Return | Self::Trap
        )
    }

    pub(super) fn is_direct(self) -> bool {
        matches!(self, Self::Branch | Self::Jump | Self::Call)
    }
}

/// The shape of an explicit memory operand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Memory {
    #[default]
    None,
    /// `[r14]` or `[register + r14 + displacement]`.
    Guest,
    /// `[rsp + displacement]`.
    Frame,
    /// `[rsp + scratch * scale + displacement]`.
    Table,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Operand {
    #[default]
    Other,
    /// The low part of a general register.
    Register(u8),
    Memory,
    Immediate,
}

/// The operations that the data-flow analysis models.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Operation {
    #[default]
    Other,
    /// MOV and MOVZX.
    Move,
    SignExtend,
    Lea,
    Add,
    Sub,
    Increment,
    Decrement,
    And,
    Xor,
    Shl,
    Shr,
    Sar,
    Rorx,
    /// XCHG of a register's two lowest bytes.
    SwapBytes,
    Compare,
    Test,
    /// BT, BTS, BTR or BTC with the bit offset in a register. It can access memory outside its
    /// operand.
    BitString,
    Div,
    Idiv,
    Stos,
    Movs,
    JumpIf(Relation),
}

/// A branch condition. All but the last two are unsigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Relation {
    Equal,
    NotEqual,
    Below,
    AboveEqual,
    Above,
    BelowEqual,
    Less,
    GreaterEqual,
}

impl Relation {
    pub(super) fn negated(self) -> Self {
        match self {
            Self::Equal => Self::NotEqual,
            Self::NotEqual => Self::Equal,
            Self::Below => Self::AboveEqual,
            Self::AboveEqual => Self::Below,
            Self::Above => Self::BelowEqual,
            Self::BelowEqual => Self::Above,
            Self::Less => Self::GreaterEqual,
            Self::GreaterEqual => Self::Less,
        }
    }
}

impl Form {
    /// Describes `i`, which was decoded from `bytes`.
    pub(super) fn of(
        i: &Instruction,
        bytes: &[u8],
        constants: &ConstantOffsets,
        info: &InstructionInfo,
    ) -> Result<Self, Invariant> {
        let (flow, operation) = (flow(i), operation(i));
        let is_string = matches!(operation, Operation::Stos | Operation::Movs);
        let vectors = match register_file(i) {
            Some(RegisterFile::General) => 0,
            Some(RegisterFile::Xmm) => XMM,
            Some(RegisterFile::Ymm) => YMM,
            Some(RegisterFile::X87) => X87,
            // The host's MXCSR is the guest's exactly while the guest's registers are loaded.
            _ if i.mnemonic() == Mnemonic::Stmxcsr => XMM,
            _ if i.mnemonic() == Mnemonic::Vstmxcsr => YMM,
            _ if flow != Flow::Next || is_string => 0,
            _ if matches!(operation, Operation::Div | Operation::Idiv) => 0,
            _ => return Err(Invariant::Instruction),
        };
        let accessed = (0..i.op_count())
            .find(|&n| i.op_kind(n) == OpKind::Memory)
            .filter(|_| flow != Flow::Link && i.mnemonic() != Mnemonic::Lea);
        check_prefixes(bytes, flow, accessed.is_some() || is_string)?;

        let operands = (0..i.op_count()).filter(|&n| i.op_kind(n) == OpKind::Register);
        let computed = accessed.is_none().then(|| i.memory_base());
        let mut named = operands.map(|n| i.op_register(n)).chain(computed);
        Invariant::StackPointer.require(named.all(|it| it.full_register() != Register::RSP))?;
        Invariant::Operand.require(!i.is_ip_rel_memory_operand())?;

        let memory = accessed.map_or(Ok(Memory::None), |_| classify_memory_operand(i))?;
        let access = match flow {
            Flow::IndirectCall => access::CALL,
            Flow::IndirectJump | Flow::Push => access::JUMP,
            Flow::Pop => access::POP,
            _ if accessed.is_some_and(|n| writes(info.op_access(n))) => access::WRITE,
            _ => access::READ,
        };
        let is_data = matches!(access, access::READ | access::WRITE);
        Invariant::Operand.require(match memory {
            Memory::None | Memory::Guest => is_data,
            Memory::Frame | Memory::Table => operation != Operation::BitString,
        })?;

        let used = info.used_registers().iter();
        let written = used.filter(|used| used.register().is_gpr() && writes(used.access()));
        Ok(Self {
            length: i.len() as u8,
            head: (i.len() - constants.displacement_size() - constants.immediate_size()) as u8,
            displacement_size: constants.displacement_size() as u8,
            flow,
            memory,
            access,
            span: i.memory_size().size() as u8,
            is_aligned: accessed.is_some() && is_aligned(i),
            base: number(i.memory_base()),
            index: number(i.memory_index()),
            shift: i.memory_index_scale().ilog2() as u8,
            vectors,
            operation,
            operands: [0, 1].map(|n| operand(i, n, constants)),
            sizes: [0, 1].map(|n| size(i, n) as u8),
            written: written.fold(0, |all, used| all | 1 << number(used.register())),
        })
    }

    pub(super) fn immediate_size(&self) -> u8 {
        self.length - self.head - self.displacement_size
    }
}

fn flow(i: &Instruction) -> Flow {
    match i.code() {
        Code::Nop_rm32 if i.len() == 5 => Flow::Link,
        Code::Jmp_rel32_64 => Flow::Jump,
        Code::Call_rel32_64 => Flow::Call,
        Code::Jmp_rm64 => Flow::IndirectJump,
        Code::Call_rm64 => Flow::IndirectCall,
        Code::Push_rm64 => Flow::Push,
        Code::Pop_rm64 => Flow::Pop,
        Code::Retnq => Flow::Return,
        Code::Ud2 => Flow::Trap,
        _ if i.is_jcc_near() => Flow::Branch,
        _ => Flow::Next,
    }
}

/// Checks an instruction's prefixes. Segment and address-size prefixes are allowed on register-only
/// instructions, where they have no effect, because such instructions are copied verbatim from the
/// guest.
fn check_prefixes(bytes: &[u8], flow: Flow, accesses_memory: bool) -> Result<(), Invariant> {
    for byte in bytes {
        Invariant::Prefix.require(match byte {
            0x26 | 0x2e | 0x36 | 0x3e | 0x64 | 0x65 | 0x67 => {
                flow == Flow::Next && !accesses_memory
            }
            // AMD and Intel disagree on the length of a branch with an operand-size prefix.
            0x66 | 0xf0 | 0xf2 | 0xf3 => flow == Flow::Next,
            0x40..=0x4f => !flow.is_direct(),
            _ => break,
        })?;
    }
    Ok(())
}

fn classify_memory_operand(i: &Instruction) -> Result<Memory, Invariant> {
    use Register as R;
    Ok(match (i.memory_base(), i.memory_index()) {
        (R::RSP, R::None) => Memory::Frame,
        (R::RSP, R::R14 | R::R15) => Memory::Table,
        (R::R14, R::None) if i.memory_displ_size() == 0 => Memory::Guest,
        (base, R::R14) if (R::RAX..=R::R13).contains(&base) && i.memory_index_scale() == 1 => {
            Memory::Guest
        }
        _ => return Err(Invariant::Operand),
    })
}

fn operation(i: &Instruction) -> Operation {
    use {Mnemonic as M, Operation as O};
    let is_repeated = i.is_string_instruction() && i.has_rep_prefix();
    let has_registers = [0, 1].map(|n| i.op_kind(n) == OpKind::Register);
    match i.mnemonic() {
        M::Mov | M::Movzx => O::Move,
        M::Movsx | M::Movsxd => O::SignExtend,
        M::Lea if i.memory_base().is_gpr64() || i.memory_index().is_gpr64() => O::Lea,
        M::Add => O::Add,
        M::Sub => O::Sub,
        M::Inc => O::Increment,
        M::Dec => O::Decrement,
        M::And => O::And,
        M::Xor => O::Xor,
        M::Shl => O::Shl,
        M::Shr => O::Shr,
        M::Sar => O::Sar,
        M::Rorx => O::Rorx,
        M::Cmp => O::Compare,
        M::Test => O::Test,
        M::Div => O::Div,
        M::Idiv => O::Idiv,
        M::Xchg
            if is_high_byte(i.op1_register()) && i.op0_register() == i.op1_register() - 4_u32 =>
        {
            O::SwapBytes
        }
        M::Bt | M::Bts | M::Btr | M::Btc if has_registers == [false, true] => O::BitString,
        M::Stosb | M::Stosw | M::Stosd | M::Stosq if is_repeated => O::Stos,
        M::Movsb | M::Movsw | M::Movsd | M::Movsq if is_repeated => O::Movs,
        _ if i.is_jcc_near() => O::JumpIf(match i.condition_code() {
            ConditionCode::e => Relation::Equal,
            ConditionCode::ne => Relation::NotEqual,
            ConditionCode::b => Relation::Below,
            ConditionCode::ae => Relation::AboveEqual,
            ConditionCode::a => Relation::Above,
            ConditionCode::be => Relation::BelowEqual,
            ConditionCode::l => Relation::Less,
            ConditionCode::ge => Relation::GreaterEqual,
            _ => return O::Other,
        }),
        _ => O::Other,
    }
}

/// Returns whether a misaligned operand raises #GP. Intel SDM volume 1, 14.9.
fn is_aligned(i: &Instruction) -> bool {
    use Mnemonic as M;
    match i.mnemonic() {
        M::Vmovaps | M::Vmovapd | M::Vmovdqa => true,
        M::Vmovntps | M::Vmovntpd | M::Vmovntdq | M::Vmovntdqa => true,
        M::Movups | M::Movupd | M::Movdqu | M::Lddqu | M::Pcmpistri | M::Pcmpistrm => false,
        M::Pcmpestri | M::Pcmpestrm | M::Pcmpestri64 | M::Pcmpestrm64 => false,
        _ => i.encoding() == EncodingKind::Legacy && i.memory_size().size() == 16,
    }
}

fn operand(i: &Instruction, n: u32, constants: &ConstantOffsets) -> Operand {
    let register = i.op_register(n);
    match i.op_kind(n) {
        OpKind::Register if !register.is_gpr() || is_high_byte(register) => Operand::Other,
        OpKind::Register => Operand::Register(number(register)),
        OpKind::Memory => Operand::Memory,
        _ if constants.has_immediate() => Operand::Immediate,
        _ => Operand::Other,
    }
}

/// Returns the size of operand `n` in bytes. An immediate has the size of the first operand.
fn size(i: &Instruction, n: u32) -> usize {
    match i.op_kind(n) {
        OpKind::Register => i.op_register(n).size(),
        kind if kind == OpKind::Memory || n == 0 => i.memory_size().size(),
        _ => size(i, 0),
    }
}

fn number(register: Register) -> u8 {
    match register.is_gpr() {
        true => register.full_register().number() as u8,
        false => NO_REGISTER,
    }
}

fn is_high_byte(register: Register) -> bool {
    (Register::AH..=Register::BH).contains(&register)
}

fn writes(access: OpAccess) -> bool {
    !matches!(access, OpAccess::Read | OpAccess::CondRead | OpAccess::None)
}
