//! Benchmarks of criterion, without any change to their source.
//!
//! With `--test` criterion runs each benchmark once, between the lines `Testing NAME` and
//! `Success`. It reads the clock four times there: before the setup, before and after the measured
//! code, and at the end. The second and the second-to-last readings take the place of markers.

use std::collections::VecDeque;

use super::results::Counts;
use super::warm_up::FirstCall;

/// A running benchmark, with the totals `T` at some of its clock readings.
#[derive(Debug)]
pub(super) struct Benchmark<T> {
    name: String,
    /// The sum of its markers, which are more exact than the clock.
    pub(super) marked: Option<Counts>,
    /// The number of lines that the program prints after the benchmark and that look like its end.
    false_ends: usize,
    /// The results at each of the latest `false_ends + 1` possible end lines.
    ends: VecDeque<(Counts, FirstCall)>,
    pub(super) call: FirstCall,
    start: T,
    /// The totals at the first two and the latest two clock readings.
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
        let (from, to) = self.measured(end);
        let counts = self.marked.clone().unwrap_or_else(|| between(from, to));
        self.ends.push_back((counts, self.call));
    }

    /// Returns the name and the results, unless the benchmark's end was not seen.
    pub(super) fn finish(mut self) -> Option<(String, Counts, FirstCall)> {
        let (counts, call) = self.ends.pop_front()?;
        (self.ends.len() == self.false_ends).then_some((self.name, counts, call))
    }

    /// The beginning and the end of the measured code, in a benchmark that has ended at `end`.
    fn measured<'a>(&'a self, end: &'a T) -> (&'a T, &'a T) {
        match &self.readings[..] {
            [_, from, to, _] => (from, to),
            // `iter_custom` with a measurement that is not time.
            [from, .., to] => (from, to),
            _ => (&self.start, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_clock_readings_bound_measurement() {
        for (readings, expected) in [(0, (0, 99)), (2, (1, 2)), (4, (2, 3)), (9, (2, 8))] {
            let mut benchmark = Benchmark::new("", 0, 0);
            for reading in 1..=readings {
                benchmark.on_clock_read(reading);
            }
            let (from, to) = benchmark.measured(&99);
            assert_eq!((*from, *to), expected, "{readings}");
        }
    }
}
