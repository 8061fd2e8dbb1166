//! Lossless writes to standard output and standard error, for programs. Our libraries use `log`.
//!
//! The parent process may have made them non-blocking, as Node.js and some CI runners do. A write
//! to a full pipe then fails, and `print!` and `eprintln!` lose bytes or panic.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::error::ErrorContext;

/// A write of at most this size does not block once a pipe has room.
const PIPE_BUF: usize = 4096;
/// How long a reader may pause once the deadline has passed.
const PAUSE_MAX: Duration = Duration::from_secs(2);

static DEADLINE: OnceLock<Instant> = OnceLock::new();
static HAS_STALLED: AtomicBool = AtomicBool::new(false);

/// Makes writes fail if their reader has stalled after `deadline`. Only the first call counts.
#[doc(hidden)]
pub fn set_deadline(deadline: Instant) {
    DEADLINE.get_or_init(|| deadline);
}

/// Writes all of `bytes`, blocking if the reader is slow.
///
/// # Errors
///
/// The I/O error, and the number of bytes written before it.
pub fn write_all(to: impl AsFd, bytes: &[u8]) -> Result<(), (io::Error, usize)> {
    let deadline = DEADLINE.get().copied();
    let mut written = 0;
    while written < bytes.len() {
        let mut rest = &bytes[written..];
        if deadline.is_some() {
            await_room(&to, deadline).map_err(|error| (error, written))?;
            rest = &rest[..rest.len().min(PIPE_BUF)];
        }
        match rustix::io::write(&to, rest) {
            Ok(count) => written += count,
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => await_room(&to, deadline).map_err(|error| (error, written))?,
            Err(errno) => return Err((errno.into(), written)),
        }
    }
    Ok(())
}

fn await_room(to: impl AsFd, deadline: Option<Instant>) -> io::Result<()> {
    let pause = match HAS_STALLED.load(Ordering::Relaxed) {
        true => Duration::ZERO,
        false => PAUSE_MAX,
    };
    let end = deadline.and_then(|deadline| deadline.max(Instant::now()).checked_add(pause));
    loop {
        let left = end.map(|end| end.saturating_duration_since(Instant::now()));
        let left = left.and_then(|left| Timespec::try_from(left).ok());
        match poll(&mut [PollFd::new(&to, PollFlags::OUT)], left.as_ref()) {
            Ok(0) => break,
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    HAS_STALLED.store(true, Ordering::Relaxed);
    let text = "its reader had stalled at the timeout";
    Err(io::Error::new(io::ErrorKind::TimedOut, text))
}

/// Checks early that an output file is writable, without truncating it.
///
/// # Errors
///
/// If the file cannot be opened for writing.
pub fn can_write(file: Option<&PathBuf>) -> crate::Result<()> {
    // Do not test-open a FIFO. Closing it would send EOF to its reader, and the real open would
    // then block forever.
    let is_fifo = |path: &PathBuf| path.metadata().is_ok_and(|file| file.file_type().is_fifo());
    if let Some(path) = file.filter(|path| !is_fifo(path)) {
        let opened = File::options().create(true).append(true).open(path);
        opened.doing(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// Writes a line to standard error, or buffers it after [`hold_back`]. Write errors are ignored.
pub fn say(line: impl Display) {
    match &mut *lock_held_output() {
        Some(lines) => lines.push_str(&format!("{line}\n")),
        None => complain(line),
    }
}

/// Writes a line to standard error, bypassing the buffer.
pub fn complain(line: impl Display) {
    let _ = write_all(io::stderr(), format!("{line}\n").as_bytes());
}

/// Starts buffering the lines of [`say`], so that a successful run shows only the guest's output.
pub fn hold_back() {
    lock_held_output().get_or_insert_default();
}

/// Prints the buffered lines and stops buffering.
pub fn let_out() {
    let lines = lock_held_output().take();
    if let Some(lines) = lines {
        let _ = write_all(io::stderr(), lines.as_bytes());
    }
}

fn lock_held_output() -> MutexGuard<'static, Option<String>> {
    static HELD: Mutex<Option<String>> = Mutex::new(None);
    HELD.lock()
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

    use super::*;

    #[test]
    fn writability_check_keeps_fifo_reader_connected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fifo");
        mkfifoat(CWD, &path, Mode::RWXU).unwrap();
        let reader = open(&path, OFlags::NONBLOCK, Mode::empty()).unwrap();
        can_write(Some(&path)).unwrap();
        let mut events = [PollFd::new(&reader, PollFlags::IN)];
        assert_eq!(poll(&mut events, Some(&Timespec::default())), Ok(0));
    }
}
