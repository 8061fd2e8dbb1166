//! Keeps two VMs from writing to one image.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use anyhow::{Result, ensure};

/// A lock on the whole image, of the kind that QEMU also respects. It belongs to the open file, so
/// after a crash it lasts until the kernel has finished the daemon's last write.
pub(crate) struct ImageLock {
    image: File,
    timeout: Duration,
    is_held: bool,
}

impl ImageLock {
    pub(crate) fn new(image: File, timeout: Duration) -> Self {
        Self {
            image,
            timeout,
            is_held: false,
        }
    }

    /// Waits for a daemon that is about to end, or to hand the image over.
    pub(crate) fn acquire(&mut self) -> Result<()> {
        if self.is_held {
            return Ok(());
        }
        let deadline = Instant::now() + self.timeout;
        while let Err(error) = self.set(libc::F_WRLCK) {
            ensure!(error.kind() == io::ErrorKind::WouldBlock, error);
            ensure!(
                Instant::now() < deadline,
                "another process uses it: end that process, or choose another image"
            );
            thread::sleep(Duration::from_millis(5));
        }
        self.is_held = true;
        Ok(())
    }

    pub(crate) fn release(&mut self) -> io::Result<()> {
        if mem::take(&mut self.is_held) {
            self.set(libc::F_UNLCK)?;
        }
        Ok(())
    }

    fn set(&self, kind: libc::c_int) -> io::Result<()> {
        let whole_file = libc::flock {
            l_type: kind.try_into().map_err(io::Error::other)?,
            l_whence: 0,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        // SAFETY: The file is open, and this command only reads the `flock`.
        match unsafe { libc::fcntl(self.image.as_raw_fd(), libc::F_OFD_SETLK, &whole_file) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
