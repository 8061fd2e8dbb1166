//! Reads the spellings of dates and times that have only one meaning.

use super::{Civil, DAY_SECONDS};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
/// 1970-01-01 was a Thursday.
const WEEKDAYS: [&str; 7] = [
    "thursday",
    "friday",
    "saturday",
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
];

/// All that a text says about a date or a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spelled {
    /// The days since 1970.
    pub days: Option<i32>,
    /// The seconds since midnight.
    pub seconds: Option<u32>,
    /// The nanoseconds after that second.
    pub nanos: u32,
    /// The seconds east of UTC.
    pub offset: Option<i32>,
}

impl Spelled {
    /// Parses a date, a time, or both with an optional offset.
    ///
    /// A date has its year first, as in `2017-03-01`, `2017/3/1` and `20170301`, or names its
    /// month, as in `1 Mar 2017` and `Wed, March 1, 2017`. `01/03/2017` and years of two digits are
    /// refused, because they have several meanings.
    #[inline]
    pub fn parse(text: &str) -> Option<Self> {
        let mut rest = Rest(text.as_bytes().trim_ascii());
        let mut spelled = Self::default();
        if !matches!(rest.0, [_, b':', ..] | [_, _, b':', ..]) {
            spelled.days = Some(rest.iso_date().or_else(|| rest.other_date())?);
            if rest.0.is_empty() {
                return Some(spelled);
            }
            rest.skip(b",");
            rest.skip(b"Tt :_").then_some(())?;
        }
        rest.time(&mut spelled)?;
        if !rest.0.is_empty() {
            spelled.offset = Some(rest.offset()?);
        }
        rest.0.is_empty().then_some(spelled)
    }

    /// Returns the seconds since 1970. With an offset, they are counted in UTC.
    #[inline]
    pub fn timestamp(self) -> Option<i64> {
        let local = i64::from(self.days?) * DAY_SECONDS + i64::from(self.seconds.unwrap_or(0));
        Some(local - i64::from(self.offset.unwrap_or(0)))
    }
}

/// The text that is not parsed yet.
struct Rest<'a>(&'a [u8]);

