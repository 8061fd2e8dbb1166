//! Computes the flags of an unmasked SIMD exception in the cases where running the instruction
//! masked gives different flags.
//!
//! A masked overflow is always inexact, and a masked underflow rounds to a denormal. An unmasked
//! overflow or underflow is inexact only if the result would also be inexact with an unbounded
//! exponent (SDM volume 1, 4.9.1.6).

use iced_x86::{MandatoryPrefix as Prefix, Mnemonic, OpCodeTableKind as Table};

use super::exact::{is_exact_fma, is_exact_quotient};
use super::{DENORMALS_ARE_ZERO, MASK_SHIFT, OVERFLOW, PRECISION, UNDERFLOW, dot_product};
use crate::host::call::Call;
use crate::host::{FxState, MXCSR_FLAGS, NativeIo, NativeMemory, NativeOp};

/// The vector operands of an instruction, in the order in which it names them.
pub(super) struct Operands {
    vectors: Vec<Vec<u8>>,
    pub(super) is_double: bool,
    pub(super) lanes: usize,
    pub(super) mxcsr: u32,
}

impl Operands {
    fn read(op: &NativeOp, call: Call, state: &FxState, io: &NativeIo) -> Self {
        let info = op.code.0.op_code();
        let (is_double, is_scalar) = match (info.table(), info.mandatory_prefix(), info.op_code()) {
            (Table::T0F38, _, opcode) => (info.w() == 1, opcode & 9 == 9),
            (Table::T0F3A, _, opcode) => (opcode == 0x41, false),
            (_, Prefix::PF2, 0x7c | 0x7d | 0xd0) => (false, false),
            (_, prefix, _) => (
                matches!(prefix, Prefix::P66 | Prefix::PF2),
                matches!(prefix, Prefix::PF2 | Prefix::PF3),
            ),
        };
        let registers = match call {
            Call::Xmm(_, (first, second)) => [first, second, 0, 0],
            Call::Vex(_, registers) => registers,
        };
        let has_immediate = info.table() == Table::T0F3A;
        let count = info.op_count() as usize
            - usize::from(has_immediate)
            - usize::from(op.memory != NativeMemory::None);
        let ymm = |n| {
            [state.xmm(n), state.ymm_upper(n)]
                .map(u128::to_le_bytes)
                .concat()
        };
        let mut vectors: Vec<_> = registers
            .into_iter()
            .take(count)
            .map(usize::from)
            .map(ymm)
            .collect();
        if let NativeMemory::Read(_) = op.memory {
            vectors.push(io.memory[..32].to_vec());
        }
        let lanes = if is_scalar {
            1
        } else {
            4 << info.l() >> u32::from(is_double)
        };
        Self {
            vectors,
            is_double,
            lanes,
            mxcsr: state.mxcsr(),
        }
    }

    /// Returns the bits of element `lane` of an operand. `from_last` selects the operand, counting
    /// backwards from the last one.
    pub(super) fn operand_lane_bits(&self, from_last: usize, lane: usize) -> u64 {
        let size = if self.is_double { 8 } else { 4 };
        let mut bytes = [0; 8];
        bytes[..size].copy_from_slice(
            &self.vectors[self.vectors.len() - 1 - from_last][lane * size..][..size],
        );
        u64::from_le_bytes(bytes)
    }

    #[expect(clippy::cast_possible_truncation, reason = "a single has 32 bits")]
    pub(super) fn value(&self, bits: u64) -> f64 {
        let (single, double) = (f32::from_bits(bits as u32), f64::from_bits(bits));
        let (value, is_denormal) = match self.is_double {
            true => (double, double.is_subnormal()),
            false => (single.into(), single.is_subnormal()),
        };
        if is_denormal && self.mxcsr & DENORMALS_ARE_ZERO != 0 {
            0.0
        } else {
            value
        }
    }

    pub(super) fn precision(&self) -> u32 {
        if self.is_double { 53 } else { 24 }
    }

