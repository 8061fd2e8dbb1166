#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod applied_index;
pub mod client;
mod error;
pub mod folder;
mod foreign_protocol;
pub mod frame;
pub mod identity;
pub mod lives;
pub mod message;
pub mod names;
mod program;
pub mod protocol;
pub mod recover;
pub mod server;
pub mod store;
pub mod stream;
pub mod tls;

pub use error::Error;
pub use program::{Outcome, Program, Values};
