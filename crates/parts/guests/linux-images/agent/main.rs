//! The guest's agent, which has three uses.
//!
//! - `guest-agent --supervise [DEVICE]` runs the host's command, and powers off.
//! - `share-agent [--overlay DIR] MOUNT...` serves virtio-fs mounts, of which the first has the
//!   overlay's lower layer. It exits when its background processes are ready.
//! - `share-agent --swap DEVICE DIR` lets the tmpfs at `DIR` swap to `DEVICE`, in the background.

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
mod swap;
mod tracepoint;

use core::ffi::CStr;

fn main(arguments: impl Iterator<Item = &'static CStr>) -> linux::Result<()> {
    let mut arguments = arguments.peekable();
    if arguments.next_if_eq(&c"--supervise").is_some() {
        return supervisor::main(arguments.next());
    }
    if arguments.next_if_eq(&c"--swap").is_some() {
        let device = arguments.next().ok_or(linux::EINVAL)?;
        return swap::main(device, arguments.next().ok_or(linux::EINVAL)?);
    }
    shares::main(arguments)
}
