#![doc = include_str!("../README.md")]
//!
//! # Safety
//!
//! All functions have the same contract. A pointer is null, or valid for what Unicorn's header says
//! that the function reads or writes. A callback has the signature of its hook type, and returns
//! normally. One thread at a time uses an engine, except for [`uc_emu_stop`].
#![expect(
    clippy::cast_possible_truncation,
    reason = "the host has 64 bits, and registers are truncated on purpose"
)]

mod context;
mod engine;
mod ffi;
mod registers;
mod status;

pub use context::Context;
pub use engine::{Engine, MmioRead, MmioWrite};
pub use ffi::{Handle, Out, context::*, control::*, engine::*, memory::*, registers::*};
pub use status::Status;
