//! Exact decimal numbers.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::iter::Sum;
use std::ops::{Add, AddAssign, Mul, MulAssign, Neg, Sub, SubAssign};
use std::str::FromStr;

use crate::InvalidValue;
use crate::digits::{Digits, POWERS_OF_TEN};

const SCALE_BITS: u32 = 8;
const SCALE_MASK: i128 = (1 << SCALE_BITS) - 1;
const INVALID: InvalidValue = InvalidValue("Decimal");
const OVERFLOW: &str = "a Decimal has more than 35 digits: round its operands";

/// An exact number of up to 35 digits, for prices and other amounts.
///
/// Its *scale* says how many digits follow the point. `1.50` equals `1.5`, but prints differently.
/// A sum has the larger scale of its operands, and a product has the sum of their scales. Nothing
/// is rounded unless you ask for it, so the operators panic if a result does not fit, and
/// [`divide`](Self::divide) takes the scale of the quotient.
///
/// ```
/// # use rdd_types::Decimal;
/// let price: Decimal = "19.99".parse()?;
/// let total = price * Decimal::from(3) * Decimal::new(119, 2);
/// assert_eq!(total.to_string(), "71.3643");
/// assert_eq!(total.round(2).divide(4, 3).to_string(), "17.840");
/// # Ok::<(), rdd_types::InvalidValue>(())
/// ```
#[derive(Clone, Copy, Default)]
// With an alignment of 16, a pair of an `i64` and a decimal would take 32 bytes.
#[repr(C, packed(8))]
pub struct Decimal(
    /// The digits, shifted left over the scale. With equal scales, it adds and orders like them.
    i128,
);

impl Decimal {
    /// The number 0.
    pub const ZERO: Self = Self::new(0, 0);
    /// The number 1.
    pub const ONE: Self = Self::new(1, 0);
    /// The most digits that can follow the point.
    pub const SCALE_MAX: u8 = 38;

    /// Returns `digits` divided by ten to the power of `scale`.
    ///
    /// # Panics
    ///
    /// If `scale` exceeds [`Self::SCALE_MAX`].
    #[inline(always)]
    pub const fn new(digits: i64, scale: u8) -> Self {
        assert!(scale <= Self::SCALE_MAX, "a scale is at most 38");
        Self((digits as i128) << SCALE_BITS | scale as i128)
    }

    /// Like [`Self::new`], but returns `None` if the number does not fit.
    #[inline]
    pub fn from_digits(digits: i128, scale: u8) -> Option<Self> {
        Digits { digits, scale }.first_fitting(|number| {
            let fits = number.digits.unsigned_abs() < 1 << (127 - SCALE_BITS);
            let packed = number.digits << SCALE_BITS | i128::from(number.scale);
            (fits && number.scale <= Self::SCALE_MAX).then_some(Self(packed))
        })
    }

    /// Returns the number without its point, such as 1999 for 19.99.
    #[inline(always)]
    pub const fn digits(self) -> i128 {
        self.0 >> SCALE_BITS
    }

    /// Returns how many digits follow the point.
    #[inline(always)]
    pub const fn scale(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    #[inline(always)]
    fn parts(self) -> Digits {
        Digits {
            digits: self.digits(),
            scale: self.scale(),
        }
    }

    /// Returns the digits if they have at most 56 bits. No product of two such numbers overflows.
    #[inline(always)]
    fn small_digits(self) -> Option<i64> {
        Some(i64::try_from(self.0).ok()? >> SCALE_BITS)
    }

    /// Returns the number at a scale that is no smaller, if that takes only one multiplication.
    #[inline(always)]
    fn widened(self, scale: u8) -> Option<Self> {
        const FACTORS: [i64; 19] = {
            let mut factors = [1; 19];
            let mut exponent = 1;
            while exponent < factors.len() {
                factors[exponent] = factors[exponent - 1] * 10;
                exponent += 1;
            }
            factors
        };
        let factor = *FACTORS.get(usize::from(scale - self.scale()))?;
        let digits = i128::from(self.small_digits()?) * i128::from(factor);
        Some(Self(digits << SCALE_BITS | i128::from(scale)))
    }

    /// Returns both numbers at the same scale, if that is cheap.
    #[inline(always)]
    fn aligned(self, other: Self) -> Option<[Self; 2]> {
        Some(match self.scale().cmp(&other.scale()) {
            Ordering::Equal => [self, other],
            Ordering::Less => [self.widened(other.scale())?, other],
            Ordering::Greater => [self, other.widened(self.scale())?],
        })
    }

    /// Returns the same value without final zeros after the point.
    #[must_use]
    pub fn normalize(self) -> Self {
        let has_final_zero = |number: Digits| match i64::try_from(number.digits) {
            Ok(digits) => digits % 10 == 0,
            Err(_) => number.digits % 10 == 0,
        };
        let mut number = self.parts();
        while number.scale > 0 && has_final_zero(number) {
            number.digits /= 10;
            number.scale -= 1;
        }
        Self(number.digits << SCALE_BITS | i128::from(number.scale))
    }

    /// Returns the sum, or `None` if it does not fit.
    #[inline(always)]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        #[cold]
        fn add_wide(first: Decimal, second: Decimal) -> Option<Decimal> {
            let [first, second] = [first, second].map(|number| number.normalize().parts());
            let scale = first.scale.max(second.scale);
            let sum = first
                .at_scale(scale)?
                .checked_add(second.at_scale(scale)?)?;
            Decimal::from_digits(sum, scale)
        }
        // The least digits are left out, so that every number has a negation.
        match self
            .aligned(other)
            .and_then(|[a, b]| a.0.checked_add(b.0 & !SCALE_MASK))
        {
            Some(sum) if sum > i128::MIN | SCALE_MASK => Some(Self(sum)),
            _ => add_wide(self, other),
        }
    }

