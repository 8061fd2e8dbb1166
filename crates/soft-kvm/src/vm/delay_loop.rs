//! Recognises a guest that waits for time to pass in a loop of RDTSC and PAUSE, so that its thread
//! can sleep meanwhile. Linux does so in `udelay`, and for 100 ms to calibrate its APIC's timer.

/// Instructions in one round of such a loop, at most.
const ITERATION_MAX: u64 = 200;
/// Nanoseconds for which a loop must run before the thread sleeps: short delays stay exact.
const SPIN_BEFORE_SLEEP_NS: u64 = 300_000;
/// Nanoseconds of each sleep, by which a delay may end too late.
pub(crate) const STEP: u64 = 100_000;
/// Runs after a read of the clock that end at a PAUSE. A loop may read devices between its rounds,
/// and would then spin for a whole run.
const WATCHED_RUNS: u32 = 16;

/// Watches the runs of one processor.
#[derive(Debug, Default)]
pub(crate) struct DelayLoopDetector {
    /// The time that the guest has read last in the present run.
    read: Option<u64>,
    /// How many more runs end at a PAUSE, unless one of them reads the clock.
    watched: u32,
    /// Instructions executed at the end of the previous run.
    ticks: u64,
    /// The time that the loop's first round has read.
    loop_start: Option<u64>,
}

impl DelayLoopDetector {
    /// Notes that the guest reads the clock.
    pub(crate) fn read(&mut self, time: u64) {
        self.read = Some(time);
    }

    /// Whether the next run should end at a PAUSE, as it may be a round of such a loop.
    pub(crate) fn is_possible(&self) -> bool {
        self.watched > 0
    }

    /// Must follow each run; returns whether the thread should sleep for a [`STEP`].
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

    /// The first of 1,000 rounds of a microsecond each after which the thread sleeps.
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
    fn clock_read_enables_pause_exits() {
        let mut delay = DelayLoopDetector::default();
        assert!(!delay.is_possible());
        delay.read(0);
        let watched = (0..100).take_while(|&ticks| {
            delay.end_run(ticks, false);
            delay.is_possible()
        });
        assert_eq!(watched.count(), WATCHED_RUNS as usize);
    }

    #[test]
    fn only_long_rdtsc_pause_loop_sleeps() {
        assert_eq!(first_sleep(|_| (10, true, true)), Some(300));
        assert_eq!(first_sleep(|_| (10, false, true)), None, "a spin lock");
        assert_eq!(first_sleep(|_| (10, true, false)), None, "a benchmark");
        assert_eq!(first_sleep(|_| (900, true, true)), None, "work");
        let short_delays = |round| (if round % 200 == 0 { 900 } else { 10 }, true, true);
        assert_eq!(first_sleep(short_delays), None);
    }
}
