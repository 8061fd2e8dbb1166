//! The input of the code generator: a block of guest code as plain data, with no reference to a
//! `Cpu`.

use crate::host::NativeOp;
use iced_x86::Instruction;

use super::forms::is_remapped;
use super::hooks::CodeHooks;
use super::register_swap::RegisterSwaps;

/// The guest instructions of one block.
#[derive(Debug)]
pub(crate) struct GuestCode<'a> {
    /// Linear address of the first instruction; `rip` is its offset in the code segment.
    pub(crate) linear: u64,
    pub(crate) rip: u64,
    /// The instructions decoded from `bytes`, with registers renamed according to `swaps`.
    pub(crate) instructions: Vec<Instruction>,
    pub(crate) swaps: RegisterSwaps,
    pub(crate) bytes: &'a [u8],
    /// Additional information about each element of `instructions`.
    pub(crate) details: Vec<InstructionDetail<'a>>,
    /// Whether execution may continue after the last instruction.
    pub(crate) falls_through: bool,
    pub(crate) hooks: CodeHooks,
    /// Stores get no pins, so that they can use write windows.
    pub(crate) stores_beside_code: bool,
    /// Set if coverage mode is enabled only so that hooks see each block once. The edge counters
    /// are then unused and need no updates.
    pub(crate) omits_edge_counter: bool,
}

impl GuestCode<'_> {
    pub(super) fn bytes_of(&self, op: usize) -> &[u8] {
        &self.bytes[self.details[op].start..][..self.instructions[op].len()]
    }

    /// Returns whether instruction `op` has a register operand that is not in the host register of
    /// the same name.
    pub(super) fn has_remapped_operand(&self, op: usize) -> bool {
        let i = &self.instructions[op];
        self.swaps.has_renamed_register(op, i) || (0..i.op_count()).any(|n| is_remapped(i, n))
    }

    /// Returns the instructions to emit. A unit with [`RegisterSwaps`] ends after its loop.
    pub(super) fn translated(&self) -> &[Instruction] {
        match self.swaps.length {
            0 => &self.instructions,
            length => &self.instructions[..length],
        }
    }
}

/// The interpreter's information about an instruction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstructionDetail<'a> {
    /// Offset of the instruction in the block's bytes.
    pub(crate) start: usize,
    /// The instruction is a jump whose expected target comes next in the block.
    pub(crate) is_followed_jump: bool,
    /// Mask for the instruction's address size.
    pub(crate) address_mask: u64,
    /// Operand size in bytes.
    pub(crate) size: u8,
    /// The instruction has a REP or REPNE prefix.
    pub(crate) is_repeated: bool,
    /// The instruction is XCHG with R8, though it is decoded as PAUSE.
    pub(crate) is_exchange: bool,
    /// Set for x87, MMX, SSE and VEX-encoded instructions.
    pub(crate) native: Option<&'a NativeOp>,
    /// For an x87 instruction, its value in the x87 opcode register (FOP).
    pub(crate) x87_opcode: u16,
    /// The instruction traps so often that the interpreter executes it.
    pub(crate) is_trapping: bool,
    /// The instruction is a branch that may often be taken.
    pub(crate) is_taken: bool,
}
