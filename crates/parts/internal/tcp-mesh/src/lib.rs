#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod accept;
mod dial;
pub mod frame;
mod inbox;

pub use accept::{Acceptor, Listener};
pub use dial::{dial, retry};
pub use inbox::Inbox;
