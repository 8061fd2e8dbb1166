//! The time of day.

use core::sync::atomic::{AtomicU64, Ordering};

use linux_raw_sys::general::{CLOCK_MONOTONIC, CLOCK_REALTIME, CLOCK_REALTIME_COARSE, CLOCK_TAI};

use crate::processor::{in8, out8};
use crate::time::Instant;

/// Nanoseconds from 1970 to the time when the TSC was zero. A VMM that resumes a saved machine
/// finds this variable by its symbol, and updates it.
#[used]
static DAY: AtomicU64 = AtomicU64::new(0);

/// Sets the time that the VMM passed to the machine: nanoseconds from 1970 to its start.
pub(super) fn set(since_1970: u64) {
    DAY.store(since_1970, Ordering::Relaxed);
}

/// Reads the machine's clock, which only has whole seconds.
pub(super) fn start() {
    let now = battery_clock() * NS;
    let day = now.saturating_sub(Instant::now().as_nanos());
    DAY.store(day, Ordering::Relaxed);
}

/// Nanoseconds since 1970.
pub(super) fn now() -> u64 {
    DAY.load(Ordering::Relaxed) + Instant::now().as_nanos()
}

/// Seconds since 1970.
pub(super) fn seconds() -> u64 {
    now() / NS
}

/// The current value of a clock in nanoseconds. `None` if it is unknown, or counts processor time.
pub(super) fn read(clock: u32) -> Option<u64> {
    match clock {
        CLOCK_REALTIME | CLOCK_REALTIME_COARSE | CLOCK_TAI => Some(now()),
        CLOCK_MONOTONIC | 4..=7 => Some(Instant::now().as_nanos()),
        _ => None,
    }
}

/// Seconds since 1970 by the real-time clock, an MC146818; 0 if there is none, as in Firecracker.
fn battery_clock() -> u64 {
    if register(0x0d) != VALID {
        return 0;
    }
    let is_binary = register(0x0b) & 4 != 0;
    let number = |index| {
        let value = u64::from(register(index));
        if is_binary {
            value
        } else {
            value / 16 * 10 + value % 16
        }
    };
    let read = || [0, 2, 4, 7, 8, 9, CENTURY].map(number);
    // It may advance while it is read.
    let mut shown = read();
    loop {
        let again = read();
        if again == shown {
            break;
        }
        shown = again;
    }
    let [second, minute, hour, day, month, year, century] = shown;
    let year = if (19..22).contains(&century) {
        century
    } else {
        20
    } * 100
        + year;
    // Days by the proleptic Gregorian calendar, with years that begin in March.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day - 1;
    ((days - DAYS_TO_1970) * 24 + hour) * 3600 + minute * 60 + second
}

#[expect(unsafe_code, reason = "ports of the clock")]
fn register(index: u8) -> u8 {
    // SAFETY: the clock does not change memory.
    unsafe { out8(0x70, index) };
    // SAFETY: the clock does not change memory.
    unsafe { in8(0x71) }
}

/// Nanoseconds of a second.
pub(super) const NS: u64 = 1_000_000_000;
const CENTURY: u8 = 0x32;
/// The value of the clock's last register: its battery works.
const VALID: u8 = 0x80;
/// Counted from the first of March of the year 0.
const DAYS_TO_1970: u64 = 719_468;
