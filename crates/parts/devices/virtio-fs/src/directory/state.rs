//! Saves and restores a mounted directory.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;

use host_directory::{Lock, host};
use rustix::fs::{FileType, MemfdFlags, OFlags, memfd_create};
use rustix::io::Errno;

use super::Directory;
use super::leases::LeaseState;
use super::lookup::{Caching, Static};
use super::nodes::{NODES_MAX, Node, ROOT};
use super::open::Handle;
use super::page_cache::{PageCache, Version, file_version};

/// The maximum total size of the open but deleted files whose contents a saved state can hold.
const DELETED_MAX: u64 = 64 << 20;
/// The maximum value of a restored counter, which leaves room to increment it without overflow.
const COUNT_MAX: u64 = 1 << 62;

/// The saved state of a [`Directory`]. It is untrusted until [`Directory::restore`] has validated
/// it.
///
/// Files are identified by their paths. The contents are saved only for files that are open but
/// deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DirectoryState {
    is_mounted: bool,
    has_agent: bool,
    has_overlay: bool,
    has_streams: bool,
    leases: Vec<LeaseState>,
    root_locks: Vec<Lock>,
    latest_node: u64,
    latest_handle: u64,
    grants: u64,
    /// The device numbers of the file systems mounted below the root. Their order matters, because
    /// a device's index is encoded in the inode numbers that the guest sees.
    devices: Vec<u64>,
    nodes: Vec<NodeState>,
    handles: Vec<(u64, Handle)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct NodeState {
    id: u64,
    names: Vec<(u64, Box<[u8]>)>,
    lookups: u64,
    kind: u32,
    caching: Caching,
    reported: Option<Version>,
    pages: PageCache,
    content: Option<Vec<u8>>,
    /// Set only for an open file that has a name.
    fingerprint: Option<Fingerprint>,
    locks: Vec<Lock>,
    is_reserved: bool,
}

/// Identifies a file after a restore: by its inode on the same host, or by its size and mtime if it
/// was copied to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Fingerprint {
    /// The inode number and the creation time. The time is included because inode numbers are
    /// reused.
    inode: (u64, host::Time),
    version: Version,
}

impl Fingerprint {
    fn matches(self, other: Self) -> bool {
        // Also accept an mtime truncated to whole seconds, because archive formats drop the
        // fraction.
        let (size, (seconds, _)) = self.version;
        self.inode == other.inode || [self.version, (size, (seconds, 0))].contains(&other.version)
    }
}

impl Directory {
    /// Returns the guest's nodes, open files and locks.
    ///
    /// # Errors
    ///
    /// If the host has moved an open file, or the open files that are deleted exceed 64 MiB.
    pub fn state(&mut self) -> io::Result<DirectoryState> {
        if self.private.is_some() && self.is_mounted {
            return Err(io::Error::other("a private directory is mounted"));
        }
        let mut ids: Vec<_> = self
            .nodes
            .iter()
            .map(|(id, _)| id)
            .filter(|&id| id != ROOT)
            .collect();
        ids.sort_unstable();
        let mut room = DELETED_MAX;
        let nodes = ids.into_iter().map(|id| {
            self.node_state(id, &mut room)
                .map_err(|error| self.open_file_error(id, "save", &error))
        });
        let nodes = nodes.collect::<io::Result<_>>()?;
        let mut handles = Vec::from_iter(self.handles.open.clone());
        handles.sort_unstable_by_key(|handle| handle.0);
        let guest = self.guest.state();
        Ok(DirectoryState {
            is_mounted: self.is_mounted,
            has_agent: self.agent.exists,
            has_overlay: guest.watches.has_overlay,
            has_streams: self.has_streams,
            leases: self.leases.state(),
            root_locks: self.held_locks(ROOT),
            latest_node: self.nodes.latest,
            latest_handle: self.handles.latest,
            grants: guest.grants,
            devices: self.devices[1..].into(),
            nodes,
            handles,
        })
    }

    fn node_state(&mut self, id: u64, room: &mut u64) -> io::Result<NodeState> {
        let mut names = self.nodes.get(id)?.names.clone();
        // Save only the names that still refer to this node. A name that the host has reused would
        // lead to the wrong file after a restore.
        let mut indexes = 0..;
        names.retain(|_| {
            indexes
                .next()
                .is_some_and(|index| self.nodes.open_name(id, index).is_ok())
        });
        let is_deleted = names.is_empty() && self.nodes.get(id)?.opens > 0;
        let content = is_deleted
            .then(|| self.deleted_content(id, room))
            .transpose()?;
        let is_reopened = !is_deleted && self.nodes.get(id)?.opens > 0;
        let fingerprint = is_reopened.then(|| self.fingerprint(id)).transpose()?;
        let node = self.nodes.get(id)?;
        Ok(NodeState {
            id,
            names,
            lookups: node.lookups,
            kind: node.kind.as_raw_mode(),
            caching: node.caching,
            reported: node.reported,
            pages: node.pages.clone(),
            content,
            fingerprint,
            locks: self.held_locks(id),
            is_reserved: self.locks.is_reserved(id),
        })
    }

    fn held_locks(&self, id: u64) -> Vec<Lock> {
        let locks = self.locks.files.get(&id);
        locks.map(|locks| locks.held().into()).unwrap_or_default()
    }

