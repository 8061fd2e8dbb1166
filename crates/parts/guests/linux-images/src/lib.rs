#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "full"),
    allow(dead_code, unused_imports, reason = "what only that feature uses")
)]

pub mod cache;
pub mod debian;
mod error;
#[cfg(feature = "full")]
pub mod ext4;
mod guest;
pub mod host;
pub mod initramfs;
pub mod kernel;
mod libraries;
pub mod new_file;
pub mod output;
#[cfg(feature = "full")]
mod packed;
mod programs;
mod skipped;

pub use error::{Error, Result};
pub use guest::{Flavour, Net};
#[cfg(feature = "full")]
pub use packed::Packed;

/// Helpers that `linux-guests` shares with this crate. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::debian::modules::name as module_name;
    pub use crate::error::ErrorContext;
    pub use crate::programs::{command, find as find_program};
    pub use crate::skipped::SkippedFiles;
}
