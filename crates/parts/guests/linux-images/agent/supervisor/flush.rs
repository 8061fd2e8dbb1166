//! Flushes the guest's file systems after the command, which may have left some of them hanging.
//!
//! Nothing can interrupt `sync`, so other processes call it, and the supervisor waits for them only
//! while they make progress.

use super::ports::Ports;
use crate::linux::*;

const POLL_INTERVAL_MS: i64 = 100;
/// Polls are counted instead of time, because the clock jumps when the host has stopped the guest.
const IDLE_POLLS_MAX: u32 = 40;
/// The disks that the host serves. A request that is waiting for one of them is not hanging.
const HOST_DISKS: [&str; 2] = ["vd", "sd"];

#[derive(Default)]
pub struct Flusher {
    has_stalled: bool,
}

impl Flusher {
    /// Executes [`FLUSH`](crate::plan::FLUSH).
    pub fn flush(&mut self, ports: &Ports) -> Result<()> {
        if self.has_stalled {
            return Ok(());
        }
        let sync_all = || spawn(|| syscall!(SYNC).map(drop)).map(drop);
        self.has_stalled = !await_children(ports, sync_all)?;
        if self.has_stalled {
            ports.report(format_args!("stalled"));
            // `sync` has stopped at the first file system that hangs.
            await_children(ports, sync_each_mount)?;
        }
        Ok(())
    }
}

fn sync_each_mount() -> Result<()> {
    let buffer = allocate(TABLE_MAX)?;
    for row in read_proc("mounts", buffer)?.lines() {
        let Some(point) = row.split(' ').nth(1) else {
            continue;
        };
        spawn(|| {
            let mount = open(AT_FDCWD, format_args!("{}", Unescaped(point)), O_RDONLY)?;
            syscall!(SYNCFS, mount).map(drop)
        })?;
    }
    Ok(())
}

/// Waits for the processes that `start` creates, and returns whether they have all ended.
fn await_children(ports: &Ports, start: impl FnOnce() -> Result<()>) -> Result<bool> {
    // The reader hangs up when the last copy of the writer is closed.
    let [reader, writer] = pipe()?;
    start()?;
    close(writer);
    let buffer = allocate(TABLE_MAX)?;
    let mut last_activity = None;
    let mut idle_polls = 0;
    while idle_polls < IDLE_POLLS_MAX {
        let mut polled = [reader as i32, POLLIN];
        if syscall!(POLL, &mut polled, 1, POLL_INTERVAL_MS) == Ok(1) {
            return Ok(true);
        }
        let activity = Some(activity(buffer));
        idle_polls += 1;
        if core::mem::replace(&mut last_activity, activity) != activity {
            idle_polls = 0;
            ports.report(format_args!("busy"));
        }
    }
    Ok(false)
}

/// A number that changes while pages are written, or while the host's disks have requests.
fn activity(buffer: &mut [u8]) -> u64 {
    let sum = |row: &str| {
        let numbers = row.split(' ').filter_map(|word| word.parse().ok());
        numbers.fold(0, u64::wrapping_add)
    };
    let is_hosts = |row: &&str| {
        let name = row.split_ascii_whitespace().nth(2).unwrap_or_default();
        HOST_DISKS.iter().any(|prefix| name.starts_with(prefix))
    };
    let disks = read_proc("diskstats", buffer).unwrap_or_default().lines();
    let requests = disks.filter(is_hosts).map(sum).fold(0, u64::wrapping_add);
    let mut counters = read_proc("vmstat", buffer).unwrap_or_default().lines();
    let written = counters.find(|row| row.starts_with("nr_written "));
    requests.wrapping_add(written.map_or(0, sum))
}

/// A path of the mount table, in which a backslash precedes three octal digits.
struct Unescaped<'a>(&'a str);

impl core::fmt::Display for Unescaped<'_> {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let mut parts = self.0.split('\\');
        f.write_str(parts.next().unwrap_or_default())?;
        for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
            let byte = u8::from_str_radix(digits, 8).unwrap_or_default();
            write!(f, "{}{rest}", char::from(byte))?;
        }
        Ok(())
    }
}
