//! All tests in one program, so that shared code is compiled once.

mod common;
#[cfg(feature = "vm-memory")]
mod guest_memory;
mod in_place;
mod locks;
mod movable;
mod open_errors;
#[cfg(feature = "qcow2")]
mod qcow2;
mod snapshots;
