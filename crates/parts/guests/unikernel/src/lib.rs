#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
#![no_std]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![expect(
    clippy::cast_possible_truncation,
    reason = "registers come in halves, and the only target has 64-bit addresses"
)]

#[cfg(feature = "alloc")]
extern crate alloc;

#[macro_use]
mod console;
mod descriptors;
mod exit;
mod fault;
#[cfg(feature = "threads")]
mod guard;
#[cfg(feature = "alloc")]
pub mod heap;
mod image;
#[cfg(feature = "interrupts")]
pub mod interrupts;
#[cfg(feature = "linux")]
pub mod linux;
#[cfg(feature = "net")]
pub mod net;
#[cfg(feature = "paging")]
pub mod paging;
#[cfg(feature = "alloc")]
mod preempt;
mod processor;
#[cfg(feature = "threads")]
mod scheduler;
#[cfg(any(feature = "threads", feature = "paging"))]
mod shared;
#[cfg(feature = "threads")]
mod stack;
mod start;
#[cfg(feature = "threads")]
pub mod sync;
mod tables;
#[cfg(feature = "threads")]
pub mod thread;
#[cfg(feature = "time")]
pub mod time;
#[cfg(feature = "virtio")]
pub mod virtio;

pub use console::Console;
pub use exit::{ExitCode, exit};
pub use start::command_line;

/// The `no_std` equivalents of the traits in `std::io`.
#[cfg(feature = "net")]
pub mod io {
    pub use embedded_io::{BufRead, Error, ErrorKind, Read, Write};
}

/// Items that [`image!`] uses. They are not part of the API.
#[doc(hidden)]
pub mod private {
    pub use crate::exit::panicked;
    pub use crate::start::begin;
    pub use crate::tables::{Entry, ROOT, Table};
}
