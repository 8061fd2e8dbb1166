//! Distinguishes criterion's output lines from identical ones that the program prints itself.
//!
//! A run with `--list` prints `NAME: benchmark` instead of running each benchmark, but otherwise
//! behaves like the run with `--test`. It reveals the order of the benchmarks, and the lines that
//! the program itself prints between them. After discounting those lines, a benchmark begins at the
//! first `Testing NAME` and ends at the last `Success`.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The maximum number of benchmarks. It also limits how many lines that look like criterion's the
/// program may print between two benchmarks.
const LINES_MAX: usize = 10_000;

/// The benchmarks that have not begun yet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Listing {
    entries: VecDeque<Entry>,
    /// The lines that the program has printed since the last entry and that look like the start of
    /// a benchmark.
    announcements: Vec<String>,
    is_too_long: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    /// The benchmark's name, preceded by any text that the program has printed on the same line.
    text: String,
    /// How often the program itself prints this benchmark's start line before the benchmark begins.
    false_starts: usize,
    /// How many times the program itself prints a line that looks like criterion's end line after
    /// this benchmark has ended.
    false_ends: usize,
}

impl Listing {
    /// Processes one line of output from the `--list` run.
    pub(super) fn add_line(&mut self, line: &str) {
        let listed = line
            .strip_suffix(": benchmark")
            .or_else(|| line.strip_suffix(": bench"));
        if self.entries.len().max(self.announcements.len()) > LINES_MAX {
            self.is_too_long = true;
        } else if let Some(text) = listed {
            let earlier = self.announcements.drain(..);
            let false_starts = earlier
                .filter(|line| announced_benchmark(line, text).is_some())
                .count();
            self.entries.push_back(Entry {
                text: text.to_owned(),
                false_starts,
                false_ends: 0,
            });
        } else {
            if line.contains(START) {
                self.announcements.push(line.to_owned());
            }
            if let Some(last) = self.entries.back_mut().filter(|_| is_end_line(line)) {
                last.false_ends += 1;
                self.is_too_long |= last.false_ends > LINES_MAX;
            }
        }
    }

    /// Checks whether a line of the `--test` run starts the next benchmark. If so, returns the
    /// benchmark's name, and how many lookalike end lines the program itself prints after that
    /// benchmark.
    pub(super) fn match_start_line<'a>(&mut self, line: &'a str) -> Option<(&'a str, usize)> {
        let next = self.entries.front_mut().filter(|_| !self.is_too_long)?;
        let name = announced_benchmark(line, &next.text)?;
        if next.false_starts > 0 {
            next.false_starts -= 1;
            return None;
        }
        Some((name, self.entries.pop_front()?.false_ends))
    }

    /// Whether all benchmarks have begun.
    pub(super) fn is_finished(&self) -> bool {
        self.entries.is_empty() && !self.is_too_long
    }
}

const START: &str = "Testing ";

/// Returns the benchmark name that `line` announces, if it matches `listed`. Text before the
/// announcement is ignored, since it may differ between runs.
fn announced_benchmark<'a>(line: &'a str, listed: &str) -> Option<&'a str> {
    line.match_indices(START).find_map(|(at, _)| {
        let name = &line[at + START.len()..];
        let before = listed.strip_suffix(name)?;
        (!name.is_empty() && before.is_empty() == (at == 0)).then_some(name)
    })
}

/// Whether a line looks like the end of a benchmark.
pub(super) fn is_end_line(line: &str) -> bool {
    line.ends_with("Success")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_output_is_not_mistaken_for_a_benchmark_start() {
        let mut listing = Listing::default();
        for line in [
            "Testing a",
            "a: benchmark",
            "Testing db",
            "Success",
            "Testing 3 ms... b/1: bench",
        ] {
            listing.add_line(line);
        }
        for (line, expected) in [
            ("Testing a", None),
            ("Testing a", Some(("a", 1))),
            ("Testing 1", None),
            ("Testing db", None),
            ("Testing 4 ms... Testing b/1", Some(("b/1", 0))),
        ] {
            assert!(!listing.is_finished());
            assert_eq!(listing.match_start_line(line), expected, "{line}");
        }
        assert!(listing.is_finished());
    }
}