impl Rest<'_> {
    /// Skips one of `bytes`, and returns whether there was one.
    #[inline(always)]
    fn skip(&mut self, bytes: &[u8]) -> bool {
        let is_there = self
            .0
            .first()
            .is_some_and(|byte| bytes.iter().any(|it| it == byte));
        self.0 = &self.0[usize::from(is_there)..];
        is_there
    }

    /// Takes as many digits as there are, from `least` to `most`.
    #[inline(always)]
    fn number(&mut self, least: usize, most: usize) -> Option<u32> {
        let mut number = 0;
        let mut length = 0;
        while length < most
            && let Some(digit @ b'0'..=b'9') = self.0.get(length)
        {
            number = number * 10 + u32::from(digit - b'0');
            length += 1;
        }
        self.0 = &self.0[length..];
        (length >= least).then_some(number)
    }

    fn digit_count(&self) -> usize {
        self.0.iter().take_while(|it| it.is_ascii_digit()).count()
    }

    /// Takes one of `names` or its first three or more letters, and returns its index.
    fn name(&mut self, names: &[&str]) -> Option<usize> {
        let length = self
            .0
            .iter()
            .take_while(|it| it.is_ascii_alphabetic())
            .count();
        let (word, rest) = self.0.split_at(length);
        let is_meant = |name: &&str| {
            let start = name.as_bytes().get(..length);
            length >= 3 && start.is_some_and(|start| start.eq_ignore_ascii_case(word))
        };
        let index = names.iter().position(is_meant)?;
        self.0 = rest;
        self.skip(b".");
        Some(index)
    }

    /// Takes `2017-03-01`, or nothing.
    #[inline(always)]
    fn iso_date(&mut self) -> Option<i32> {
        let (&[y0, y1, y2, y3, b'-', m0, m1, b'-', d0, d1], rest) = self.0.split_first_chunk()?
        else {
            return None;
        };
        let digits = [y0, y1, y2, y3, m0, m1, d0, d1];
        digits.iter().all(u8::is_ascii_digit).then_some(())?;
        let [y0, y1, y2, y3, m0, m1, d0, d1] = digits.map(|digit| u32::from(digit - b'0'));
        let date = Civil {
            year: (1000 * y0 + 100 * y1 + 10 * y2 + y3).cast_signed(),
            month: 10 * m0 + m1,
            day: 10 * d0 + d1,
        };
        let days = date.to_days()?;
        self.0 = rest;
        Some(days)
    }

    #[cold]
    fn other_date(&mut self) -> Option<i32> {
        let weekday = self.name(&WEEKDAYS);
        if weekday.is_some() {
            self.skip(b",");
            self.skip(b" ");
        }
        let has_sign = matches!(self.0, [b'+' | b'-', ..]);
        let date = match self.digit_count() {
            8 => self.compact_date()?,
            4 => self.year_first()?,
            _ if has_sign => self.year_first()?,
            _ => self.year_last()?,
        };
        let days = date.to_days()?;
        let is_right_day = |weekday: usize| weekday == days.rem_euclid(7).unsigned_abs() as usize;
        weekday.is_none_or(is_right_day).then_some(days)
    }

    /// In other centuries, eight digits could also have the year last.
    fn compact_date(&mut self) -> Option<Civil> {
        let year = self
            .number(4, 4)
            .filter(|year| (1300..=2999).contains(year))?;
        Some(Civil {
            year: year.cast_signed(),
            month: self.number(2, 2)?,
            day: self.number(2, 2)?,
        })
    }

    fn year_first(&mut self) -> Option<Civil> {
        let sign = if self.0.starts_with(b"-") { -1 } else { 1 };
        self.skip(b"+-");
        let year = sign * self.number(4, 7)?.cast_signed();
        let separator = [*self.0.first()?];
        self.skip(b"-/.").then_some(())?;
        let month = self.month_name().or_else(|| self.number(1, 2))?;
        self.skip(&separator).then_some(())?;
        let day = self.number(1, 2)?;
        Some(Civil { year, month, day })
    }

    fn year_last(&mut self) -> Option<Civil> {
        let leading_day = self.number(1, 2);
        self.skip(b".");
        self.skip(b" -/");
        let month = self.month_name()?;
        self.skip(b" -/");
        let day = leading_day.or_else(|| self.number(1, 2))?;
        self.skip(b",");
        let is_separated = self.skip(b" -/") || leading_day.is_some();
        (is_separated && self.digit_count() == 4).then_some(())?;
        let year = self.number(4, 4)?.cast_signed();
        Some(Civil { year, month, day })
    }

    fn month_name(&mut self) -> Option<u32> {
        u32::try_from(self.name(&MONTHS)? + 1).ok()
    }

    #[inline(always)]
    fn time(&mut self, spelled: &mut Spelled) -> Option<()> {
        let mut hour = self.number(1, 2)?;
        self.skip(b":").then_some(())?;
        let minute = self.number(2, 2)?;
        let mut second = 0;
        if self.skip(b":") {
            second = self.number(2, 2)?;
            if self.skip(b".,") {
                spelled.nanos = self.fraction()?;
            }
        }
        self.skip(b" ");
        if let [half @ (b'A' | b'a' | b'P' | b'p'), b'M' | b'm', rest @ ..] = self.0 {
            (1..=12).contains(&hour).then_some(())?;
            hour = hour % 12
                + if half.eq_ignore_ascii_case(&b'p') {
                    12
                } else {
                    0
                };
            self.0 = rest.trim_ascii_start();
        }
        spelled.seconds = Some(3600 * hour + 60 * minute + second);
        (hour < 24 && minute < 60 && second < 60).then_some(())
    }

    /// Takes the digits after a second. Those beyond nanoseconds must be zeros.
    #[inline(always)]
    fn fraction(&mut self) -> Option<u32> {
        const FACTORS: [u32; 9] = [
            100_000_000,
            10_000_000,
            1_000_000,
            100_000,
            10_000,
            1_000,
            100,
            10,
            1,
        ];
        let before = self.0.len();
        let digits = self.number(1, 9)?;
        let nanos = digits * FACTORS[before - self.0.len() - 1];
        while self.skip(b"0") {}
        Some(nanos)
    }

    fn offset(&mut self) -> Option<i32> {
        let utc = [&b"Z"[..], b"z", b"UTC", b"GMT"];
        if utc.contains(&self.0) {
            self.0 = &[];
            return Some(0);
        }
        let sign = if self.0.starts_with(b"-") { -1 } else { 1 };
        self.skip(b"+-").then_some(())?;
        let mut seconds = 3600 * self.number(2, 2).filter(|hours| *hours < 24)?;
        for unit in [60, 1] {
            if !self.0.is_empty() {
                self.skip(b":");
                seconds += unit * self.number(2, 2).filter(|count| *count < 60)?;
            }
        }
        Some(sign * seconds.cast_signed())
    }
}
