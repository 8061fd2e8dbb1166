//! The files and directories that a guest has looked up, by node ID.
//!
//! A node is a path, so that a guest can visit more files than a process may keep open.

use std::collections::{HashMap, VecDeque};
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Mode, OFlags, open, openat};
use rustix::io::{Errno, Result};

pub(super) const DESCRIPTORS: &str = "/proc/self/fd";
/// `FUSE_ROOT_ID`.
const ROOT: u64 = 1;
const NODES_MAX: usize = 1 << 20;
/// The files read last stay open, so that programs survive the replacement of their files.
const OPEN_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Nodes {
    root: File,
    known: HashMap<u64, Node>,
    by_path: HashMap<Arc<Path>, u64>,
    /// The latest node ID; IDs are never reused.
    latest: u64,
    /// Open files by node ID, most recently read first.
    open: VecDeque<(u64, File)>,
}

#[derive(Debug)]
struct Node {
    /// The node's path, relative to the shared root.
    path: Arc<Path>,
    /// The device and inode that were found at the node's path.
    identity: (u64, u64),
    /// Lookups that the guest has not forgotten.
    lookups: u64,
}

/// An `O_PATH` descriptor of a node, and the node's attributes.
pub(super) struct Found {
    pub(super) file: File,
    pub(super) metadata: Metadata,
}

impl Found {
    fn new(file: File) -> Result<Self> {
        let errno = |error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
        let metadata = file.metadata().map_err(errno)?;
        Ok(Self { file, metadata })
    }

    /// Opens the node for reading, if it `is_expected`.
    pub(super) fn reopen(&self, is_expected: fn(&Metadata) -> bool) -> Result<File> {
        if !is_expected(&self.metadata) {
            return Err(Errno::INVAL);
        }
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        Ok(open(self.link(), flags, Mode::empty())?.into())
    }

    /// A path that leads to exactly this file.
    pub(super) fn link(&self) -> String {
        format!("{DESCRIPTORS}/{}", self.file.as_raw_fd())
    }
}

impl Nodes {
    pub(super) fn new(root: File) -> Self {
        Self {
            root,
            known: HashMap::new(),
            by_path: HashMap::new(),
            latest: ROOT,
            open: VecDeque::new(),
        }
    }

    /// Drops all nodes except the root.
    pub(super) fn clear(&mut self) {
        self.known.clear();
        self.by_path.clear();
        self.open.clear();
    }

    /// Finds `name` in the directory `parent`; returns its node and its attributes.
    pub(super) fn look_up(&mut self, parent: u64, name: &[u8]) -> Result<(u64, Metadata)> {
        if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
            return Err(Errno::INVAL);
        }
        let name = Path::new(std::ffi::OsStr::from_bytes(name));
        let file = match parent {
            ROOT => step(&self.root, name)?,
            _ => step(&self.find(parent)?.file, name)?,
        };
        let found = Found::new(file)?.metadata;
        let path: Arc<Path> = match self.known.get(&parent) {
            Some(parent) => parent.path.join(name).into(),
            None => name.into(),
        };
        if let Some(&number) = self.by_path.get(&path)
            && let Some(node) = self.known.get_mut(&number)
            && node.identity == identity(&found)
        {
            node.lookups += 1;
            return Ok((number, found));
        }
        if self.known.len() == NODES_MAX {
            return Err(Errno::NFILE);
        }
        self.latest += 1;
        self.by_path.insert(Arc::clone(&path), self.latest);
        let node = Node {
            path,
            identity: identity(&found),
            lookups: 1,
        };
        self.known.insert(self.latest, node);
        Ok((self.latest, found))
    }

    /// Decrements a node's lookup count, and drops the node at zero.
    pub(super) fn forget(&mut self, number: u64, lookups: u64) {
        let Some(node) = self.known.get_mut(&number) else {
            return;
        };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups > 0 {
            return;
        }
        // A newer node may have the same path.
        if self.by_path.get(&node.path) == Some(&number) {
            self.by_path.remove(&node.path);
        }
        self.known.remove(&number);
        self.open.retain(|(open, _)| *open != number);
    }

    /// Follows the node's path. `ESTALE` makes Linux look the name up again.
    pub(super) fn find(&self, number: u64) -> Result<Found> {
        let mut here = step(&self.root, Path::new("."))?;
        if number == ROOT {
            return Found::new(here);
        }
        let node = self.known.get(&number).ok_or(Errno::STALE)?;
        for name in node.path.iter() {
            here = step(&here, name.as_ref()).map_err(|error| match error {
                Errno::NOENT | Errno::NOTDIR => Errno::STALE,
                error => error,
            })?;
        }
        let found = Found::new(here)?;
        match identity(&found.metadata) == node.identity {
            true => Ok(found),
            false => Err(Errno::STALE),
        }
    }

    /// The node opened for reading, if it is a regular file.
    pub(super) fn file(&mut self, number: u64) -> Result<&File> {
        let at = self.open.iter().position(|(open, _)| *open == number);
        let open = match at.and_then(|at| self.open.remove(at)) {
            Some(open) => open,
            None => (number, self.find(number)?.reopen(Metadata::is_file)?),
        };
        self.open.truncate(OPEN_MAX - 1);
        self.open.push_front(open);
        Ok(&self.open[0].1)
    }
}

/// Opens `name` in `folder` without following a link, and without any effect on a device or pipe.
fn step(folder: &File, name: &Path) -> Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(folder, name, flags, Mode::empty())?.into())
}

fn identity(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