    fn fingerprint(&mut self, id: u64) -> io::Result<Fingerprint> {
        let status = self.status(id)?;
        Ok(Fingerprint {
            inode: (status.stx_ino, host::time(status.stx_btime)),
            version: file_version(&status),
        })
    }

    fn deleted_content(&mut self, id: u64, room: &mut u64) -> io::Result<Vec<u8>> {
        let found = match self.nodes.descriptor(id) {
            Ok(found) if host::status(&found)?.stx_nlink == 0 => found,
            Ok(_) | Err(Errno::STALE) => {
                return Err(io::Error::other(
                    "it has moved to a name that the guest does not know; close it first",
                ));
            }
            Err(error) => return Err(error.into()),
        };
        let mut content = Vec::new();
        self.nodes
            .export
            .reopen(&found, OFlags::RDONLY)?
            .take(*room + 1)
            .read_to_end(&mut content)?;
        let too_large = || io::Error::other("deleted files exceed 64 MiB; close them first");
        *room = room
            .checked_sub(content.len() as u64)
            .ok_or_else(too_large)?;
        Ok(content)
    }

    /// Replaces the session by a saved one, opens its files, and takes its locks.
    ///
    /// # Errors
    ///
    /// If the state is invalid, an open file is missing or replaced, or another process holds one
    /// of the locks. The directory is then unmounted.
    pub fn restore(&mut self, state: &DirectoryState) -> io::Result<()> {
        self.end_session();
        if !state.is_valid() {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the saved node IDs or handles are invalid",
            ));
        }
        self.restore_session(state)
            .inspect_err(|_| self.end_session())
    }

    fn restore_session(&mut self, state: &DirectoryState) -> io::Result<()> {
        (self.is_mounted, self.agent.exists) = (state.is_mounted, state.has_agent);
        (self.nodes.latest, self.handles.latest) = (state.latest_node, state.latest_handle);
        self.guest.state().grants = state.grants + 1;
        self.guest.state().watches.has_overlay = state.has_overlay;
        self.lacks_watches = state.is_mounted && matches!(self.static_part, Static::Trees(_));
        self.devices.truncate(1);
        self.devices.extend(&state.devices);
        self.nodes.restore(
            state
                .nodes
                .iter()
                .map(|saved| (saved.id, saved.node()))
                .collect(),
        );
        self.has_streams = state.has_streams;
        self.restore_leases(&state.leases);
        for &(number, handle) in &state.handles {
            if !self.nodes.get(handle.node)?.kind.is_file() {
                return Err(Errno::INVAL.into());
            }
            self.add_handle(number, handle)?;
        }
        for saved in &state.nodes {
            if let Some(content) = &saved.content {
                let mut file = File::from(memfd_create("deleted", MemfdFlags::CLOEXEC)?);
                file.write_all(content)?;
                self.nodes.hold_descriptor(saved.id, Arc::new(file));
            }
        }
        for &(number, handle) in &state.handles {
            let opened = self.descriptor(number).map(drop);
            opened.map_err(|error| {
                self.open_file_error(handle.node, "reopen", &explain_errno(error))
            })?;
        }
        for saved in &state.nodes {
            if let Some(old) = saved.fingerprint
                && !old.matches(self.fingerprint(saved.id)?)
            {
                let error = io::Error::other(
                    "it was replaced; put back the original, or a copy with the same mtime",
                );
                return Err(self.open_file_error(saved.id, "reopen", &error));
            }
            let locked = self.restore_locks(saved.id, saved.is_reserved, &saved.locks);
            locked
                .map_err(|error| self.open_file_error(saved.id, "lock", &explain_errno(error)))?;
            self.publish(saved.id);
        }
        let locked = self.restore_locks(ROOT, false, &state.root_locks);
        locked.map_err(|error| self.open_file_error(ROOT, "lock", &explain_errno(error)))
    }

    fn open_file_error(&self, id: u64, action: &str, error: &io::Error) -> io::Error {
        let path = self.nodes.path(id);
        io::Error::new(
            error.kind(),
            format!("cannot {action} the guest's open file {path:?}: {error}"),
        )
    }
}

impl DirectoryState {
    fn is_valid(&self) -> bool {
        self.latest_node.max(self.latest_handle).max(self.grants) < COUNT_MAX
            && self.latest_node >= ROOT
            && self.nodes.len() < NODES_MAX
            && self.nodes.is_sorted_by(|one, next| one.id < next.id)
            && self
                .nodes
                .iter()
                .all(|node| ROOT < node.id && node.id <= self.latest_node)
            && self.handles.is_sorted_by(|one, next| one.0 < next.0)
            && self
                .handles
                .iter()
                .all(|handle| handle.0 <= self.latest_handle)
    }
}

impl NodeState {
    fn node(&self) -> Node {
        let mut node = Node::new(FileType::from_raw_mode(self.kind));
        for (parent, name) in self.names.iter().rev() {
            node.add_name((*parent, name));
        }
        (node.lookups, node.caching, node.reported) = (self.lookups, self.caching, self.reported);
        node.pages = self.pages.clone();
        node
    }
}

fn explain_errno(error: Errno) -> io::Error {
    match error {
        Errno::STALE => io::Error::new(
            ErrorKind::NotFound,
            "it is missing; share the same directory as before",
        ),
        Errno::AGAIN => io::Error::new(
            ErrorKind::WouldBlock,
            "another process holds the lock; try again when it is free",
        ),
        error => error.into(),
    }
}
