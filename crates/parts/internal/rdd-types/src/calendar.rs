//! The Gregorian calendar, and the spellings of dates and times.

mod parse;

pub use parse::Spelled;

/// The seconds of a day. There are no leap seconds.
pub const DAY_SECONDS: i64 = 86_400;
/// The nanoseconds of a second.
pub const SECOND_NANOS: u32 = 1_000_000_000;

/// The days from 0000-03-01 to 1970-01-01. Years start in March here, so a leap day ends one.
const DAYS_BEFORE_1970: i64 = 719_468;
/// The calendar repeats after 400 years, which have this many days.
const ERA_DAYS: i64 = 146_097;

/// A day as people write it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Civil {
    pub year: i32,
    pub month: u32,
    pub day: u32,
}

impl Civil {
    /// Converts days since 1970, after Neri and Schneider, "Euclidean affine functions", 2022.
    #[inline(always)]
    #[expect(
        clippy::cast_possible_truncation,
        reason = "a year is less than its days"
    )]
    pub const fn of_days(days: i32) -> Self {
        // Whole eras are added, so that all divisions are unsigned.
        const ERAS: i64 = 15_000;
        let quarters = 4 * (days as i64 + DAYS_BEFORE_1970 + ERAS * ERA_DAYS).cast_unsigned() + 3;
        let century = quarters / ERA_DAYS.cast_unsigned();
        let in_century = (quarters % ERA_DAYS.cast_unsigned()) as u32 | 3;
        let day_of_year = in_century % 1461 / 4;
        let month = (5 * day_of_year + 461) / 153;
        let is_next_year = day_of_year >= 306;
        let year = 100 * century as u32 + in_century / 1461 + is_next_year as u32;
        Self {
            year: year.cast_signed() - 400 * ERAS as i32,
            month: if is_next_year { month - 12 } else { month },
            day: (5 * day_of_year + 461) % 153 / 5 + 1,
        }
    }

    /// Returns the days since 1970, or `None` if there is no such day.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
    pub const fn to_days(self) -> Option<i32> {
        let is_leap_year = self.year % 4 == 0 && (self.year % 100 != 0 || self.year % 400 == 0);
        let month_days = match self.month {
            2 => 28 + is_leap_year as u32,
            4 | 6 | 9 | 11 => 30,
            1..=12 => 31,
            _ => 0,
        };
        if self.day == 0 || self.day > month_days {
            return None;
        }
        let year = self.year as i64 - (self.month <= 2) as i64;
        let day_of_year = (153 * ((self.month + 9) % 12) + 2) / 5 + self.day - 1;
        let leap_days = (year >> 2) - year.div_euclid(100) + year.div_euclid(400);
        let days = 365 * year + leap_days + day_of_year as i64 - DAYS_BEFORE_1970;
        if days as i32 as i64 == days {
            Some(days as i32)
        } else {
            None
        }
    }
}

#[inline]
fn write_padded<const WIDTH: usize>(mut number: u32, out: &mut Vec<u8>) {
    let mut digits = [0; WIDTH];
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    out.extend_from_slice(&digits);
}

/// Appends a date in the form of ISO 8601.
pub fn write_date(days: i32, out: &mut Vec<u8>) {
    let date = Civil::of_days(days);
    match u32::try_from(date.year) {
        Ok(year @ ..=9999) => write_padded::<4>(year, out),
        _ => out.extend(format!("{:+05}", date.year).bytes()),
    }
    out.push(b'-');
    write_padded::<2>(date.month, out);
    out.push(b'-');
    write_padded::<2>(date.day, out);
}

/// Appends a time of day, with 0, 3, 6 or 9 digits after the second.
pub fn write_time(seconds: u32, nanos: u32, out: &mut Vec<u8>) {
    write_padded::<2>(seconds / 3600, out);
    out.push(b':');
    write_padded::<2>(seconds / 60 % 60, out);
    out.push(b':');
    write_padded::<2>(seconds % 60, out);
    if nanos == 0 {
        return;
    }
    out.push(b'.');
    if nanos.is_multiple_of(1_000_000) {
        write_padded::<3>(nanos / 1_000_000, out);
    } else if nanos.is_multiple_of(1_000) {
        write_padded::<6>(nanos / 1_000, out);
    } else {
        write_padded::<9>(nanos, out);
    }
}

/// Appends a timestamp in the form of RFC 3339. `offset` is in seconds east of UTC, and `None` for
/// a local time. Returns `None` if the day does not fit 32 bits.
pub fn write_timestamp(
    seconds: i64,
    nanos: u32,
    offset: Option<i32>,
    out: &mut Vec<u8>,
) -> Option<()> {
    let local = seconds.checked_add(offset.unwrap_or(0).into())?;
    write_date(local.div_euclid(DAY_SECONDS).try_into().ok()?, out);
    out.push(b'T');
    write_time(local.rem_euclid(DAY_SECONDS).try_into().ok()?, nanos, out);
    match offset {
        None => {}
        Some(0) => out.push(b'Z'),
        Some(offset) => {
            out.push(if offset < 0 { b'-' } else { b'+' });
            write_time(offset.unsigned_abs(), 0, out);
            if offset % 60 == 0 {
                out.truncate(out.len() - ":00".len());
            }
        }
    }
    Some(())
}
