//! Adds the operations that Linux's virtio-fs driver does not support. The README of `virtio-fs`
//! has the protocol.

use core::ffi::CStr;

use crate::linux::*;
use crate::{flock, submounts};

/// The number of shares and submounts that fit into the tracepoint's filter.
const MOUNTS_MAX: usize = 48;
const IDLE_INTERVAL_MS: i64 = 50;
/// The polling interval after recent work. It is short, because a program that needed the agent for
/// one lock is likely to take another lock soon.
const BUSY_INTERVAL_MS: i64 = 2;
const BUSY_POLLS: u32 = 50;
const OVERLAY_INTERVAL_MS: i64 = 100;

pub fn main(mut arguments: impl Iterator<Item = &'static CStr>) -> Result<()> {
    detach();
    let (mut shares, mut count, mut overlay) = ([(0, c""); MOUNTS_MAX], 0, None);
    while let Some(argument) = arguments.next() {
        if argument == c"--overlay" {
            overlay = arguments.next().map(clone_mount).transpose()?;
        } else {
            shares[count] = (syscall!(OPEN_TREE, AT_FDCWD, argument)?, argument);
            count += 1;
        }
    }
    let mut roots = [0; MOUNTS_MAX];
    let roots = start(&shares[..count], &mut roots)?;
    let mounts = flock::Mounts {
        roots,
        overlay: overlay.map(flock::directory_device).transpose()?,
    };
    if flock::watch(mounts).is_err() {
        send(roots[0], format_args!("no-tracepoint"))?;
    }
    // Remount the overlay in a separate process. A refresh in `serve` can block on a reply that the
    // server sends only after the remount.
    if let Some(overlay) = overlay {
        send(roots[0], format_args!("overlay"))?;
        spawn(|| serve_overlay(roots[0], overlay))?;
    }
    spawn(|| serve(roots)).map(drop)
}

/// Announces the agent to the servers of `shares`, which are mounts with their paths, parents
/// first. Returns the roots of all shares and submounts.
fn start<'a>(shares: &[(Fd, &CStr)], roots: &'a mut [Fd]) -> Result<&'a [Fd]> {
    let mut count = 0;
    for (number, &(mount, path)) in shares.iter().enumerate() {
        if count > number {
            submounts::uncover(mount, path)?;
        }
        let first = count;
        roots[first] = open_root(mount)?;
        count += 1;
        let answer = send(roots[first], format_args!("start"))?;
        for index in 0..answer.as_str().parse().unwrap_or(0) {
            // Ignore errors. The server warns if the guest enters a mount that it cannot see.
            if count + shares.len() - number <= roots.len()
                && let Ok(root) = submounts::attach(mount, &roots[first..count], index)
            {
                roots[count] = root;
                count += 1;
            }
        }
        close(mount);
    }
    Ok(&roots[..count])
}

/// Opens the root of `mount` through a detached copy, which does not keep the original busy.
pub fn open_root(mount: Fd) -> Result<Fd> {
    let copy = syscall!(OPEN_TREE, mount, c"", AT_EMPTY_PATH | OPEN_TREE_CLONE)?;
    open(copy, format_args!("."), O_RDONLY)
}

/// Shields this process from the command's signals and the OOM killer, and closes its streams.
fn detach() {
    let _ = syscall!(SETSID);
    protect();
    (0..10).for_each(close);
}

/// A detached copy of a mount, which does not keep the original busy.
fn clone_mount(path: &CStr) -> Result<Fd> {
    syscall!(OPEN_TREE, AT_FDCWD, path, OPEN_TREE_CLONE)
}

/// Sends a message to the server of `root`, and returns its answer.
pub fn send(root: Fd, message: core::fmt::Arguments<'_>) -> Result<Text> {
    let name = Text::of(format_args!("system.virtio-fs.{message}"));
    Text::filled(|buffer| syscall!(FGETXATTR, root, name.as_c_str(), buffer, TEXT_MAX))
}

fn serve(roots: &[Fd]) -> Result<()> {
    let mut busy_polls = 0_u32;
    loop {
        sleep(match busy_polls {
            0 => IDLE_INTERVAL_MS,
            _ => BUSY_INTERVAL_MS,
        });
        busy_polls = busy_polls.saturating_sub(1);
        for &root in roots {
            let work = send(root, format_args!("poll"));
            for line in work.iter().flat_map(|work| work.as_str().lines()) {
                // Ignore errors, because the file or thread may no longer exist. After any other
                // failure, the server repeats its request.
                let _ = match line.split_once(' ') {
                    Some((thread, request)) => report_signal(root, thread, request),
                    None => {
                        busy_polls = BUSY_POLLS;
                        open(root, format_args!("{line}"), O_RDONLY).map(close)
                    }
                };
            }
        }
    }
}

/// Tells the server if `thread`, which waits for `request`, has a pending signal. A signal shows as
/// a change of the thread's state from `S` to `D`.
fn report_signal(root: Fd, thread: &str, request: &str) -> Result<()> {
    let stat = read(AT_FDCWD, format_args!("/proc/{thread}/stat"))?;
    let mut after_name = stat.as_bytes().rsplit(|&byte| byte == b')');
    if after_name
        .next()
        .is_some_and(|rest| rest.starts_with(b" D"))
    {
        send(root, format_args!("signalled {thread} {request}"))?;
    }
    Ok(())
}

/// Remounts the overlay whenever the server asks for it. This is necessary because overlayfs caches
/// the names in its lower layer until it is remounted.
fn serve_overlay(root: Fd, overlay: Fd) -> Result<()> {
    let remount = || {
        let generation = send(root, format_args!("overlay"))?;
        if !generation.as_bytes().is_empty() {
            let context = syscall!(FSPICK, overlay, c"", FSPICK_EMPTY_PATH)?;
            let result = syscall!(FSCONFIG, context, FSCONFIG_CMD_RECONFIGURE);
            close(context);
            result?;
            send(root, format_args!("remounted {}", generation.as_str()))?;
        }
        Ok(())
    };
    loop {
        sleep(OVERLAY_INTERVAL_MS);
        // Ignore errors. The server repeats its request, and fails the run if no remount succeeds.
        let _: Result<()> = remount();
    }
}
