#![doc = include_str!("../README.md")]
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]

mod daemon;
mod dirty_log;
mod error;
mod events;
pub mod front_end;
mod inflight;
mod listener;
mod memory;
mod messages;
mod ring;
mod session;

pub use daemon::Daemon;
pub use dirty_log::DirtyLog;
pub use error::Error;
pub use listener::Listener;
pub use memory::Memory;
pub use ring::Counters;
pub use vhost;
