//! Warm counts of criterion's benchmarks. One-time work in the first iteration, such as filling a
//! table, can hide any regression, so a second run counts the next two iterations.
//!
//! With `--profile-time 1` criterion calls a benchmark with 1, 2, 4, ... iterations until a second
//! has passed. The first call reads the clock as often as it did with `--test`, so counting
//! readings locates the start of the second call. We advance the clock at the last reading of the
//! second call, so that criterion makes no third call.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::results::Counts;

/// The number of clock readings that a benchmark made in the `--test` run, and the TSC ticks from
/// the first reading to the last.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct FirstCall {
    readings: usize,
    first_tsc: u64,
    ticks: u64,
}

/// The first call of each benchmark with its name, in execution order. This is not a map because
/// names can repeat across groups.
pub(super) type FirstCalls = Vec<(String, FirstCall)>;

impl FirstCall {
    pub(super) fn on_clock_read(&mut self, tsc: u64) {
        if self.readings == 0 {
            self.first_tsc = tsc;
        }
        self.readings += 1;
        self.ticks = tsc.saturating_sub(self.first_tsc);
    }
}

/// A benchmark in the second run, with the totals `T` at some of its clock readings.
#[derive(Debug)]
pub(super) struct WarmUp<T> {
    pub(super) name: String,
    /// The counts between explicit markers in the second call, if any. Markers are more precise
    /// than clock readings.
    marked: Option<Counts>,
    first: FirstCall,
    readings: usize,
    /// The stack pointer at the last clock reading of a call. It distinguishes criterion's readings
    /// from those of the measured code.
    last_stack: u64,
    /// The totals, keyed by the index of the clock reading within the second call.
    totals: BTreeMap<usize, T>,
}

impl<T> WarmUp<T> {
    pub(super) fn new(name: String, first: FirstCall) -> Self {
        Self {
            name,
            marked: None,
            first,
            readings: 0,
            last_stack: 0,
            totals: BTreeMap::new(),
        }
    }

    /// Handles a clock reading, and returns the ticks to add to it.
    pub(super) fn on_clock_read(&mut self, totals: T, stack: u64) -> u64 {
        let per_call = self.first.readings;
        self.readings += 1;
        let Some(number) = self.readings.checked_sub(per_call + 1) else {
            self.last_stack = stack;
            // If the first call is long, advance its start time by its expected duration, so that
            // it does not use up criterion's one-second budget.
            let starts_long_call = self.readings == 1 && self.first.ticks > SECOND / 2;
            return if starts_long_call {
                self.first.ticks
            } else {
                0
            };
        };
        self.totals.insert(number, totals);
        self.totals.retain(|&kept, _| {
            kept < 2 || kept + 1 >= number || (kept + 1..=kept + 2).contains(&per_call)
        });
        if number > 0 && stack == self.last_stack {
            2 * SECOND
        } else {
            0
        }
    }

    pub(super) fn add_marked(&mut self, counts: Counts) {
        if self.readings > self.first.readings {
            self.marked.get_or_insert_default().add(counts);
        }
    }

    /// Returns the counts of the second call, or `None` if the clock readings do not match exactly
    /// two calls.
    pub(super) fn finish(self, between: impl Fn(&T, &T) -> Counts) -> Option<Counts> {
        let first = self.first.readings;
        let second = self.readings.checked_sub(first)?;
        if !(2..2 * first).contains(&second) {
            return None;
        }
        let span = |from, to| Some(between(self.totals.get(&from)?, self.totals.get(&to)?));
        self.marked.or_else(|| match second {
            ..4 => span(0, second - 1),
            // `iter_batched` times each iteration separately, so sum both iterations and skip the
            // setup between them.
            _ if first >= 4 && second == 2 * first - 2 => {
                let mut counts = span(1, first - 2)?;
                counts.add(span(first - 1, second - 2)?);
                Some(counts)
            }
            _ => span(1, second - 2),
        })
    }
}

/// The benchmark that a line of output announces.
pub(super) fn announced_benchmark(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("Benchmarking ")?;
    Some(rest.rsplit_once(": Profiling for ")?.0)
}

/// Whether a line of output ends this benchmark.
pub(super) fn is_end_line(line: &str, benchmark: &str) -> bool {
    line.contains(&format!(
        "Benchmarking {benchmark}: Complete (Analysis Disabled)"
    ))
}

/// Returns the name under which the warm counts of `benchmark` appear in the results.
pub(super) fn section_name(benchmark: &str) -> String {
    format!("{benchmark} (warm x2)")
}

pub(super) const ARGUMENT: &str = "--profile-time=1";
/// One second, in TSC ticks.
const SECOND: u64 = machine::devices::TSC_HZ;

#[cfg(test)]
mod tests {
    use super::*;

    fn warm_up(readings: usize, ticks: u64) -> WarmUp<u64> {
        WarmUp::new(
            String::new(),
            FirstCall {
                readings,
                first_tsc: 0,
                ticks,
            },
        )
    }

    #[test]
    fn only_timed_code_of_the_second_benchmark_call_is_counted() {
        // Bit n of the expected value represents the code that runs after clock reading n of the
        // second call.
        for (first, second, expected) in [
            (2, 2, Some(0b1)),
            (4, 4, Some(0b10)),
            (4, 6, Some(0b1010)),
            (5, 6, Some(0b1110)),
            (5, 8, Some(0b11_0110)),
            (4, 0, None),
            (4, 8, None),
            (0, 0, None),
        ] {
            let mut run = warm_up(first, 0);
            for total in std::iter::repeat_n(0, first).chain((0..second).map(|bit| 1 << bit)) {
                run.on_clock_read(total, 0);
            }
            let counts = run.finish(|from, to| Counts {
                program: to - from,
                ..Counts::default()
            });
            assert_eq!(
                counts.map(|counts| counts.program),
                expected,
                "{first} {second}"
            );
        }
    }

    #[test]
    fn warm_up_stops_after_second_call() {
        for (ticks, shift) in [(1000, 0), (5 * SECOND, 5 * SECOND)] {
            let mut run = warm_up(3, ticks);
            let shifts = [7, 8, 7, 7, 8, 8, 7].map(|stack| run.on_clock_read(0, stack));
            assert_eq!(shifts, [shift, 0, 0, 0, 0, 0, 2 * SECOND]);
        }
    }
}
