//! A measurement for criterion: instructions where they are counted, and wall time elsewhere.

use std::cell::Cell;
use std::time::{Duration, Instant};

use criterion::measurement::{Measurement, ValueFormatter, WallTime};
use criterion::{Criterion, Throughput};

use crate::{is_counted, marker};

/// Criterion with the measurement [`Instructions`]. Exact counts need few samples, so that a
/// benchmark takes 0.1 s of the guest's time instead of 8 s. Elsewhere it has the default settings.
#[must_use]
pub fn criterion() -> Criterion<Instructions> {
    let criterion = Criterion::default().with_measurement(Instructions::new());
    if !is_counted() {
        return criterion;
    }
    criterion
        .sample_size(10)
        .nresamples(1001)
        .warm_up_time(Duration::from_millis(10))
        .measurement_time(Duration::from_millis(90))
}

/// Measures user and kernel instructions in a guest that counts them, and nanoseconds of wall time
/// elsewhere.
#[derive(Debug)]
pub struct Instructions {
    is_counted: bool,
    samples: Cell<u32>,
}

/// The beginning of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Start(Option<Instant>);

impl Instructions {
    /// The measurement that suits the machine on which this program runs.
    #[must_use]
    pub fn new() -> Self {
        Self {
            is_counted: is_counted(),
            samples: Cell::new(0),
        }
    }
}

impl Default for Instructions {
    fn default() -> Self {
        Self::new()
    }
}

impl Measurement for Instructions {
    type Intermediate = Start;
    type Value = u64;

    #[inline]
    fn start(&self) -> Start {
        if !self.is_counted {
            return Start(Some(Instant::now()));
        }
        // Leave the section unnamed: the host reads the benchmark's name from criterion's output.
        marker::begin("");
        Start(None)
    }

    #[inline]
    fn end(&self, start: Start) -> u64 {
        match start.0 {
            Some(time) => u64::try_from(time.elapsed().as_nanos()).unwrap_or(u64::MAX),
            None => marker::execute(marker::END, "").unwrap_or(0),
        }
    }

    fn add(&self, one: &u64, other: &u64) -> u64 {
        one.saturating_add(*other)
    }

    fn zero(&self) -> u64 {
        0
    }

    fn to_f64(&self, value: &u64) -> f64 {
        // Criterion divides by the samples' deviation, and panics in its plots if all are equal.
        // Perturb them by less than any digit that it prints.
        let sample = self.samples.replace((self.samples.get() + 1) % 1000);
        *value as f64 * (1.0 + f64::from(sample) * 1e-12)
    }

    fn formatter(&self) -> &dyn ValueFormatter {
        match self.is_counted {
            true => &Formatter,
            false => WallTime.formatter(),
        }
    }
}

struct Formatter;

impl ValueFormatter for Formatter {
    fn scale_values(&self, typical: f64, values: &mut [f64]) -> &'static str {
        let (factor, unit) = match typical {
            ..1e5 => (1.0, "instr"),
            ..1e8 => (1e3, "Kinstr"),
            _ => (1e6, "Minstr"),
        };
        for value in values {
            *value /= factor;
        }
        unit
    }

    fn scale_throughputs(&self, _: f64, of: &Throughput, values: &mut [f64]) -> &'static str {
        let (amount, unit) = match *of {
            Throughput::Bits(bits) => (bits, "instr/bit"),
            Throughput::Bytes(bytes) | Throughput::BytesDecimal(bytes) => (bytes, "instr/B"),
            Throughput::Elements(elements) | Throughput::ElementsAndBytes { elements, .. } => {
                (elements, "instr/elem")
            }
        };
        for value in values {
            *value /= amount.max(1) as f64;
        }
        unit
    }

    fn scale_for_machines(&self, _: &mut [f64]) -> &'static str {
        "instructions"
    }
}
