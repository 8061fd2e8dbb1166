//! Numbers as digits with a scale, which is how many of the digits follow the point.

/// The powers of ten that fit 128 bits.
pub const POWERS_OF_TEN: [i128; 39] = {
    let mut powers = [1; 39];
    let mut exponent = 1;
    while exponent < powers.len() {
        powers[exponent] = powers[exponent - 1] * 10;
        exponent += 1;
    }
    powers
};

/// A number that is `digits` divided by ten to the power of `scale`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the type explains its fields")]
pub struct Digits {
    pub digits: i128,
    pub scale: u8,
}

impl Digits {
    /// Parses a number such as `-12.50` or `1e3`, unless it needs more than 128 bits.
    #[inline]
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_short(text.as_bytes()).or_else(|| Self::parse_any(text))
    }

    /// Parses up to 18 digits without an exponent.
    #[inline(always)]
    fn parse_short(text: &[u8]) -> Option<Self> {
        let unsigned = text.strip_prefix(b"-").unwrap_or(text);
        if unsigned.len() > 18 || !unsigned.last()?.is_ascii_digit() {
            return None;
        }
        let mut magnitude = 0i64;
        let mut scale = 0;
        for (index, byte) in unsigned.iter().enumerate() {
            match byte {
                b'0'..=b'9' => magnitude = magnitude * 10 + i64::from(byte - b'0'),
                b'.' if scale == 0 => scale = unsigned.len() - index - 1,
                _ => return None,
            }
        }
        let is_negative = unsigned.len() < text.len();
        Some(Self {
            digits: if is_negative { -magnitude } else { magnitude }.into(),
            scale: scale.try_into().ok()?,
        })
    }

    #[cold]
    fn parse_any(text: &str) -> Option<Self> {
        let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent: i32 = exponent.parse().ok()?;
        let unsigned = number.strip_prefix(['-', '+']).unwrap_or(number);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let all = [whole, fraction].concat();
        if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let mut scale = i64::try_from(fraction.len()).ok()? - i64::from(exponent);
        // Final zeros are dropped only if the number would not fit otherwise.
        let mut significant = all.trim_start_matches('0');
        while (significant.len() > 38 || scale > 38) && scale > 0 && significant.ends_with('0') {
            significant = &significant[..significant.len() - 1];
            scale -= 1;
        }
        let sign = if number.starts_with('-') { "-0" } else { "0" };
        let digits: i128 = [sign, significant].concat().parse().ok()?;
        if digits == 0 {
            let scale = scale.clamp(0, 38).try_into().ok()?;
            return Some(Self { digits, scale });
        }
        let factor = POWERS_OF_TEN.get(usize::try_from(-scale).unwrap_or(0))?;
        Some(Self {
            digits: digits.checked_mul(*factor)?,
            scale: scale.max(0).try_into().ok()?,
        })
    }

    /// Returns the digits at another scale, unless that changes the value or overflows.
    #[inline]
    pub fn at_scale(self, scale: u8) -> Option<i128> {
        if scale == self.scale || self.digits == 0 {
            return Some(self.digits);
        }
        let factor = *POWERS_OF_TEN.get(usize::from(scale.abs_diff(self.scale)))?;
        if scale > self.scale {
            return self.digits.checked_mul(factor);
        }
        (self.digits % factor == 0).then(|| self.digits / factor)
    }

    /// Returns the first of this number and its forms with fewer final zeros that `make` accepts.
    #[inline]
    pub fn first_fitting<T>(mut self, make: impl Fn(Self) -> Option<T>) -> Option<T> {
        loop {
            if let Some(fitting) = make(self) {
                return Some(fitting);
            }
            self.scale = self
                .scale
                .checked_sub(1)
                .filter(|_| self.digits % 10 == 0)?;
            self.digits /= 10;
        }
    }

    /// Orders two numbers by their values.
    pub fn compare(self, other: Self) -> std::cmp::Ordering {
        let scale = self.scale.max(other.scale);
        // A number that overflows at the common scale has the greater magnitude.
        match (self.at_scale(scale), other.at_scale(scale)) {
            (Some(own), Some(other)) => own.cmp(&other),
            (None, _) => self.digits.cmp(&0),
            (_, None) => 0.cmp(&other.digits),
        }
    }

    /// Returns the nearest float.
    #[inline]
    pub fn to_f64(self) -> f64 {
        // If both operands are exact, the quotient is rounded only once.
        if let Ok(digits) = i64::try_from(self.digits)
            && digits.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS
            && let Some(divisor) = 10i64.checked_pow(self.scale.into())
        {
            return digits as f64 / divisor as f64;
        }
        let text = format!("{}e-{}", self.digits, self.scale);
        text.parse().expect("a number")
    }

    /// Appends the number in ASCII, without an exponent.
    pub fn write(self, out: &mut Vec<u8>) {
        if self.digits < 0 {
            out.push(b'-');
        }
        let mut wide_buffer = core::fmt::NumBuffer::new();
        let mut narrow_buffer = core::fmt::NumBuffer::new();
        let magnitude = self.digits.unsigned_abs();
        let digits = match u64::try_from(magnitude) {
            Ok(narrow) => narrow.format_into(&mut narrow_buffer),
            Err(_) => magnitude.format_into(&mut wide_buffer),
        };
        let scale = usize::from(self.scale);
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(scale));
        out.extend_from_slice(if whole.is_empty() { "0" } else { whole }.as_bytes());
        if scale > 0 {
            out.push(b'.');
            out.resize(out.len() + scale - fraction.len(), b'0');
            out.extend_from_slice(fraction.as_bytes());
        }
    }
}
