//! Finds candidates for native execution: compute-bound programs that rarely enter the kernel.

/// Counts the kernel entries of one program at a time, identified by its page-table root. Reuse of
/// a root is harmless: a starting program enters the kernel so often that profiling restarts.
#[derive(Debug, Default)]
pub(crate) struct Profiler {
    /// The page-table root of the profiled program.
    root: Option<u64>,
    /// User-mode instructions executed.
    instructions: u64,
    calls: u64,
    /// Consecutive runs that ended in other programs.
    missed: u32,
    /// The tick before which no other program is profiled.
    resume_at: u64,
}

impl Profiler {
    /// The profiled address space, in which each return to user mode must end the run.
    pub(crate) fn root(&self) -> Option<u64> {
        self.root
    }

    /// Records a run that started in address space `root` and ended at `ticks`. The tuple holds its
    /// leading user-mode instructions, and whether they ended in a kernel entry. Returns whether
    /// the program has reached `threshold` with few kernel entries.
    pub(crate) fn count(
        &mut self,
        root: u64,
        (instructions, has_called): (u64, bool),
        ticks: u64,
        threshold: u64,
    ) -> bool {
        if self.root != Some(root) {
            return false;
        }
        self.instructions += instructions;
        self.calls += u64::from(instructions > 0 && has_called);
        if self.calls * CALL_DISTANCE_MIN > self.instructions + CALL_BURST * CALL_DISTANCE_MIN {
            self.end(ticks);
        }
        self.root.is_some() && self.instructions >= threshold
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

    pub(crate) fn end(&mut self, ticks: u64) {
        *self = Self {
            resume_at: ticks + PROFILE_INTERVAL,
            ..Self::default()
        };
    }
}

/// The minimum average number of instructions between kernel entries. Compilers and interpreters
/// have more than 250,000; etcd, which gains nothing, has 40,000.
const CALL_DISTANCE_MIN: u64 = 100_000;
/// The kernel entries tolerated above that average rate.
const CALL_BURST: u64 = 8;
const MISSED_MAX: u32 = 8;
/// Instructions between profiling attempts, each of which intercepts several system calls.
const PROFILE_INTERVAL: u64 = 500_000;

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 1_000_000;

    /// The instruction count at which a program goes native, if ever, when it makes a system call
    /// every `between` instructions.
    fn taken(between: u64) -> Option<u64> {
        let mut profiler = Profiler::default();
        profiler.observe(0x1000, PROFILE_INTERVAL);
        let runs = (1..=2 * THRESHOLD / between).map(|run| run * between);
        let mut runs =
            runs.skip_while(|&ticks| !profiler.count(0x1000, (between, true), ticks, THRESHOLD));
        runs.next()
    }

    #[test]
    fn selects_only_compute_bound_programs() {
        assert_eq!(taken(100_000), Some(THRESHOLD));
        assert_eq!(
            taken(CALL_DISTANCE_MIN),
            Some(THRESHOLD.next_multiple_of(CALL_DISTANCE_MIN))
        );
        assert_eq!(taken(40_000), None, "a server");
        assert_eq!(taken(1_000), None);
    }

    #[test]
    fn switches_program_after_repeated_misses() {
        let mut profiler = Profiler::default();
        profiler.observe(0x1000, PROFILE_INTERVAL);
        assert!(
            !profiler.count(0x2000, (THRESHOLD, false), PROFILE_INTERVAL, THRESHOLD),
            "not tried"
        );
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
