//! Benchmarks of criterion, without any change to their source.
//!
//! With `--test` criterion runs each benchmark once, between the lines `Testing NAME` and
//! `Success`. It reads the clock four times there: before the setup, before and after the measured
//! code, and at the end. The second and the last but one stand in for markers.

use std::fs;
use std::path::Path;

use super::warm_up::FirstCall;

/// Whether `cargo bench` would start criterion with this command.
pub(super) fn is_benchmark(program: &Path, arguments: &[String]) -> bool {
    let has_criterion = |bytes: Vec<u8>| memchr::memmem::find(&bytes, b"CRITERION_HOME").is_some();
    arguments.iter().any(|word| word == "--bench") && fs::read(program).is_ok_and(has_criterion)
}

/// Whether the user has chosen a mode in which criterion takes no samples.
pub(super) fn has_mode(arguments: &[String]) -> bool {
    arguments
        .iter()
        .any(|word| word == "--test" || word == "--list")
}

/// The benchmark that a line of output announces.
pub(super) fn announced(line: &str) -> Option<&str> {
    line.strip_prefix("Testing ")?.strip_suffix('\n')
}

/// Whether a line of output ends a benchmark.
pub(super) fn is_end(line: &str) -> bool {
    line.ends_with("Success\n")
}

/// A benchmark that runs, with the totals `T` at some of its readings of the clock.
#[derive(Debug)]
pub(super) struct Benchmark<T> {
    pub(super) name: String,
    /// It has markers, which are more exact.
    pub(super) is_marked: bool,
    pub(super) call: FirstCall,
    start: T,
    /// The totals at the first two and the latest two clock readings.
    readings: Vec<T>,
}

impl<T> Benchmark<T> {
    pub(super) fn new(name: &str, start: T) -> Self {
        Self {
            name: name.to_owned(),
            is_marked: false,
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

    /// The beginning and the end of the measured code, in a benchmark that has ended at `end`.
    pub(super) fn measured<'a>(&'a self, end: &'a T) -> (&'a T, &'a T) {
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
            let mut benchmark = Benchmark::new("", 0);
            for reading in 1..=readings {
                benchmark.on_clock_read(reading);
            }
            let (from, to) = benchmark.measured(&99);
            assert_eq!((*from, *to), expected, "{readings}");
        }
    }
}
