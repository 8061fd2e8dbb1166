//! The guest's agent, which has two uses.
//!
//! - `guest-agent --supervise [DEVICE]` runs the host's command, and powers off.
//! - `share-agent [--overlay DIR] MOUNT...` serves virtio-fs mounts, of which the first has the
//!   overlay's lower layer. It exits when its background processes are ready.

#![no_std]
#![no_main]

#[macro_use]
mod linux;
mod flock;
mod plan;
mod runtime;
mod shares;
mod submounts;
mod supervisor;
mod tracepoint;

use core::ffi::CStr;

fn main(arguments: impl Iterator<Item = &'static CStr>) -> linux::Result<()> {
    let mut arguments = arguments.peekable();
    match arguments.next_if_eq(&c"--supervise") {
        Some(_) => supervisor::main(arguments.next()),
        None => shares::main(arguments),
    }
}
