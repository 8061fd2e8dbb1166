//! Re-exports `linux-guests` for existing users. New code should depend on that crate.
#![forbid(unsafe_code)]

pub use linux_guests::*;
