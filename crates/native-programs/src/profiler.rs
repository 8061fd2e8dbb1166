//! Measures translated programs, and finds those that would be faster natively.

use std::time::Duration;

/// Compares the time of a program's translated user code with the cost of one native stop for each
/// of its kernel entries.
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
    /// Consecutive runs that ended in other programs.
    missed: u32,
    /// The tick before which no other program is profiled.
    resume_at: u64,
}

/// One run of the translator that began in the profiled program.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The number of user-mode instructions at the start of the run, and whether they ended in a
    /// kernel entry.
    pub(crate) user: (u64, bool),
    /// The instructions and wall-clock time of the whole run.
    pub(crate) instructions: u64,
    pub(crate) time: Duration,
}

impl Profiler {
    /// The profiled address space, in which each return to user mode must end the run.
    pub(crate) fn root(&self) -> Option<u64> {
        self.root
    }

    /// Records a run that ended at `ticks`, and returns whether the program should go native. It
    /// must have executed at least `threshold` instructions, which is 0 for a program that already
    /// has a stub.
    pub(crate) fn count(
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
        // Estimate a stop at several round trips, because real stops have cold caches. A program
        // without a stub pays more, since it must also map its pages.
        let stop = round_trip * if threshold == 0 { 3 } else { 5 };
        self.loss += stop * u32::from(has_called);
        let is_profitable =
            self.instructions >= threshold && self.gain > self.loss + round_trip * GAIN_MIN;
        if is_profitable {
            *self = Self::default();
        } else if self.loss > self.gain + stop * CALL_BURST {
            self.end(ticks);
        }
        is_profitable
    }

    /// Records that a run ended in user mode in address space `root`.
    pub(crate) fn observe(&mut self, root: u64, ticks: u64) {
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
                    self.end(ticks);
                }
            }
            _ => self.missed = 0,
        }
    }

    fn end(&mut self, ticks: u64) {
        *self = Self {
            resume_at: ticks + PROFILE_INTERVAL,
            ..Self::default()
        };
    }
}

/// The assumed time of a native instruction. Translated ones take 2 to 20 times as long, so the
/// exact value hardly matters.
const NATIVE_PICOS: u64 = 300;
/// Longer times come from preemption by the host, or from code that is not translated yet.
const TRANSLATED_PICOS_MAX: u64 = 10_000;
/// The net gain after which a program goes native, in round trips.
const GAIN_MIN: u32 = 16;
/// The net loss after which profiling ends, in stops.
const CALL_BURST: u32 = 16;
const MISSED_MAX: u32 = 8;
/// Instructions between profiling attempts, each of which intercepts several system calls.
const PROFILE_INTERVAL: u64 = 500_000;

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 1_000_000;

    /// Returns the instruction count at which a program goes native, if ever. The program makes a
    /// system call every `between` instructions, and each instruction takes `nanos`.
    fn instructions_until_native(between: u64, nanos: u64, threshold: u64) -> Option<u64> {
        let mut profiler = Profiler::default();
        profiler.observe(0x1000, 0);
        let sample = Sample {
            user: (between, true),
            instructions: between,
            time: Duration::from_nanos(between * nanos),
        };
        let mut runs = (1..=2 * THRESHOLD / between).map(|run| run * between);
        runs.find(|&ticks| {
            profiler.root().is_some()
                && profiler.count(sample, ticks, threshold, Duration::from_micros(10))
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
        profiler.observe(0x1000, PROFILE_INTERVAL);
        for _ in 0..=MISSED_MAX {
            assert_eq!(profiler.root(), Some(0x1000));
            profiler.observe(0x2000, PROFILE_INTERVAL);
        }
        assert_eq!(profiler.root(), None);
        profiler.observe(0x2000, 2 * PROFILE_INTERVAL - 1);
        assert_eq!(profiler.root(), None, "not at once");
        profiler.observe(0x2000, 2 * PROFILE_INTERVAL);
        assert_eq!(profiler.root(), Some(0x2000));
    }
}
