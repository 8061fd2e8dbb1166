#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod docker;
pub mod gdb;
pub mod limits;
mod lines;
pub mod on_demand;
pub mod outside;
mod realtime;
pub mod scripted;
pub mod server;
pub mod share;
pub mod size;
pub mod unikernel;

pub use lines::Lines;
pub use linux_images::{
    Error, Flavour, Net, Packed, Result, cache, debian, ext4, host, initramfs, kernel, new_file,
    output,
};
/// The VMM crate whose types appear in this API.
pub use machine;
