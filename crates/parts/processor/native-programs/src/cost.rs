//! Detects a native program that does too little computation between its stops to be worth running
//! natively.
//!
//! Instructions are not counted in native code, so this is only an estimate. Such a program moves
//! to the translator but keeps its stub. The [profiler](crate::profiler) moves it back to the stub
//! if translation turns out to be slower.

use std::mem::{replace, take};
use std::time::Duration;

/// Tracks the time that a program's recent stops have cost, minus the gain from running natively.
#[derive(Debug)]
pub(crate) struct CostTracker {
    /// The cost of entering and leaving a stub.
    round_trip: Duration,
    /// The cost of stops that has not been offset by gains yet, tracked separately for each
    /// [`StopCause`].
    debt: Duration,
    emulation_debt: Duration,
    /// The time saved so far by native execution, which offsets the cost of later bursts of stops.
    /// This keeps the program from leaving the stub too early. Leaving is expensive, because code
    /// that has run natively has not been translated yet.
    credit: Duration,
    /// Mappings that the next stub entry must create.
    pending_mappings: u32,
    /// The stub's CPU time when `window` began.
    cpu_time: Duration,
    window: Window,
}

/// Totals for the stub entries since the gain was last compared with the stub's CPU time.
#[derive(Debug, Default)]
struct Window {
    entries: u64,
    /// A lower bound on the stub's CPU time outside guest code.
    overhead: Duration,
    gain: Duration,
}

/// The reason why a native program stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopCause {
    /// A system call or a guest page fault.
    Kernel,
    /// A sensitive instruction, or a write to a code page. The profiler cannot detect these stops.
    Emulation,
}

impl CostTracker {
    pub(crate) fn new(round_trip: Duration) -> Self {
        Self {
            round_trip,
            debt: Duration::ZERO,
            emulation_debt: Duration::ZERO,
            credit: Duration::ZERO,
            pending_mappings: 0,
            cpu_time: Duration::ZERO,
            window: Window::default(),
        }
    }

    /// Records that a contiguous range of pages will be mapped.
    pub(crate) fn add_mapping(&mut self) {
        self.pending_mappings += 1;
    }

    /// Records the wall-clock time of one stub entry.
    pub(crate) fn record_run_time(&mut self, time: Duration) {
        let mappings = take(&mut self.pending_mappings);
        // Subtract the overhead to estimate the time spent in guest code. With cold caches,
        // entering and leaving the stub takes twice `round_trip`, and each mapping adds half of
        // `round_trip`.
        let guest_code = time.saturating_sub(self.round_trip * (4 + mappings) / 2);
        // Cap the gain, so that preemption by the host is not mistaken for a long computation.
        let gain = native_gain(guest_code).min(self.round_trip * GAIN_MAX);
        let surplus = gain.saturating_sub(self.debt + self.emulation_debt);
        self.credit = (self.credit + surplus).min(self.round_trip * CREDIT_MAX);
        self.debt = self.debt.saturating_sub(gain);
        self.emulation_debt = self.emulation_debt.saturating_sub(gain);
        self.window.entries += 1;
        self.window.overhead += self.round_trip * (1 + mappings) / 2;
        self.window.gain += gain;
    }

    /// Whether [`Self::limit_gain`] is due.
    pub(crate) fn needs_cpu_time(&self) -> bool {
        self.window.entries >= WINDOW_ENTRIES
    }

    /// Caps the recent gain at the amount that the stub's CPU time can account for. `cpu_time` is
    /// the total since the stub started. The cap is needed because gain is measured in wall-clock
    /// time, which on a busy host may include time spent in other processes.
    pub(crate) fn limit_gain(&mut self, cpu_time: Duration) {
        let window = take(&mut self.window);
        let used = cpu_time.saturating_sub(replace(&mut self.cpu_time, cpu_time));
        // The CPU clocks of some hosts advance only at timer ticks.
        if used.is_zero() {
            return;
        }
        let possible = native_gain(used.saturating_sub(window.overhead));
        let excess = window.gain.saturating_sub(possible);
        self.debt += excess.saturating_sub(self.credit);
        self.credit = self.credit.saturating_sub(excess);
    }