    /// Returns the difference, or `None` if it does not fit.
    #[inline(always)]
    pub fn checked_sub(self, other: Self) -> Option<Self> {
        self.checked_add(-other)
    }

    /// Returns the product, or `None` if it does not fit.
    #[inline(always)]
    pub fn checked_mul(self, other: Self) -> Option<Self> {
        #[cold]
        fn multiply_wide(first: Decimal, second: Decimal) -> Option<Decimal> {
            let product = |a: Decimal, b: Decimal| {
                Decimal::from_digits(a.digits().checked_mul(b.digits())?, a.scale() + b.scale())
            };
            product(first, second).or_else(|| product(first.normalize(), second.normalize()))
        }
        let scale = self.scale() + other.scale();
        match self.small_digits().zip(other.small_digits()) {
            Some((a, b)) if scale <= Self::SCALE_MAX => {
                let digits = i128::from(a) * i128::from(b);
                Some(Self(digits << SCALE_BITS | i128::from(scale)))
            }
            _ => multiply_wide(self, other),
        }
    }

    /// Like [`Self::divide`], but returns `None` instead of panicking.
    pub fn checked_divide(self, divisor: impl Into<Self>, scale: u8) -> Option<Self> {
        let divisor: Self = divisor.into();
        let shift = i32::from(scale) + i32::from(divisor.scale()) - i32::from(self.scale());
        let dividend = self.digits().unsigned_abs();
        let mut denominator = divisor.digits().unsigned_abs();
        if shift < 0 {
            let factor = POWERS_OF_TEN[shift.unsigned_abs() as usize].unsigned_abs();
            // A denominator that saturates is over twice the dividend, so the quotient is still 0.
            denominator = denominator.saturating_mul(factor);
        }
        // Long division, whose remainder stays far below 128 bits.
        let mut quotient = dividend.checked_div(denominator)?;
        let mut remainder = dividend % denominator;
        for _ in 0..shift {
            quotient = quotient
                .checked_mul(10)?
                .checked_add(remainder * 10 / denominator)?;
            remainder = remainder * 10 % denominator;
        }
        let rounds_up = remainder >= denominator - remainder;
        let magnitude = i128::try_from(quotient)
            .ok()?
            .checked_add(rounds_up.into())?;
        let sign = self.digits().signum() * divisor.digits().signum();
        Self::from_digits(sign * magnitude, scale)
    }

    /// Returns the quotient with `scale` digits after the point. Halves round away from zero.
    ///
    /// # Panics
    ///
    /// If `divisor` is 0, or the quotient does not fit.
    #[must_use]
    #[track_caller]
    pub fn divide(self, divisor: impl Into<Self>, scale: u8) -> Self {
        let quotient = self.checked_divide(divisor, scale);
        quotient.expect("a Decimal is divided by 0, or the quotient has more than 35 digits")
    }

    /// Returns the number with `scale` digits after the point. Halves round away from zero.
    ///
    /// # Panics
    ///
    /// If the number does not fit at that scale.
    #[must_use]
    #[track_caller]
    pub fn round(self, scale: u8) -> Self {
        self.checked_divide(Self::ONE, scale).expect(OVERFLOW)
    }

