//! The crate's tests, as one program.
#![cfg(target_os = "linux")]

mod daemon;
mod dpdk;
mod forgetful;
