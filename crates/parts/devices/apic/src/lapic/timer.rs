//! The timer of the local APIC (SDM 11.5.4).

use super::registers::DIVIDE_WRITABLE;

/// Saved state of the timer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TimerState {
    /// Initial count register.
    pub initial_count: u32,
    /// Divide configuration register.
    pub divide: u32,
    /// The tick of the undivided clock at which the count reaches zero.
    pub expiry: Option<u64>,
    /// `IA32_TSC_DEADLINE`; zero if disarmed.
    pub tsc_deadline: u64,
}

/// The LVT timer entry's mode field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    OneShot,
    Periodic,
    TscDeadline,
    Reserved,
}

/// The current time in nanoseconds, with the parameters that convert it to timer ticks and to a TSC
/// value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timebase {
    pub(super) now: u64,
    pub(super) timer_hz: u64,
    pub(super) tsc_hz: u64,
    pub(super) tsc_offset: u64,
}

pub(super) fn lvt_timer_mode(entry: u32) -> Mode {
    match entry >> 17 & 3 {
        0 => Mode::OneShot,
        1 => Mode::Periodic,
        2 => Mode::TscDeadline,
        _ => Mode::Reserved,
    }
}

impl TimerState {
    pub(super) fn is_legal(&self) -> bool {
        self.divide & !DIVIDE_WRITABLE == 0 && (self.expiry.is_none() || self.initial_count != 0)
    }

    /// Disarms or reloads the timer if it has expired. Returns whether it has expired.
    pub(super) fn expire(&mut self, mode: Mode, at: Timebase) -> bool {
        match mode {
            Mode::TscDeadline => self.expire_deadline(at.tsc()),
            Mode::OneShot | Mode::Reserved => self.expire_one_shot(at.timer_ticks()),
            Mode::Periodic => self.expire_periodic(at.timer_ticks()),
        }
    }

    /// Returns when [`expire`](Self::expire) must be called next, in nanoseconds.
    pub(super) fn deadline(&self, mode: Mode, at: Timebase) -> Option<u64> {
        if mode != Mode::TscDeadline {
            return self.expiry.map(|tick| ticks_to_ns(tick, at.timer_hz));
        }
        if self.tsc_deadline == 0 {
            return None;
        }
        let left = self.tsc_deadline.saturating_sub(at.tsc());
        Some(
            ticks_to_ns(
                ns_to_ticks(at.now, at.tsc_hz).saturating_add(left),
                at.tsc_hz,
            )
            .max(at.now),
        )
    }

    pub(super) fn set_initial_count(&mut self, mode: Mode, count: u32, at: Timebase) {
        // In TSC-deadline mode, the processor ignores writes to the initial-count register.
        if mode == Mode::TscDeadline {
            return;
        }
        self.initial_count = count;
        self.expiry =
            (count != 0).then(|| at.timer_ticks().saturating_add(self.count_to_ticks(count)));
    }

    pub(super) fn current_count(&self, at: Timebase) -> u32 {
        let Some(expiry) = self.expiry else { return 0 };
        let left = expiry
            .saturating_sub(at.timer_ticks())
            .div_ceil(self.divisor());
        u32::try_from(left).unwrap_or(u32::MAX)
    }

    pub(super) fn set_divide(&mut self, value: u32, at: Timebase) {
        let count = self.current_count(at);
        self.divide = value & DIVIDE_WRITABLE;
        if self.expiry.is_some() {
            self.expiry = Some(at.timer_ticks().saturating_add(self.count_to_ticks(count)));
        }
    }

    /// Disarms the timer if a write to its LVT entry switches to or from TSC-deadline mode.
    pub(super) fn handle_mode_change(&mut self, was: Mode, is: Mode) {
        if (was == Mode::TscDeadline) != (is == Mode::TscDeadline) {
            self.expiry = None;
            self.tsc_deadline = 0;
        }
    }

    fn expire_deadline(&mut self, tsc: u64) -> bool {
        let due = self.tsc_deadline != 0 && tsc >= self.tsc_deadline;
        if due {
            self.tsc_deadline = 0;
        }
        due
    }

    fn expire_one_shot(&mut self, tick: u64) -> bool {
        let due = self.expiry.is_some_and(|expiry| tick >= expiry);
        if due {
            self.expiry = None;
        }
        due
    }

    /// Reloads the periodic timer if it has expired, and returns whether it has. Several elapsed
    /// periods cause only one interrupt, because IRR cannot store more.
    fn expire_periodic(&mut self, tick: u64) -> bool {
        let Some(expiry) = self.expiry.filter(|&expiry| tick >= expiry) else {
            return false;
        };
        let period = self.count_to_ticks(self.initial_count);
        let periods = (tick - expiry) / period + 1;
        self.expiry = Some(expiry.saturating_add(periods.saturating_mul(period)));
        true
    }

    fn count_to_ticks(&self, count: u32) -> u64 {
        u64::from(count) * self.divisor()
    }

    /// Decodes the divide configuration register (figure 11-10). Bits 3, 1 and 0 form a code, in
    /// which 0b000 to 0b110 divide by 2 to 128, and 0b111 divides by 1.
    fn divisor(&self) -> u64 {
        let code = self.divide & 3 | self.divide >> 1 & 4;
        1 << ((code + 1) & 7)
    }
}

impl Timebase {
    fn timer_ticks(self) -> u64 {
        ns_to_ticks(self.now, self.timer_hz)
    }

    pub(super) fn tsc(self) -> u64 {
        ns_to_ticks(self.now, self.tsc_hz).wrapping_add(self.tsc_offset)
    }
}

/// Returns the number of ticks from time zero to `ns`. It avoids the slow 128-bit division where
/// possible, because VMMs call it at each exit.
fn ns_to_ticks(ns: u64, hz: u64) -> u64 {
    if let Some(tick) = whole_ns_per_tick(hz) {
        return if tick == 1 { ns } else { ns / tick };
    }
    let ticks = u128::from(ns) * u128::from(hz) / u128::from(SECOND);
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

/// Returns the first nanosecond at which `tick` is reached.
fn ticks_to_ns(tick: u64, hz: u64) -> u64 {
    if let Some(length) = whole_ns_per_tick(hz) {
        return tick.saturating_mul(length);
    }
    let ns = (u128::from(tick) * u128::from(SECOND)).div_ceil(u128::from(hz));
    u64::try_from(ns).unwrap_or(u64::MAX)
}

/// Returns the duration of a tick, if it is a whole number of nanoseconds.
fn whole_ns_per_tick(hz: u64) -> Option<u64> {
    match hz {
        SECOND => Some(1),
        _ => SECOND.is_multiple_of(hz).then(|| SECOND / hz),
    }
}

const SECOND: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_counted_from_time_zero_at_any_frequency() {
        let hz = [SECOND, 100_000_000, 3, 2_399_999_999];
        let ticks = [7_000_000_001, 700_000_000, 21, 16_799_999_995];
        assert_eq!(hz.map(|hz| ns_to_ticks(7_000_000_001, hz)), ticks);
        let last = [u64::MAX, u64::MAX / 10, 55_340_232_221];
        assert_eq!(
            [hz[0], hz[1], hz[2]].map(|hz| ns_to_ticks(u64::MAX, hz)),
            last
        );
        for (hz, ticks) in hz.into_iter().zip(ticks) {
            let begins = ticks_to_ns(ticks, hz);
            assert!(ns_to_ticks(begins, hz) == ticks && ns_to_ticks(begins - 1, hz) < ticks);
        }
        assert_eq!(ticks_to_ns(u64::MAX, 100_000_000), u64::MAX);
    }
}
