//! Closes the descriptors of idle handles, because all guest processes together are subject to this
//! process's limit.
//!
//! No state of a handle rests on its descriptor: each request has its offset and its append mode,
//! locks have descriptors of their own, and a listing moves to memory. The file is found again by
//! name. If the host has removed that name meanwhile, the handle's requests fail.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use host_directory::host;
use rustix::fs::{FsWord, Mode, OFlags, fstatfs, openat};

use super::Directory;
use super::nodes::ROOT;
use super::open::Purpose;

/// The number of handles that keep their descriptors even if the process is short of them.
const DESCRIPTORS_MIN: usize = 8;
const OVERLAYFS_SUPER_MAGIC: FsWord = 0x794c_7630;
pub(super) const TOO_FEW_DESCRIPTORS: &str =
    "shared files need more descriptors than the host allows: raise `ulimit -Hn`";

/// The path of an evicted file, by which any of the guest's servers can check it for changes.
#[derive(Debug)]
pub(super) struct Location {
    root: Arc<File>,
    names: Vec<Box<[u8]>>,
}

impl Location {
    pub(super) fn open(&self) -> Option<Arc<File>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        self.names.last()?;
        self.names
            .iter()
            .try_fold(Arc::clone(&self.root), |parent, name| {
                let found = openat(parent, host::checked(name).ok()?, flags, Mode::empty());
                Some(Arc::new(found.ok()?.into()))
            })
    }
}

impl Directory {
    /// Closes every descriptor that a shortage could take, so that tests need no shortage.
    #[doc(hidden)]
    pub fn evict_all_descriptors(&mut self) {
        self.evict_handles(|all| all);
        self.nodes.close_named();
    }

    /// Closes idle descriptors when half of the limit is in use. The host assigns the lowest free
    /// number, so the number of the descriptor `new` also accounts for other shared directories.
    pub(super) fn make_room_for(&mut self, new: &File) {
        if u64::from(new.as_raw_fd().cast_unsigned()) > self.nodes.descriptors_max / 2 {
            self.evict_handles(|all| all.saturating_sub(DESCRIPTORS_MIN) / 2);
        }
    }

    /// Tries to close the least recently used descriptors, `count(all)` of them.
    fn evict_handles(&mut self, count: fn(usize) -> usize) {
        let listings = self
            .listings
            .last_uses
            .iter()
            .map(|(&number, &last)| (last, number));
        let mut idle: Vec<_> = self.handles.last_uses().chain(listings).collect();
        idle.sort_unstable();
        for &(_, number) in &idle[..count(idle.len())] {
            let Ok(handle) = self.handles.get(number) else {
                self.evict_listing(number);
                continue;
            };
            if self
                .prepare_eviction(handle.node, handle.purpose.access())
                .is_some()
            {
                self.close_descriptor(number, handle.node);
                self.publish(handle.node);
            }
        }
    }

    /// Returns `None` unless the node can be opened again with `access`.
    pub(super) fn prepare_eviction(&mut self, id: u64, access: OFlags) -> Option<()> {
        if id == ROOT {
            return Some(());
        }
        let (file, status) = self.nodes.open_by_name(id).ok()?;
        self.nodes.export.reopen(&file, access).ok()?;
        // overlayfs gives a file a new time of creation when it first changes, which a writable
        // descriptor has already caused.
        if access != OFlags::RDONLY || fstatfs(file).ok()?.f_type != OVERLAYFS_SUPER_MAGIC {
            self.nodes.get(id).ok()?.birth = Some(host::time(status.stx_btime));
        }
        Some(())
    }

    pub(super) fn location(&self, id: u64) -> Location {
        Location {
            root: Arc::clone(self.nodes.export.root()),
            names: self.nodes.names(id).into_iter().map(Box::from).collect(),
        }
    }

    /// Reopens one of the node's readable handles, through which a change updates the record of the
    /// guest's pages. Errors are left to that handle's next use.
    pub(super) fn reopen_reader(&mut self, id: u64) {
        if self
            .nodes
            .peek(id)
            .is_some_and(|node| node.opens > node.write_only_opens)
        {
            let mut handles = self.handles_if_evicted(id).into_iter();
            if let Some((number, _)) = handles.find(|handle| handle.1.access() != OFlags::WRONLY) {
                let _ = self.descriptor(number);
            }
        }
    }

    /// Reopens the node's handles before a change of its permissions could prevent that.
    pub(super) fn reopen_handles(&mut self, id: u64) {
        for (number, _) in self.handles_if_evicted(id) {
            let _ = self.descriptor(number);
        }
    }

    /// All handles of the node, if any of them lacks its descriptor.
    fn handles_if_evicted(&self, id: u64) -> Vec<(u64, Purpose)> {
        if self
            .nodes
            .peek(id)
            .is_none_or(|node| !node.has_evicted_handle())
        {
            return Vec::new();
        }
        let own = self
            .handles
            .open
            .iter()
            .filter(|(_, handle)| handle.node == id);
        own.map(|(&number, handle)| (number, handle.purpose))
            .collect()
    }
}
