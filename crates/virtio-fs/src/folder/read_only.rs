//! The server for a directory that rarely changes, such as `/usr`.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::{Access, Directory};
use crate::{Request, Server};

/// A directory of the host that a guest reads and caches: all its content, and nothing outside of
/// it. It needs fewer requests than a read-only [`Directory`], but misses changes to cached files.
#[derive(Debug)]
pub struct ReadOnlyFolder {
    directory: Directory,
    directories_closed_at: Instant,
}

impl ReadOnlyFolder {
    /// Shares `path`.
    ///
    /// # Errors
    ///
    /// As [`Directory::open`].
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Ok(Self {
            directory: Directory::with_access(path.as_ref(), Access::Static)?,
            directories_closed_at: Instant::now(),
        })
    }

    /// Shows the user and group `host` as those of `guest`. Both are `(UID, GID)`.
    #[must_use]
    pub fn with_mapped_owner(mut self, host: (u32, u32), guest: (u32, u32)) -> Self {
        self.directory = self.directory.with_mapped_owners(host, guest);
        self
    }

    /// As [`Directory::is_mounted`].
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        self.directory.is_mounted()
    }
}

impl Server for ReadOnlyFolder {
    fn handle(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<(), u16> {
        // The guest's names never expire, so only the server can notice a replaced directory.
        if self.directories_closed_at.elapsed() > Duration::from_secs(1) {
            self.directories_closed_at = Instant::now();
            self.directory.nodes.close_directories();
        }
        self.directory.handle(request, reply)
    }
}
