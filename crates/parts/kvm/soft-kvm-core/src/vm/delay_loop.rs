//! Detects busy-wait loops of RDTSC and PAUSE, so that the vCPU thread can sleep instead. Linux
//! spins this way in `udelay`, and for 100 ms to calibrate the APIC timer.

/// The maximum number of instructions in one iteration of a delay loop.
const ITERATION_MAX: u64 = 200;
/// Nanoseconds for which a loop must run before the thread sleeps: short delays stay exact.
const SPIN_BEFORE_SLEEP_NS: u64 = 300_000;
/// The length of each sleep in nanoseconds; a delay can overshoot by this much.
pub(crate) const STEP: u64 = 100_000;
/// The number of runs after a TSC read for which PAUSE exits stay enabled. One run is not enough,
/// because a delay loop may access devices between iterations, and would then spin for a whole run.
const WATCHED_RUNS: u32 = 16;

/// Detects delay loops on one vCPU.
#[derive(Debug, Default)]
pub(crate) struct DelayLoopDetector {
    /// The guest's last TSC read in the current run.
    read: Option<u64>,
    /// The remaining runs in which PAUSE exits; a TSC read resets the count.
    watched: u32,
    /// Instructions executed at the end of the previous run.
    ticks: u64,
    /// The TSC read in the loop's first iteration.
    loop_start: Option<u64>,
}

impl DelayLoopDetector {
    /// Records a TSC read by the guest.
    pub(crate) fn read(&mut self, time: u64) {
        self.read = Some(time);
    }

    /// Whether the guest may be in a delay loop, so that the next run should exit on PAUSE.
    pub(crate) fn may_be_in_delay_loop(&self) -> bool {
        self.watched > 0
    }

    /// Updates the detector. Call this after each run. Returns whether the thread should sleep for
    /// a [`STEP`].
    pub(crate) fn end_run(&mut self, ticks: u64, has_paused: bool) -> bool {
        let length = ticks.wrapping_sub(std::mem::replace(&mut self.ticks, ticks));
        let read = self.read.take();
        self.watched = match read {
            Some(_) => WATCHED_RUNS,
            None => self.watched.saturating_sub(1),
        };
        let Some(time) = read.filter(|_| has_paused && length <= ITERATION_MAX) else {
            self.loop_start = None;
            return false;
        };
        time.saturating_sub(*self.loop_start.get_or_insert(time)) >= SPIN_BEFORE_SLEEP_NS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 1,000 iterations of 1 µs, and returns the first after which the thread sleeps.
    fn first_sleep(round: impl Fn(u64) -> (u64, bool, bool)) -> Option<u64> {
        let (mut delay, mut ticks) = (DelayLoopDetector::default(), 0);
        (0..1000).find(|&number| {
            let (length, reads_clock, pauses) = round(number);
            if reads_clock {
                delay.read(number * 1000);
            }
            ticks += length;
            delay.end_run(ticks, pauses)
        })
    }

    #[test]
    fn clock_read_enables_delay_loop_detection_for_a_limited_number_of_runs() {
        let mut delay = DelayLoopDetector::default();
        assert!(!delay.may_be_in_delay_loop());
        delay.read(0);
        let watched = (0..100).take_while(|&ticks| {
            delay.end_run(ticks, false);
            delay.may_be_in_delay_loop()
        });
        assert_eq!(watched.count(), WATCHED_RUNS as usize);
    }

    #[test]
    fn vcpu_sleeps_only_in_a_long_rdtsc_and_pause_loop() {
        assert_eq!(first_sleep(|_| (10, true, true)), Some(300));
        assert_eq!(first_sleep(|_| (10, false, true)), None, "a spin lock");
        assert_eq!(first_sleep(|_| (10, true, false)), None, "a benchmark");
        assert_eq!(first_sleep(|_| (900, true, true)), None, "work");
        let short_delays = |round| (if round % 200 == 0 { 900 } else { 10 }, true, true);
        assert_eq!(first_sleep(short_delays), None);
    }
}
