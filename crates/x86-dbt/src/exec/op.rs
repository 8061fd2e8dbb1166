//! A decoded instruction.

use std::rc::Rc;

use crate::host::NativeOp;
use iced_x86::{FlowControl, Instruction};

use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::platform::Platform;

/// Executes one instruction.
pub(crate) type Handler = fn(&mut Cpu, &mut dyn Platform, &Op) -> Result;

/// [`Op::repeat`]: REP or REPE.
pub(crate) const REP: u8 = 1;
/// [`Op::repeat`]: REPNE.
pub(crate) const REPNE: u8 = 2;

/// A decoded instruction with its handler and operands.
#[derive(Clone)]
pub(crate) struct Op {
    pub(crate) handler: Handler,
    /// The displacement of the memory operand.
    pub(crate) displacement: u64,
    /// The sign-extended immediate. For a branch, this is the target relative to the next
    /// instruction.
    pub(crate) immediate: u64,
    /// The host operation that [`simd::native`](super::ops::simd::native) executes for this
    /// instruction.
    pub(crate) native: Option<Rc<NativeOp>>,
    /// Byte offset of the instruction from the start of its block.
    pub(crate) start: u16,
    /// 64 minus the address size in bits.
    pub(crate) address_mask_shift: u8,
    /// Instruction length in bytes.
    pub(crate) len: u8,
    /// Operand size in bytes, for handlers that need it.
    pub(crate) size: u8,
    /// `r0` to `r2` are the register numbers of the first three operands. AH to BH have the
    /// [`HIGH_BYTE`](super::ops::operand::HIGH_BYTE) bit set. Conditional instructions keep their
    /// condition code in `r2`.
    pub(crate) r0: u8,
    pub(crate) r1: u8,
    pub(crate) r2: u8,
    pub(crate) base: u8,
    pub(crate) index: u8,
    /// The base-2 logarithm of the index register's scale factor.
    pub(crate) scale: u8,
    pub(crate) segment: u8,
    pub(crate) repeat: u8,
    pub(crate) has_memory: bool,
}

impl Op {
    /// Returns the mask for the instruction's address size.
    #[inline(always)]
    pub(crate) fn address_mask(&self) -> u64 {
        u64::MAX >> (self.address_mask_shift & 63)
    }
}

/// Returns whether execution can fall through to the instruction after `i`.
pub(crate) fn falls_through(i: &Instruction) -> bool {
    matches!(
        i.flow_control(),
        FlowControl::Next | FlowControl::ConditionalBranch
    )
}
