#![doc = include_str!("../doc/stubs.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "system calls have their numbers, flags and lengths in words of the host's"
)]

mod code;
mod commands;
mod context;
mod control;
mod error;
mod filter;
mod frame;
mod image;
mod layout;
mod process;
mod processor;
mod stops;
mod stub;
#[cfg(test)]
mod tests;
mod watchdog;

pub use context::{Context, Exit, Rights, Selectors};
pub use error::StubError;
pub use process::hides_cpuid;
pub use processor::OneProcessor;
pub use stub::{FILES_MAX, Stub};
