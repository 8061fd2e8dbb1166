//! Builds, runs and measures unikernels: applications that boot as guests.
#![forbid(unsafe_code)]

pub mod allocators;
pub mod boot_times;
pub mod calls;
pub mod debian_server;
pub mod graph;
pub mod image;
pub mod kv;
pub mod linux_modules;
pub mod lookup;
pub mod modules;
pub mod on_demand;
pub mod process;
pub mod rates;
pub mod saved;
pub mod systems;
pub mod web;

pub use example_support::load;
pub use linux_guests::{server as guest, unikernel as program};