    /// Records a stop. Returns `cause` if stops of that kind have cost so much that the program
    /// should move to the translator.
    pub(crate) fn record_stop(&mut self, cause: StopCause) -> Option<StopCause> {
        let (debt, debt_max) = match cause {
            StopCause::Kernel => (&mut self.debt, DEBT_MAX),
            StopCause::Emulation => (&mut self.emulation_debt, EMULATION_DEBT_MAX),
        };
        *debt += self.round_trip;
        let is_loss = *debt > self.round_trip * debt_max + self.credit;
        is_loss.then(|| {
            *self = Self {
                cpu_time: self.cpu_time,
                ..Self::new(self.round_trip)
            };
            cause
        })
    }
}

/// Estimates the time saved, compared with translation, by running guest code natively for `time`.
fn native_gain(time: Duration) -> Duration {
    time * 3 / 4
}

/// The number of entries between readings of the stub's CPU time, which take a system call.
const WINDOW_ENTRIES: u64 = 64;
/// The net cost of kernel stops, in round trips, above which a program moves to the translator.
const DEBT_MAX: u32 = 64;
/// Like [`DEBT_MAX`], but for emulation stops. This limit is higher, because exceeding it also
/// starts a backoff.
const EMULATION_DEBT_MAX: u32 = 512;
/// The maximum gain that a program can accumulate to offset later stops, in round trips.
const CREDIT_MAX: u32 = 4096;
/// The maximum gain that is credited for one stub entry, in round trips.
const GAIN_MAX: u32 = 32;

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of stops after which a program is translated, if each stub entry takes `micros`.
    fn stops_until_loss(
        cause: StopCause,
        mappings: u32,
        micros: impl Fn(u64) -> u64,
    ) -> Option<u64> {
        let mut cost = CostTracker::new(Duration::from_micros(10));
        (1..10_000).find(|&stop| {
            (0..mappings).for_each(|_| cost.add_mapping());
            cost.record_run_time(Duration::from_micros(micros(stop)));
            cost.record_stop(cause) == Some(cause)
        })
    }

    #[test]
    fn time_saved_by_long_runs_offsets_a_bounded_number_of_stops() {
        // Each long run gains 30 round trips, and its stop costs one.
        let after = |long| {
            stops_until_loss(
                StopCause::Kernel,
                0,
                |stop| if stop <= long { 420 } else { 15 },
            )
        };
        assert_eq!(after(10), Some(10 * 30 + 65));
        assert_eq!(after(1000), Some(1000 + 4096 + 64));
    }

    #[test]
    fn estimated_time_saving_is_capped_by_cpu_time() {
        // Each stub entry takes 200 us of wall-clock time, and `cpu_micros` of CPU time.
        let stops_until_loss = |cpu_micros: u64| {
            let mut cost = CostTracker::new(Duration::from_micros(10));
            (1..10_000_u64).find(|&stop| {
                cost.record_run_time(Duration::from_micros(200));
                if cost.needs_cpu_time() {
                    cost.limit_gain(Duration::from_micros(stop * cpu_micros));
                }
                cost.record_stop(StopCause::Kernel).is_some()
            })
        };
        assert_eq!(stops_until_loss(9), Some(128), "a busy host");
        assert_eq!(stops_until_loss(50), None, "computation on a busy host");
        assert_eq!(stops_until_loss(0), None, "a coarse clock");
    }

    #[test]
    fn native_execution_is_unprofitable_only_for_short_runs() {
        assert_eq!(stops_until_loss(StopCause::Kernel, 0, |_| 15), Some(65));
        assert_eq!(stops_until_loss(StopCause::Emulation, 0, |_| 15), Some(513));
        assert_eq!(stops_until_loss(StopCause::Kernel, 0, |_| 50), None);
    }

    #[test]
    fn mapping_and_preemption_time_does_not_count_as_gain() {
        assert_eq!(stops_until_loss(StopCause::Kernel, 6, |_| 50), Some(65));
        let preempted = |stop| if stop % 50 == 0 { 4000 } else { 15 };
        assert_eq!(stops_until_loss(StopCause::Kernel, 0, preempted), Some(97));
    }
}
