//! Which program is worth it: one that computes, and needs its kernel rarely.

/// A program whose ways into its kernel are counted. It is told from others by its page tables,
/// whose pages the next program may have: but programs that start need their kernel all the time,
/// and so are tried from the start.
#[derive(Debug, Default)]
pub(crate) struct Profiler {
    /// Where its page tables begin.
    root: Option<u64>,
    /// Instructions of its own.
    instructions: u64,
    calls: u64,
    /// Runs that ended in other programs since it was met.
    missed: u32,
    /// Until this tick no other program is tried.
    resume_at: u64,
}

impl Profiler {
    /// Whose runs must end when they come back from the kernel.
    pub(crate) fn root(&self) -> Option<u64> {
        self.root
    }

    /// Takes up a run that began with page tables at `root`, which has ended at `ticks`: how many
    /// instructions of user code were its first, and whether they came to the kernel. Whether the
    /// program has computed for `after` instructions with few calls among them.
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

    /// Takes up that a run has ended in a program's own code.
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

/// Instructions between two ways into the kernel that make them rare. Compilers and interpreters
/// have more than 250,000; etcd, which gains nothing, has 40,000.
const CALL_DISTANCE_MIN: u64 = 100_000;
/// Calls that may come at once.
const CALL_BURST: u64 = 8;
const MISSED_MAX: u32 = 8;
/// Instructions between two trials: each costs a look at some calls.
const PROFILE_INTERVAL: u64 = 500_000;

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLD: u64 = 1_000_000;

    /// Whether a program is taken over that makes a call after each so many instructions, and after
    /// how many.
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
