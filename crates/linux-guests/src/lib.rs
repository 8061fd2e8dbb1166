#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod cache;
pub mod debian;
pub mod docker;
mod error;
pub mod ext4;
pub mod gdb;
mod guest;
pub mod host;
pub mod initramfs;
pub mod kernel;
mod libraries;
pub mod limits;
mod lines;
pub mod new_file;
pub mod on_demand;
pub mod output;
pub mod outside;
mod packed;
mod programs;
mod realtime;
pub mod scripted;
pub mod server;
pub mod share;
pub mod size;
mod skipped;
pub mod unikernel;

pub use error::{Error, Result};
pub use guest::{Flavour, Net};
pub use lines::Lines;
/// The VMM crate whose types appear in this API.
pub use machine;
pub use packed::Packed;
