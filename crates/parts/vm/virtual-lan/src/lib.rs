#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod fault;
mod lan;
mod link;
mod rng;
mod text;

pub use fault::{Effect, Fault, InvalidFault, Links};
pub use lan::{Arrival, Counters, Lan, NoSuchPort};
pub use link::Link;
pub use rng::SplitMix64;
