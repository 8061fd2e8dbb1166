#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "system calls pass all arguments in 64-bit registers"
)]

mod broker;
mod error;
mod protocol;
mod sandbox;
mod start;

pub use sandbox::serve_vm;
pub use start::start_broker;

const PAGE: u64 = 4096;
const HUGE_PAGE: u64 = 2 << 20;
