//! `--pairs`: runs programs against each other, two at a time.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use linux_guests::initramfs::quoted;

/// The work queue of program pairs.
#[derive(Debug, Default)]
pub(super) struct Pairs {
    programs: Vec<String>,
    order: Vec<(usize, usize)>,
    taken: AtomicUsize,
    /// The number of search threads.
    searches: usize,
}

impl Pairs {
    /// Pairs each program with every other, and with itself.
    pub(super) fn new(programs: Vec<String>, searches: usize) -> Self {
        let count = programs.len();
        let all = (0..count).flat_map(|one| (one..count).map(move |other| (one, other)));
        let mut order: Vec<_> = all.collect();
        // Shuffle, so that a search that runs out of time is likely to have covered each program.
        let mut random = 1_u64;
        for last in (1..order.len()).rev() {
            seeded_rng::xorshift64(&mut random);
            order.swap(last, (random >> 16) as usize % (last + 1));
        }
        Self {
            programs,
            order,
            taken: AtomicUsize::new(0),
            searches,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.order.len()
    }

    /// The number of pairs that have been started.
    pub(super) fn started_count(&self) -> usize {
        self.taken.load(Ordering::Relaxed).min(self.count())
    }

    /// Takes the next pair. If there are more threads than pairs, several threads test the same
    /// pair with different schedules.
    pub(super) fn take_next(&self) -> Option<Pair<'_>> {
        let at = self.taken.fetch_add(1, Ordering::Relaxed);
        if at >= self.count().max(self.searches) {
            return None;
        }
        let (one, other) = self.order[at % self.count()];
        Some(Pair {
            all: self,
            one,
            other,
        })
    }

    /// Returns how long to search each pair, given the time `limit` of the whole search.
    pub(super) fn time_per_pair(&self, limit: Duration) -> Duration {
        let each = u32::try_from(self.count().div_ceil(self.searches)).unwrap_or(u32::MAX);
        (limit / each.max(1)).max(TIME_MIN)
    }

    /// A script that reads two program indexes from COM1, and runs both programs in concurrent
    /// loops.
    pub(super) fn guest_script(&self) -> String {
        let mut script = "again() {\n    while :; do\n        case $1 in\n".to_owned();
        for (number, program) in self.programs.iter().enumerate() {
            let program = quoted(&format!("./{program}"));
            let _ = writeln!(script, "        {number}) {program} ;;");
        }
        script
            + "        esac\n    done > /dev/null 2>&1\n}\nread -r one other <&4\nagain $one &\nagain $other &\nwait\n"
    }
}

/// Two programs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pair<'a> {
    all: &'a Pairs,
    one: usize,
    other: usize,
}

impl Pair<'_> {
    /// The serial input that starts this pair.
    pub(super) fn serial_input(&self) -> String {
        format!("{} {}\n", self.one, self.other)
    }

    pub(super) fn programs(&self) -> [&str; 2] {
        [self.one, self.other].map(|number| &self.all.programs[number][..])
    }

    pub(super) fn name(&self) -> String {
        let [one, other] = self.programs();
        match one == other {
            true => format!("{one} twice"),
            false => format!("{one} and {other}"),
        }
    }
}

/// The minimum time per pair: programs need several hundred million instructions to start up.
const TIME_MIN: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pair_of_programs_is_generated_once() {
        let pairs = Pairs::new(["a", "b", "c"].map(str::to_owned).to_vec(), 2);
        let mut names: Vec<_> = std::iter::from_fn(|| pairs.take_next())
            .map(|pair| pair.name())
            .collect();
        names.sort();
        assert_eq!(
            names,
            [
                "a and b", "a and c", "a twice", "b and c", "b twice", "c twice"
            ]
        );
        assert_eq!((pairs.started_count(), pairs.count()), (6, 6));
        assert_eq!(pairs.time_per_pair(Duration::from_secs(60)).as_secs(), 20);
        let alone = Pairs::new(vec!["a".to_owned()], 2);
        assert!(
            alone.take_next().is_some()
                && alone.take_next().is_some()
                && alone.take_next().is_none()
        );
        assert_eq!(alone.started_count(), 1);
        assert!(pairs.guest_script().contains("        1) './b' ;;\n"));
    }
}
