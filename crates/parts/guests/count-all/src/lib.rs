#![cfg_attr(feature = "criterion", doc = include_str!("../README.md"))]
#![cfg_attr(
    not(feature = "criterion"),
    doc = "Markers for exact instruction counts."
)]

pub mod marker;
#[cfg(feature = "criterion")]
mod measurement;

use std::hint::black_box;
use std::sync::OnceLock;

#[cfg(feature = "criterion")]
pub use measurement::{Instructions, Start, criterion};

/// Whether this program runs in a guest that counts its instructions.
#[must_use]
pub fn is_counted() -> bool {
    // Cache the result, because CPUID takes microseconds in a virtual machine.
    static IS_COUNTED: OnceLock<bool> = OnceLock::new();
    *IS_COUNTED.get_or_init(|| marker::execute(marker::PROBE, "").is_some())
}

/// Runs `code` as a section called `name`, and returns its result. Outside a guest that counts
/// instructions, it only runs the code.
///
/// Sections of one name are added up, and sections may be nested.
pub fn section<T>(name: &str, code: impl FnOnce() -> T) -> T {
    measure(name, code).0
}

/// Like [`section`], and also returns the number of user and kernel instructions that it executed,
/// if they are counted.
pub fn measure<T>(name: &str, code: impl FnOnce() -> T) -> (T, Option<u64>) {
    if !is_counted() {
        return (code(), None);
    }
    marker::begin(name);
    // Keeps the compiler from moving the work out of the section.
    let result = black_box(black_box(code)());
    (result, marker::execute(marker::END, name))
}