    /// Returns the number without its sign.
    #[must_use]
    pub fn abs(self) -> Self {
        if self.digits() < 0 { -self } else { self }
    }

    /// Returns the nearest float.
    #[inline]
    pub fn to_f64(self) -> f64 {
        self.parts().to_f64()
    }
}

impl Neg for Decimal {
    type Output = Self;

    #[inline(always)]
    fn neg(self) -> Self {
        Self(-(self.0 & !SCALE_MASK) | (self.0 & SCALE_MASK))
    }
}

macro_rules! operators {
    ($($trait:ident $method:ident $assign_trait:ident $assign:ident $checked:ident,)*) => {$(
        impl $trait for Decimal {
            type Output = Self;

            #[inline(always)]
            #[track_caller]
            fn $method(self, other: Self) -> Self {
                self.$checked(other).expect(OVERFLOW)
            }
        }

        impl $assign_trait for Decimal {
            #[inline(always)]
            #[track_caller]
            fn $assign(&mut self, other: Self) {
                *self = self.$method(other);
            }
        }
    )*};
}

operators! {
    Add add AddAssign add_assign checked_add,
    Sub sub SubAssign sub_assign checked_sub,
    Mul mul MulAssign mul_assign checked_mul,
}

impl Sum for Decimal {
    fn sum<I: Iterator<Item = Self>>(numbers: I) -> Self {
        numbers.fold(Self::ZERO, Add::add)
    }
}

impl<'a> Sum<&'a Self> for Decimal {
    fn sum<I: Iterator<Item = &'a Self>>(numbers: I) -> Self {
        numbers.copied().sum()
    }
}

impl num_traits::Zero for Decimal {
    fn zero() -> Self {
        Self::ZERO
    }

    fn is_zero(&self) -> bool {
        self.digits() == 0
    }
}

impl num_traits::CheckedAdd for Decimal {
    #[inline]
    fn checked_add(&self, other: &Self) -> Option<Self> {
        Self::checked_add(*self, *other)
    }
}

impl Ord for Decimal {
    #[inline(always)]
    fn cmp(&self, other: &Self) -> Ordering {
        match self.aligned(*other) {
            Some([Self(own), Self(other)]) => own.cmp(&other),
            None => self.parts().compare(other.parts()),
        }
    }
}

impl PartialOrd for Decimal {
    #[inline(always)]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Decimal {
    #[inline(always)]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Decimal {}

impl Hash for Decimal {
    fn hash<H: Hasher>(&self, to: &mut H) {
        to.write_i128(self.normalize().0);
    }
}

macro_rules! from_integers {
    ($($type:ty),*) => {$(
        impl From<$type> for Decimal {
            #[inline(always)]
            fn from(integer: $type) -> Self {
                Self(i128::from(integer) << SCALE_BITS)
            }
        }
    )*};
}

from_integers!(i8, i16, i32, i64, u8, u16, u32, u64);

impl FromStr for Decimal {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let number = Digits::parse(text).ok_or(INVALID)?;
        Self::from_digits(number.digits, number.scale).ok_or(INVALID)
    }
}

/// Returns the shortest number that rounds to the float.
impl TryFrom<f64> for Decimal {
    type Error = InvalidValue;

    fn try_from(float: f64) -> Result<Self, InvalidValue> {
        float.to_string().parse()
    }
}

/// A precision, as in `{:.2}`, rounds the number.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = f.precision().and_then(|digits| u8::try_from(digits).ok());
        let rounded = scale.and_then(|scale| self.checked_divide(Self::ONE, scale));
        let shown = rounded.unwrap_or(*self);
        let mut text = Vec::new();
        shown.abs().parts().write(&mut text);
        f.pad_integral(shown.digits() >= 0, "", &String::from_utf8_lossy(&text))
    }
}

impl fmt::Debug for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(feature = "rust_decimal")]
impl From<rust_decimal::Decimal> for Decimal {
    fn from(number: rust_decimal::Decimal) -> Self {
        Self(number.mantissa() << SCALE_BITS | i128::from(number.scale()))
    }
}

#[cfg(feature = "rust_decimal")]
impl TryFrom<Decimal> for rust_decimal::Decimal {
    type Error = InvalidValue;

    fn try_from(number: Decimal) -> Result<Self, InvalidValue> {
        let make = |it: Digits| Self::try_from_i128_with_scale(it.digits, it.scale.into()).ok();
        number.parts().first_fitting(make).ok_or(INVALID)
    }
}
