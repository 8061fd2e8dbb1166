//! The tracepoint `flock_lock_inode`, through a perf event for each CPU.

use core::fmt::Write;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::flock::{Caller, Mounts, directory_device};
use crate::linux::*;

pub fn id() -> Result<u64> {
    let context = syscall!(FSOPEN, c"tracefs")?;
    syscall!(FSCONFIG, context, FSCONFIG_CMD_CREATE)?;
    let tracefs = syscall!(FSMOUNT, context)?;
    let id = read(tracefs, format_args!("events/filelock/flock_lock_inode/id"))?;
    [context, tracefs].into_iter().for_each(close);
    id.as_str().trim_end().parse().map_err(|_| EINVAL)
}

/// Opens a disabled perf event to register the tracepoint in advance. Opening the first event is
/// slow, because it patches the kernel's code.
pub fn register() -> Result<Fd> {
    let attributes = [PERF_TYPE_TRACEPOINT, id()?, 0, 0, 0, PERF_DISABLED, 0, 0];
    syscall!(
        PERF_EVENT_OPEN,
        &attributes,
        -1,
        0,
        -1,
        PERF_FLAG_FD_CLOEXEC
    )
}

/// Opens an event that sends SIGIO to this process group for each lock in `mounts`.
pub fn open_event(id: u64, cpu: usize, mounts: Mounts<'_>) -> Result<Fd> {
    // `struct perf_event_attr`: a sample and a wakeup for each hit.
    let attributes = [PERF_TYPE_TRACEPOINT, id, 1, PERF_SAMPLE_TID, 0, 0, 1, 0];
    let event = syscall!(PERF_EVENT_OPEN, &attributes, -1, cpu as i64, -1)?;
    let set_filter = |flags| {
        // Filter out unlocks caused by `close`, which the server detects by itself, and the agent's
        // own unlocks, which must not be forwarded.
        let mut filter = Text::of(format_args!(
            "ret == 0 && !({flags} & {FL_CLOSE}) && comm != \"share-agent\" && ("
        ));
        for &root in mounts.roots {
            let _ = write!(filter, "s_dev == {} || ", directory_device(root)?);
        }
        // overlayfs marks the files of its lower layer in the top bits of the inode number.
        let (overlay, lower) = (mounts.overlay.unwrap_or(0), 1_u64 << 60);
        let _ = write!(filter, "(s_dev == {overlay} && i_ino >= {lower}))");
        syscall!(IOCTL, event, PERF_EVENT_IOC_SET_FILTER, filter.as_c_str())
    };
    // Try both names of the field, because Linux 6.9 renamed `fl_flags` to `flags`.
    set_filter("fl_flags").or_else(|_| set_filter("flags"))?;
    syscall!(FCNTL, event, F_SETOWN, -syscall!(GETPGRP)?)?;
    syscall!(FCNTL, event, F_SETFL, O_ASYNC)?;
    Ok(event)
}

/// The ring buffer of a perf event: a control page and one page of records. A child process does
/// not inherit the mapping.
#[derive(Clone, Copy)]
pub struct Ring(&'static [[AtomicU64; 512]; 2]);

impl Ring {
    pub fn map(event: Fd) -> Result<Self> {
        let address = syscall!(MMAP, 0, 8192, PROT_READ_WRITE, MAP_SHARED, event)?;
        // SAFETY: The mapping has this size, and is never removed.
        Ok(Self(unsafe { &*(address as *const _) }))
    }

    pub fn has_records(&self) -> bool {
        let control = &self.0[0];
        control[DATA_HEAD].load(Ordering::Acquire) != control[DATA_TAIL].load(Ordering::Acquire)
    }

    /// Calls `handle` for each sample in the ring. A record is removed only after `handle` returns,
    /// so [`has_records`](Self::has_records) stays true until then.
    pub fn drain(&self, mut handle: impl FnMut(Caller)) {
        let [control, records] = self.0;
        let word = |at: u64| records[at as usize / 8 % records.len()].load(Ordering::Relaxed);
        while self.has_records() {
            let at = control[DATA_TAIL].load(Ordering::Relaxed);
            let (header, ids) = (word(at), word(at + 8) as i64);
            if header as u32 == PERF_RECORD_SAMPLE {
                let (process, thread) = (ids & 0xffff_ffff, ids >> 32);
                handle(Caller { process, thread });
            }
            control[DATA_TAIL].store(at + (header >> 48), Ordering::Release);
        }
    }
}
