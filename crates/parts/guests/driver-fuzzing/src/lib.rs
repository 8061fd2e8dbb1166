#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod fault;
mod guest;

pub use fault::{Fault, plant};
pub use guest::Target;
