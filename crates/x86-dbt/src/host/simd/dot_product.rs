//! The flags of DPPS and DPPD: they multiply, then add in pairs, and stop at the first of these
//! steps that has an unmasked exception.

use core::arch::asm;

use super::exact::is_exact_fma;
use super::unmasked::{Operands, correct_precision_flag};
use super::{FLUSH_TO_ZERO, MASKS, UNDERFLOW};
use crate::host::MXCSR_FLAGS;

/// Returns the exception flags of a dot product, accumulated up to and including the first step
/// that raises an `unmasked` exception.
pub(super) fn flags(operands: &Operands, immediate: u8, unmasked: u32) -> u32 {
    let (group, steps) = if operands.is_double { (2, 2) } else { (4, 3) };
    let factors = |lane| match immediate >> (4 + lane % group) & 1 {
        0 => [0; 2],
        _ => [
            operands.operand_lane_bits(1, lane),
            operands.operand_lane_bits(0, lane),
        ],
    };
    let mut values: Vec<_> = (0..operands.lanes).flat_map(factors).collect();
    let flush = if unmasked & UNDERFLOW == 0 {
        0
    } else {
        FLUSH_TO_ZERO
    };
    let mut earlier = 0;
    for step in 0..steps {
        let mut flags = 0;
        let compute = |pair: &[u64]| {
            let (result, raised) = run_scalar_op(
                step == 0,
                operands.is_double,
                (pair[0], pair[1]),
                operands.mxcsr | flush,
            );
            let [a, b] = [pair[0], pair[1]].map(|bits| operands.value(bits));
            let fma = if step == 0 { [a, b, 0.0] } else { [a, 1.0, b] };
            flags |= correct_precision_flag(raised, unmasked, || {
                is_exact_fma(fma, operands.precision())
            });
            result
        };
        values = values.chunks(2).map(compute).collect();
        earlier |= super::reported_exception_flags(flags, unmasked);
        if flags & unmasked != 0 {
            break;
        }
    }
    earlier
}

/// Performs one scalar multiplication or addition with all exceptions masked. Returns the result
/// and the exception flags.
#[expect(unsafe_code, reason = "assembly under the guest's MXCSR")]
fn run_scalar_op(
    multiplies: bool,
    is_double: bool,
    (mut a, b): (u64, u64),
    mxcsr: u32,
) -> (u64, u32) {
    let mut guest_and_host = [mxcsr & !MXCSR_FLAGS | MASKS, 0];
    macro_rules! run {
        ($instruction:literal) => {
            // SAFETY: `FxState` keeps MXCSR's reserved bits clear, all exceptions are masked, and
            // the host's MXCSR is restored. Only the two words are accessed.
            unsafe {
                asm!(
                    "stmxcsr [{words} + 4]",
                    "ldmxcsr [{words}]",
                    concat!($instruction, " {a}, {b}"),
                    "stmxcsr [{words}]",
                    "ldmxcsr [{words} + 4]",
                    words = in(reg) guest_and_host.as_mut_ptr(),
                    a = inout(xmm_reg) a,
                    b = in(xmm_reg) b,
                    options(nostack),
                )
            }
        };
    }
    match (multiplies, is_double) {
        (true, false) => run!("mulss"),
        (true, true) => run!("mulsd"),
        (false, false) => run!("addss"),
        (false, true) => run!("addsd"),
    }
    (a, guest_and_host[0] & MXCSR_FLAGS)
}
