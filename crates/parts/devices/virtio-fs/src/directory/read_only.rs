//! The server for a directory that rarely changes, such as `/usr`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use host_directory::View;

use super::lookup::{Caching, Static};
use super::nodes::ROOT;
use super::{Directory, DirectoryState, Guest};
use crate::{Request, Server};

/// A read-only FUSE server for a host directory whose files the guest caches. The guest can read
/// everything inside the directory, and nothing outside it.
///
/// This server needs fewer requests than a read-only [`Directory`], but the guest misses changes to
/// cached files: see [`with_static_trees`](Self::with_static_trees).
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
    /// See [`Directory::open`].
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        let mut directory = Directory::open(path, true)?;
        directory.static_part = Static::Everything;
        directory.nodes.get(ROOT)?.caching = Caching::Static;
        Ok(Self {
            directory,
            directories_closed_at: Instant::now(),
        })
    }

    /// Maps the `host` user and group to the `guest` user and group. Both arguments are
    /// `(UID, GID)`.
    #[must_use]
    pub fn with_mapped_owner(mut self, host: (u32, u32), guest: (u32, u32)) -> Self {
        self.directory = self.directory.with_mapped_owners(host, guest);
        self
    }

    /// Restricts caching to the given entries of the root directory, such as `usr`, which the guest
    /// may then cache for 5 s. If the host changes a cached file, all replies to the [`Guest`] are
    /// delayed until the cached entry has expired. All other files are as coherent as in a
    /// [`Directory`].
    #[must_use]
    pub fn with_static_trees(mut self, names: &[&str]) -> Self {
        let names = names.iter().map(|name| name.as_bytes().into());
        self.directory.static_part = Static::Trees(names.collect());
        self
    }

    /// Names the directories, relative to the root, on which the guest mounts others. Paths through
    /// them then need no requests: the guest keeps their names and their ancestors', and caches
    /// their attributes for a second.
    #[must_use]
    pub fn with_mount_points(mut self, paths: Vec<PathBuf>) -> Self {
        self.directory.covered = paths;
        self
    }

    /// See [`Directory::with_view`].
    #[must_use]
    pub fn with_view(mut self, view: View) -> Self {
        self.directory = self.directory.with_view(view);
        self
    }

    /// Returns whether the guest caches all files. Such a guest rarely sends FORGET requests.
    #[must_use]
    pub fn is_static(&self) -> bool {
        self.directory.static_part == Static::Everything
    }

    /// See [`Directory::with_guest`].
    #[must_use]
    pub fn with_guest(mut self, guest: &Guest) -> Self {
        self.directory = self.directory.with_guest(guest);
        self
    }

    /// See [`Directory::take_write_back_error`].
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.directory.take_write_back_error()
    }

    /// Returns the underlying server, which gives access to the lock waiters and warnings.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns the guest's nodes, open files and locks.
    ///
    /// # Errors
    ///
    /// See [`Directory::state`].
    pub fn state(&mut self) -> io::Result<DirectoryState> {
        self.directory.state()
    }

    /// Replaces the session by a saved one.
    ///
    /// # Errors
    ///
    /// See [`Directory::restore`].
    pub fn restore(&mut self, state: &DirectoryState) -> io::Result<()> {
        self.directory.restore(state)
    }

    /// See [`Directory::is_mounted`].
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        self.directory.is_mounted()
    }
}

impl Server for ReadOnlyFolder {
    fn handle(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<(), u16> {
        if self.directories_closed_at.elapsed() > Duration::from_secs(1) {
            self.directories_closed_at = Instant::now();
            self.directory.nodes.close_static_directories();
        }
        self.directory.handle(request, reply)
    }
}
