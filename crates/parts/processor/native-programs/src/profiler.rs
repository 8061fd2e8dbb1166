//! Measures translated programs, and finds those that would be faster natively.

use std::time::Duration;

/// Estimates whether a translated program would run faster natively. It compares the time spent in
/// the program's user code with the cost of one native stop for each kernel entry.
///
/// Profiles one program at a time, identified by its page-table root. Reuse of a root is harmless:
/// a starting program enters the kernel so often that profiling restarts.
#[derive(Debug, Default)]
pub(crate) struct Profiler {
    /// The page-table root of the profiled program.
    root: Option<u64>,
    /// User-mode instructions executed.
    instructions: u64,
    /// The time that native execution would have saved, and the cost of its stops.
    gain: Duration,
    loss: Duration,
    /// The number of consecutive runs that ended in a program other than the profiled one.
    missed: u32,
    /// The tick count at which profiling may start again.
    resume_at: u64,
}

/// One run of the translator that began in the profiled program.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The number of instructions executed in user mode from the start of the run, and whether the
    /// program then entered the kernel.
    pub(crate) user: (u64, bool),
    /// The instruction count and wall-clock time of the whole run.
    pub(crate) instructions: u64,
    pub(crate) time: Duration,
}

impl Profiler {
    /// The page-table root of the profiled program. The translator must end its run whenever the
    /// kernel returns to user mode in this address space.
    pub(crate) fn root(&self) -> Option<u64> {
        self.root
    }

    /// Records a run that ended at `ticks`, and returns whether the program should go native. It
    /// must have executed at least `threshold` instructions, which is 0 for a program that already
    /// has a stub.
    pub(crate) fn record_sample(
        &mut self,
        sample: Sample,
        ticks: u64,
        threshold: u64,
        round_trip: Duration,
    ) -> bool {
        let (user, has_called) = sample.user;
        if user == 0 {
            return false;
        }
        let picos = sample.time.as_nanos() * 1000 / u128::from(sample.instructions.max(user));
        let picos = u64::try_from(picos).unwrap_or(u64::MAX);
        let saved = picos.clamp(2 * NATIVE_PICOS, TRANSLATED_PICOS_MAX) - NATIVE_PICOS;
        self.instructions += user;
        self.gain += Duration::from_nanos(saved.saturating_mul(user) / 1000);
        // Charge several round trips for each stop, because real stops run with cold caches. Charge
        // more if the program has no stub yet, since it must also map its pages.
        let stop = round_trip * if threshold == 0 { 3 } else { 5 };
        self.loss += stop * u32::from(has_called);
        let is_profitable =
            self.instructions >= threshold && self.gain > self.loss + round_trip * GAIN_MIN;
        if is_profitable {
            *self = Self::default();
        } else if self.loss > self.gain + stop * CALL_BURST {
            self.stop_profiling(ticks);
        }
        is_profitable
    }

    /// Records that a run ended in user mode in address space `root`.
    pub(crate) fn observe_program(&mut self, root: u64, ticks: u64) {
        match self.root {
            None if ticks >= self.resume_at => {
                *self = Self {
                    root: Some(root),
                    ..Self::default()
                }
            }
            Some(profiled) if profiled != root => {
                self.missed += 1;
                if self.missed > MISSED_MAX {
                    self.stop_profiling(ticks);
                }
            }
            _ => self.missed = 0,
        }
    }

    fn stop_profiling(&mut self, ticks: u64) {
        *self = Self {
            resume_at: ticks + PROFILE_INTERVAL,
            ..Self::default()
        };
    }
}

/// The assumed time of a native instruction. Translated ones take 2 to 20 times as long, so the
/// exact value hardly matters.
const NATIVE_PICOS: u64 = 300;
/// The upper limit on the measured time of a translated instruction. Longer times are caused by
/// preemption on the host, or by code that has not been translated yet.
const TRANSLATED_PICOS_MAX: u64 = 10_000;
/// The estimated net time saving, in round trips, above which a program switches to native
/// execution.
const GAIN_MIN: u32 = 16;
/// Profiling ends once the estimated cost exceeds the gain by the cost of this many stops.
const CALL_BURST: u32 = 16;
const MISSED_MAX: u32 = 8;
/// The number of instructions between profiling attempts. Each attempt intercepts several system
/// calls.
const PROFILE_INTERVAL: u64 = 500_000;

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 1_000_000;

    /// Returns the instruction count at which a program goes native, if ever. The program makes a
    /// system call every `between` instructions, and each instruction takes `nanos`.
    fn instructions_until_native(between: u64, nanos: u64, threshold: u64) -> Option<u64> {
        let mut profiler = Profiler::default();
        profiler.observe_program(0x1000, 0);
        let sample = Sample {
            user: (between, true),
            instructions: between,
            time: Duration::from_nanos(between * nanos),
        };
        let mut runs = (1..=2 * THRESHOLD / between).map(|run| run * between);
        runs.find(|&ticks| {
            profiler.root().is_some()
                && profiler.record_sample(sample, ticks, threshold, Duration::from_micros(10))
        })
    }

    #[test]
    fn selects_programs_by_measured_time() {
        assert_eq!(
            instructions_until_native(100_000, 1, THRESHOLD),
            Some(THRESHOLD)
        );
        assert_eq!(
            instructions_until_native(40_000, 1, THRESHOLD),
            None,
            "a server"
        );
        assert_eq!(
            instructions_until_native(40_000, 5, THRESHOLD),
            Some(THRESHOLD),
            "a JIT compiler"
        );
        assert_eq!(
            instructions_until_native(1_000, 1_000, THRESHOLD),
            None,
            "a busy host"
        );
        assert_eq!(
            instructions_until_native(40_000, 5, 0),
            Some(80_000),
            "a paused program"
        );
    }

    #[test]
    fn profiler_drops_its_candidate_after_repeated_samples_of_another_program() {
        let mut profiler = Profiler::default();
        profiler.observe_program(0x1000, PROFILE_INTERVAL);
        for _ in 0..=MISSED_MAX {
            assert_eq!(profiler.root(), Some(0x1000));
            profiler.observe_program(0x2000, PROFILE_INTERVAL);
        }
        assert_eq!(profiler.root(), None);
        profiler.observe_program(0x2000, 2 * PROFILE_INTERVAL - 1);
        assert_eq!(profiler.root(), None, "not at once");
        profiler.observe_program(0x2000, 2 * PROFILE_INTERVAL);
        assert_eq!(profiler.root(), Some(0x2000));
    }
}
