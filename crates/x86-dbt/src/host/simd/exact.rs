//! Determines whether a floating-point result would be exact if the exponent range were unbounded.

/// The value `significand * 2^exponent`; the significand is odd or zero.
#[derive(Clone, Copy)]
struct Dyadic {
    significand: i128,
    exponent: i64,
}

impl Dyadic {
    fn from_f64(value: f64) -> Self {
        let bits = value.to_bits().cast_signed();
        let biased = bits >> 52 & 0x7ff;
        let magnitude = bits & ((1 << 52) - 1) | i64::from(biased != 0) << 52;
        let zeros = magnitude.trailing_zeros() % 64;
        Self {
            significand: i128::from((magnitude >> zeros) * bits.signum()),
            exponent: biased.max(1) - 1075 + i64::from(zeros),
        }
    }
}

/// The distance from the lowest to the highest set bit, inclusive.
fn width(significand: i128) -> u32 {
    let magnitude = significand.unsigned_abs();
    128_u32.saturating_sub(magnitude.leading_zeros() + magnitude.trailing_zeros())
}

/// Whether `a * b + c` has at most `precision` significant bits. Infinities and NaNs are exact.
pub(super) fn is_exact_fma(operands: [f64; 3], precision: u32) -> bool {
    if !operands.iter().all(|value| value.is_finite()) {
        return true;
    }
    let [a, b, c] = operands.map(Dyadic::from_f64);
    let product = Dyadic {
        significand: a.significand * b.significand,
        exponent: a.exponent + b.exponent,
    };
    let (low, high) = if product.exponent < c.exponent {
        (product, c)
    } else {
        (c, product)
    };
    let has_zero = low.significand == 0 || high.significand == 0;
    let shift = if has_zero {
        0
    } else {
        high.exponent - low.exponent
    };
    // A sum wider than 120 bits is inexact, because `low` is odd and has at most 106 bits, too few
    // to cancel the larger term.
    i64::from(width(high.significand)) + shift <= 120
        && width((high.significand << shift) + low.significand) <= precision
}

/// Whether `a / b` is exact. If so, it has no more significant bits than `a`.
pub(super) fn is_exact_quotient(a: f64, b: f64) -> bool {
    !a.is_finite()
        || !b.is_finite()
        || b == 0.0
        || Dyadic::from_f64(a).significand % Dyadic::from_f64(b).significand == 0
}
