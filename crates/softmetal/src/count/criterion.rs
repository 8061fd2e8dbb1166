//! Counts criterion benchmarks without changes to their source code.
//!
//! With `--test` criterion runs each benchmark once, between the lines `Testing NAME` and
//! `Success`. It reads the clock four times there: before the setup, before and after the measured
//! code, and at the end. The second and the second-to-last readings therefore delimit the measured
//! code.

use std::collections::VecDeque;

use super::results::Counts;
use super::warm_up::FirstCall;

/// A running benchmark, with the totals `T` at some of its clock readings.
#[derive(Debug)]
pub(super) struct Benchmark<T> {
    name: String,
    /// The counts between the benchmark's explicit markers, if any. Markers are more precise than
    /// clock readings.
    pub(super) marked: Option<Counts>,
    /// How many lines that look like criterion's end line the program itself prints after this
    /// benchmark.
    false_ends: usize,
    /// The results as they stood at each of the last `false_ends + 1` output lines that looked like
    /// the benchmark's end line.
    ends: VecDeque<(Counts, FirstCall)>,
    pub(super) call: FirstCall,
    start: T,
    /// The totals at up to four clock readings: the first two, and the two most recent.
    readings: Vec<T>,
}

impl<T> Benchmark<T> {
    pub(super) fn new(name: &str, false_ends: usize, start: T) -> Self {
        Self {
            name: name.to_owned(),
            marked: None,
            false_ends,
            ends: VecDeque::new(),
            call: FirstCall::default(),
            start,
            readings: Vec::new(),
        }
    }

    pub(super) fn on_clock_read(&mut self, totals: T) {
        if self.readings.len() == 4 {
            self.readings.remove(2);
        }
        self.readings.push(totals);
    }

    pub(super) fn on_possible_end(&mut self, end: &T, between: impl Fn(&T, &T) -> Counts) {
        if self.ends.len() > self.false_ends {
            self.ends.pop_front();
        }
        let (from, to) = self.measured_range(end);
        let counts = self.marked.clone().unwrap_or_else(|| between(from, to));
        self.ends.push_back((counts, self.call));
    }

    /// Returns the name and the results, unless the benchmark's end was not seen.
    pub(super) fn finish(mut self) -> Option<(String, Counts, FirstCall)> {
        let (counts, call) = self.ends.pop_front()?;
        (self.ends.len() == self.false_ends).then_some((self.name, counts, call))
    }

    /// Returns the totals at the start and end of the measured code. `end` is the total at the end
    /// of the benchmark.
    fn measured_range<'a>(&'a self, end: &'a T) -> (&'a T, &'a T) {
        match &self.readings[..] {
            [_, from, to, _] => (from, to),
            // With fewer than four readings, the benchmark uses `iter_custom` and measures
            // something other than time.
            [from, .., to] => (from, to),
            _ => (&self.start, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_range_excludes_first_and_last_clock_readings() {
        for (readings, expected) in [(0, (0, 99)), (2, (1, 2)), (4, (2, 3)), (9, (2, 8))] {
            let mut benchmark = Benchmark::new("", 0, 0);
            for reading in 1..=readings {
                benchmark.on_clock_read(reading);
            }
            let (from, to) = benchmark.measured_range(&99);
            assert_eq!((*from, *to), expected, "{readings}");
        }
    }
}
