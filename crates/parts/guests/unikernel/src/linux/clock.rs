//! The time of day.

use core::sync::atomic::{AtomicU64, Ordering};

use linux_raw_sys::general::{CLOCK_MONOTONIC, CLOCK_REALTIME, CLOCK_REALTIME_COARSE, CLOCK_TAI};

use crate::processor::{in8, out8};
use crate::time::Instant;

/// The Unix time in nanoseconds at which the TSC was zero.
///
/// Do not rename or move this static, because a VMM that restores a snapshot finds it by its symbol
/// name.
#[used]
static DAY: AtomicU64 = AtomicU64::new(0);

/// Sets the wall-clock time of boot, in nanoseconds since the Unix epoch.
pub(super) fn set_boot_time(since_1970: u64) {
    DAY.store(since_1970, Ordering::Relaxed);
}

/// Initializes the wall clock from the RTC, which has a resolution of one second.
pub(super) fn init() {
    let now = read_rtc() * NANOS_PER_SECOND;
    let day = now.saturating_sub(Instant::now().as_nanos());
    DAY.store(day, Ordering::Relaxed);
}

/// Returns the nanoseconds since the Unix epoch.
pub(super) fn now() -> u64 {
    DAY.load(Ordering::Relaxed) + Instant::now().as_nanos()
}

/// Returns the seconds since the Unix epoch.
pub(super) fn unix_seconds() -> u64 {
    now() / NANOS_PER_SECOND
}

/// Returns the current value of `clock` in nanoseconds. Returns `None` for unknown clocks and
/// CPU-time clocks.
pub(super) fn read_nanos(clock: u32) -> Option<u64> {
    match clock {
        CLOCK_REALTIME | CLOCK_REALTIME_COARSE | CLOCK_TAI => Some(now()),
        CLOCK_MONOTONIC | 4..=7 => Some(Instant::now().as_nanos()),
        _ => None,
    }
}

/// Reads the MC146818 RTC, and returns the seconds since the Unix epoch. Returns 0 if there is no
/// RTC, as in Firecracker.
fn read_rtc() -> u64 {
    if read_cmos(0x0d) != RTC_VALID {
        return 0;
    }
    // Bit 2 of RTC register B selects binary instead of BCD.
    let is_binary = read_cmos(0x0b) & 4 != 0;
    let number = |index| {
        let value = u64::from(read_cmos(index));
        if is_binary {
            value
        } else {
            value / 16 * 10 + value % 16
        }
    };
    let read = || [0, 2, 4, 7, 8, 9, CENTURY].map(number);
    // The RTC may tick between register reads, so repeat until two readings agree.
    let mut reading = read();
    loop {
        let again = read();
        if again == reading {
            break;
        }
        reading = again;
    }
    let [second, minute, hour, day, month, year, century] = reading;
    let year = if (19..22).contains(&century) {
        century
    } else {
        20
    } * 100
        + year;
    // Count days in the proleptic Gregorian calendar. Starting each year in March puts the leap day
    // last.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day - 1;
    ((days - DAYS_TO_1970) * 24 + hour) * 3600 + minute * 60 + second
}

#[expect(unsafe_code, reason = "ports of the clock")]
fn read_cmos(index: u8) -> u8 {
    // SAFETY: selecting an RTC register does not modify memory.
    unsafe { out8(0x70, index) };
    // SAFETY: reading an RTC register does not modify memory.
    unsafe { in8(0x71) }
}

/// Nanoseconds per second.
pub(super) const NANOS_PER_SECOND: u64 = 1_000_000_000;
const CENTURY: u8 = 0x32;
/// The "valid RAM and time" bit of RTC register D.
const RTC_VALID: u8 = 0x80;
/// Days from 0000-03-01 to the Unix epoch.
const DAYS_TO_1970: u64 = 719_468;
