//! Code that the benchmarks share. Each `benches/<crate>.rs` measures one crate.

use std::sync::atomic::{AtomicU64, Ordering};

/// Makes sure that the examples in the main README and in the crates' guide compile.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../crates/README.md")]
pub struct Guide;

/// The command line of a benchmark: with `--test` it only shows that it runs, and words select the
/// measurements whose name contains one of them.
#[derive(Debug)]
pub struct Call {
    is_test: bool,
    words: Vec<String>,
}

impl Call {
    /// Reads the program's arguments.
    #[must_use]
    pub fn read() -> Self {
        let mut call = Self {
            is_test: false,
            words: Vec::new(),
        };
        let mut arguments = std::env::args().skip(1);
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--test" => call.is_test = true,
                // `cargo bench` passes criterion's options to every bench.
                "--save-baseline" | "--baseline" | "--load-baseline" | "--sample-size"
                | "--warm-up-time" | "--measurement-time" | "--profile-time" => {
                    _ = arguments.next();
                }
                option if option.starts_with('-') => {}
                _ => call.words.push(argument),
            }
        }
        call
    }

    /// Returns the given number of rounds, or one with `--test`.
    #[must_use]
    pub fn rounds<T: From<u8>>(&self, count: T) -> T {
        if self.is_test { T::from(1) } else { count }
    }

    /// Returns the given size, or a hundredth of it with `--test`.
    #[must_use]
    pub fn size(&self, whole: u64) -> u64 {
        if self.is_test { whole / 100 } else { whole }
    }

    /// Whether to run the measurement with this name.
    #[must_use]
    pub fn chooses(&self, name: &str) -> bool {
        self.words.is_empty() || self.words.iter().any(|word| name.contains(word))
    }
}

/// Page numbers in an order that hardware prefetchers cannot predict (Knuth's MMIX generator).
#[derive(Debug)]
pub struct Pages {
    state: u64,
    mask: u64,
}

impl Pages {
    /// Numbers below `pages`, a power of two. Each sequence starts at a different position;
    /// otherwise large tables would already be in the cache.
    #[must_use]
    pub fn new(pages: u64) -> Self {
        static BEGUN: AtomicU64 = AtomicU64::new(0);
        Self {
            state: BEGUN.fetch_add(1, Ordering::Relaxed) << 40,
            mask: pages - 1,
        }
    }

    /// Returns the next number.
    #[inline]
    pub fn draw(&mut self) -> u64 {
        self.state = self
            .state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        self.state >> 33 & self.mask
    }
}

/// User and system time of this process: fields 14 and 15 of proc(5)'s stat, in hundredths of a
/// second on Linux.
#[must_use]
pub fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("Linux");
    let after_name = stat.rsplit_once(')').expect("a name").1;
    let ticks: f64 = after_name
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(|field| field.parse::<f64>().expect("a number"))
        .sum();
    ticks / 100.0
}

/// Distributes numbers as a hash would.
#[must_use]
pub fn spread(number: u64) -> u64 {
    let number = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (number ^ (number >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16
}