    /// Whether the result in `lane` is exact, for the instructions that can overflow or underflow.
    fn is_exact(&self, table: Table, opcode: u32, lane: usize) -> bool {
        let element = |from_last, lane| self.value(self.operand_lane_bits(from_last, lane));
        let source = |from_last| element(from_last, lane);
        let sign = |is_negative| if is_negative { -1.0 } else { 1.0 };
        let is_even = lane.is_multiple_of(2);
        let fma = match (table, opcode) {
            // FMA. The opcode's high nibble selects the operand order, and its low nibble the
            // signs.
            (Table::T0F38, _) => {
                let order = match opcode >> 4 {
                    0x9 => [2, 0, 1],
                    0xa => [1, 2, 0],
                    _ => [1, 0, 2],
                };
                let [a, b, c] = order.map(source);
                let subtracts = match opcode & 15 {
                    6 => is_even,
                    7 => !is_even,
                    low => (0xa..=0xd).contains(&low),
                };
                [a, b, c * sign(subtracts)]
            }
            // Conversions to a narrower format: first VCVTPS2PH, then CVTPD2PS and CVTSD2SS.
            (Table::T0F3A, _) => return is_exact_fma([source(0), 1.0, 0.0], HALF_PRECISION),
            (_, 0x5a) => return is_exact_fma([source(0), 1.0, 0.0], 24),
            // The next four arms are for ADD and SUB, for ADDSUB, for MUL, and for DIV.
            (_, 0x58 | 0x5c) => [source(0), sign(opcode == 0x5c), source(1)],
            (_, 0xd0) => [source(0), sign(is_even), source(1)],
            (_, 0x59) => [source(0), source(1), 0.0],
            (_, 0x5e) => return is_exact_quotient(source(1), source(0)),
            // HADD and HSUB. Over all lanes, each pair of elements is checked once. It does not
            // matter which lane checks which pair.
            (_, 0x7c | 0x7d) => [
                element(lane & 1, lane | 1),
                sign(opcode == 0x7d),
                element(lane & 1, lane & !1),
            ],
            _ => return true,
        };
        is_exact_fma(fma, self.precision())
    }
}

const HALF_PRECISION: u32 = 11;
const HALF_MIN_NORMAL: f64 = 1.0 / 16384.0;

/// Adjusts the exception `flags` of a masked run to the exception masks in `state`, which is the
/// state before the instruction.
pub(super) fn correct_flags(
    op: &NativeOp,
    call: Call,
    state: &FxState,
    io: &NativeIo,
    mut flags: u32,
) -> u32 {
    let unmasked = !(state.mxcsr() >> MASK_SHIFT) & MXCSR_FLAGS;
    // Check VCVTPS2PH for exact tiny results explicitly. Flush-to-zero reveals them for all other
    // instructions, but VCVTPS2PH ignores it.
    let hides_underflow = unmasked & UNDERFLOW != 0 && op.code.0.mnemonic() == Mnemonic::Vcvtps2ph;
    if flags & unmasked == 0 && !hides_underflow {
        return flags;
    }
    let operands = Operands::read(op, call, state, io);
    let info = op.code.0.op_code();
    if info.table() == Table::T0F3A && matches!(info.op_code(), 0x40 | 0x41) {
        return dot_product::flags(&operands, op.code.1, unmasked);
    }
    let is_exact = |lane| operands.is_exact(info.table(), info.op_code(), lane);
    let is_tiny = |lane| {
        let magnitude = operands.value(operands.operand_lane_bits(0, lane)).abs();
        magnitude > 0.0 && magnitude < HALF_MIN_NORMAL
    };
    if hides_underflow && (0..operands.lanes).any(|lane| is_tiny(lane) && is_exact(lane)) {
        flags |= UNDERFLOW;
    }
    super::reported_exception_flags(
        correct_precision_flag(flags, unmasked, || (0..operands.lanes).all(is_exact)),
        unmasked,
    )
}

/// Returns `flags` with the precision flag corrected for an unmasked overflow or underflow. Without
/// such an exception, `flags` is returned unchanged.
pub(super) fn correct_precision_flag(
    flags: u32,
    unmasked: u32,
    is_exact: impl FnOnce() -> bool,
) -> u32 {
    let range = flags & (OVERFLOW | UNDERFLOW);
    if range & unmasked == 0 {
        flags
    } else if range & !unmasked == 0 && is_exact() {
        flags & !PRECISION
    } else {
        flags | PRECISION
    }
}
