//! The files and directories that a guest has looked up, by node ID.
//!
//! A node holds a descriptor, so that it outlives its name. A guest can know more files than a
//! process may keep open: the least recently used are closed, and found again by parent and name.

use std::fs::File;
use std::sync::Arc;

use host_directory::{Export, host};
use rustc_hash::FxHashMap;
use rustix::fs::{FileType, OFlags, Statx};
use rustix::io::{Errno, Result};
use rustix::process::{Resource, getrlimit};

use super::lookup::Caching;
use super::page_cache::{PageCache, Version, file_version};
use super::wire::ATTRIBUTES_SIZE;

/// `FUSE_ROOT_ID`.
pub(super) const ROOT: u64 = 1;
pub(super) const NODES_MAX: usize = 1 << 22;
/// The maximum number of names recorded per node. If none of them is valid any more, `ESTALE` makes
/// Linux repeat its lookup.
const NAMES_MAX: usize = 8;
const HELD_MAX: u64 = 4096;
/// The maximum number of ancestors to follow. Renames on the host can make the recorded parents
/// form a cycle.
const DEPTH_MAX: usize = 1 << 16;

/// A parent's node ID, and a name in that directory.
pub(super) type Name<'a> = (u64, &'a [u8]);
/// Identifies a host file by mount, device and inode. Linux does not allow one node for two bind
/// mounts of a directory.
pub(super) type Identity = (u64, u64, u64);

#[derive(Debug)]
pub(super) struct Nodes {
    pub(super) export: Export,
    known: FxHashMap<u64, Node>,
    /// The node of each file, by tree and identity.
    by_identity: FxHashMap<(u64, Identity), u64>,
    /// Whether link counts of directories are meaningful. Some file systems always report 0.
    counts_links: bool,
    /// The latest node ID; IDs are never reused.
    pub(super) latest: u64,
    held: FxHashMap<u64, Held>,
    uses: u64,
    /// The descriptor limit, `RLIMIT_NOFILE`.
    pub(super) descriptors_max: u64,
}

#[derive(Debug)]
pub(super) struct Node {
    /// The node's parents and names, newest first. A directory has at most one.
    pub(super) names: Vec<(u64, Box<[u8]>)>,
    /// The host file's identity, or `None` after a restore until the file is found.
    identity: Option<Identity>,
    /// The root of the guest's file system that has this node: [`ROOT`] or a submount.
    tree: u64,
    /// The time of creation, if a handle's descriptor was evicted. Nothing then keeps the host from
    /// giving the file's name and inode number to another.
    pub(super) birth: Option<host::Time>,
    /// Lookups that the guest has not forgotten.
    pub(super) lookups: u64,
    pub(super) kind: FileType,
    pub(super) caching: Caching,
    /// The number of the guest's open handles of this file, and the number of those that are open
    /// for both reading and writing.
    pub(super) opens: usize,
    pub(super) read_write_opens: usize,
    pub(super) write_only_opens: usize,
    /// The host descriptors of those handles that currently have one.
    pub(super) open: Vec<Arc<File>>,
    /// The size and mtime that were last reported to the guest.
    pub(super) reported: Option<Version>,
    /// The attributes in the latest reply at which the guest's caches were current.
    pub(super) ordered_attributes: Option<[u8; ATTRIBUTES_SIZE]>,
    pub(super) pages: PageCache,
}

#[derive(Debug)]
struct Held {
    file: Arc<File>,
    /// Whether `file` was opened without `O_PATH`.
    is_readable: bool,
    last_use: u64,
}

impl Node {
    pub(super) fn new(kind: FileType) -> Self {
        Self {
            names: Vec::with_capacity(1),
            identity: None,
            tree: ROOT,
            birth: None,
            ordered_attributes: None,
            lookups: 1,
            kind,
            caching: Caching::Never,
            opens: 0,
            read_write_opens: 0,
            write_only_opens: 0,
            open: Vec::new(),
            reported: None,
            pages: PageCache::default(),
        }
    }

    pub(super) fn identity(&self) -> Identity {
        self.identity.unwrap_or_default()
    }

    pub(super) fn device(&self) -> u64 {
        self.identity().1
    }

    pub(super) fn has_evicted_handle(&self) -> bool {
        self.open.len() < self.opens
    }

    fn is_replaced_by(&self, status: &Statx) -> bool {
        self.open.is_empty()
            && self
                .birth
                .is_some_and(|birth| birth != host::time(status.stx_btime))
    }

    pub(super) fn has_name(&self, name: Name<'_>) -> bool {
        self.names.iter().any(|own| (own.0, &*own.1) == name)
    }

    pub(super) fn add_name(&mut self, name: Name<'_>) {
        if !self.has_name(name) {
            let kept = if self.kind.is_dir() { 0 } else { NAMES_MAX - 1 };
            self.names.truncate(kept);
            self.names.insert(0, (name.0, name.1.into()));
        }
    }

    pub(super) fn remove_name(&mut self, name: Name<'_>) {
        self.names.retain(|own| (own.0, &*own.1) != name);
    }
}

impl Nodes {
    pub(super) fn new(export: Export, status: &Statx) -> Self {
        let root = Node {
            identity: Some(identity(status)),
            ..Node::new(FileType::Directory)
        };
        Self {
            export,
            known: FxHashMap::from_iter([(ROOT, root)]),
            by_identity: FxHashMap::default(),
            counts_links: status.stx_nlink != 0,
            latest: ROOT,
            held: FxHashMap::default(),
            uses: 0,
            descriptors_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        }
    }

    /// Drops all nodes except the root.
    pub(super) fn clear(&mut self) {
        self.known.retain(|&id, _| id == ROOT);
        self.by_identity.clear();
        self.held.clear();
    }

    /// Closes the descriptors of static directories. The guest's static names never expire, so only
    /// the server can notice a replaced directory.
    pub(super) fn close_static_directories(&mut self) {
        self.held.retain(|id, _| {
            let node = &self.known[id];
            !(node.kind.is_dir() && node.caching == Caching::Static)
        });
    }

    pub(super) fn names(&self, id: u64) -> Vec<&[u8]> {
        let name = |id| self.peek(id)?.names.first();
        let upwards = std::iter::successors(name(id), |below| name(below.0)).take(DEPTH_MAX);
        let mut names: Vec<_> = upwards.map(|name| &*name.1).collect();
        names.reverse();
        names
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Node)> {
        self.known.iter().map(|(&id, node)| (id, node))
    }

    pub(super) fn peek(&self, id: u64) -> Option<&Node> {
        self.known.get(&id)
    }

    pub(super) fn get(&mut self, id: u64) -> Result<&mut Node> {
        self.known.get_mut(&id).ok_or(Errno::STALE)
    }

    /// The root of the guest's file system that has the node.
    pub(super) fn tree(&self, id: u64) -> u64 {
        self.peek(id).map_or(ROOT, |node| node.tree)
    }

    /// Returns the node ID of a host file in the tree of `parent`, if the guest has looked it up.
    pub(super) fn find_by_status(&self, parent: u64, status: &Statx) -> Option<u64> {
        self.by_identity
            .get(&(self.tree(parent), identity(status)))
            .copied()
    }

    /// The node's path in the shared directory, for messages.
    pub(super) fn path(&self, id: u64) -> String {
        String::from_utf8_lossy(&self.names(id).join(&b'/')).into_owned()
    }

    /// Counts a lookup of the file that was found at `name`, and returns its node ID.
    pub(super) fn look_up(&mut self, name: Name<'_>, status: &Statx) -> Result<u64> {
        match self.find_by_status(name.0, status) {
            Some(id) if self.is_same_file(id, name, status) => self.link(id, name).map(|()| id),
            _ => self.insert(name.0, Some(name.1), status),
        }
    }

    /// Counts a lookup of a known node by `name`.
    pub(super) fn link(&mut self, id: u64, name: Name<'_>) -> Result<()> {
        let node = self.get(id)?;
        node.lookups = node.lookups.saturating_add(1);
        node.add_name(name);
        Ok(())
    }

    /// Distinguishes a node's file from a new one that has reused its inode number. The time of
    /// creation cannot decide that, because overlayfs changes it on the first write.
    fn is_same_file(&mut self, id: u64, name: Name<'_>, status: &Statx) -> bool {
        let Ok(node) = self.get(id) else {
            return false;
        };
        // Treat a changed symbolic link as a new file, because Linux caches a link's target for the
        // lifetime of its node.
        let is_other_link = node.kind.is_symlink() && node.reported != Some(file_version(status));
        node.kind == host::kind(status)
            && !is_other_link
            && !node.is_replaced_by(status)
            && (node.has_name(name) || self.descriptor(id).is_ok())
    }

    /// Adds a node with one lookup.
    pub(super) fn insert(
        &mut self,
        parent: u64,
        name: Option<&[u8]>,
        status: &Statx,
    ) -> Result<u64> {
        self.insert_into(self.tree(parent), name.map(|name| (parent, name)), status)
    }

    /// Adds a second node for the directory `point`, as the root of a new tree.
    pub(super) fn insert_submount(&mut self, point: u64) -> Result<(u64, Statx)> {
        let directory = self.directory(point)?;
        let status = self.export.attributes(&directory)?;
        let (parent, name) = self.get(point)?.names.first().ok_or(Errno::INVAL)?.clone();
        let id = self.insert_into(self.latest + 1, Some((parent, &name)), &status)?;
        let node = self.get(id)?;
        // Some kernels forget the node together with the alias, while it is still mounted.
        (node.caching, node.lookups) = (Caching::Submount, u64::MAX);
        Ok((id, status))
    }

    fn insert_into(&mut self, tree: u64, name: Option<Name<'_>>, status: &Statx) -> Result<u64> {
        if self.known.len() >= NODES_MAX {
            return Err(Errno::NFILE);
        }
        let mut node = Node::new(host::kind(status));
        if let Some(name) = name {
            node.add_name(name);
        }
        (node.tree, node.identity) = (tree, Some(identity(status)));
        self.latest += 1;
        self.by_identity
            .insert((tree, identity(status)), self.latest);
        self.known.insert(self.latest, node);
        Ok(self.latest)
    }

    /// Adds restored nodes. Each node is bound to the file that now has its name, and becomes stale
    /// if there is none.
    pub(super) fn restore(&mut self, nodes: Vec<(u64, Node)>) {
        let ids: Vec<_> = nodes.iter().map(|node| node.0).collect();
        self.known.extend(nodes);
        for id in ids {
            if self.open_by_name(id).is_err()
                && let Ok(node) = self.get(id)
            {
                node.identity = Some(Identity::default());
            }
        }
    }

    /// Decrements a node's lookup count, and drops the node at zero unless it is open.
    pub(super) fn forget(&mut self, id: u64, lookups: u64) {
        let Some(node) = self.known.get_mut(&id).filter(|_| id != ROOT) else {
            return;
        };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups > 0 || node.opens > 0 {
            return;
        }
        // Remove the identity mapping only if it points to this node, because a newer node may have
        // reused the inode number.
        let identity = (node.tree, node.identity());
        if self.by_identity.get(&identity) == Some(&id) {
            self.by_identity.remove(&identity);
        }
        self.known.remove(&id);
        self.close(id);
    }

    /// Returns a descriptor for the node. The descriptor may have been opened with `O_PATH`.
    pub(super) fn descriptor(&mut self, id: u64) -> Result<Arc<File>> {
        let node = self.get(id)?;
        if node.kind.is_dir() {
            return self.directory(id);
        }
        match node.open.first().cloned().or_else(|| self.held_file(id)) {
            Some(file) => Ok(file),
            None => Ok(self.open_by_name(id)?.0),
        }
    }

    /// Opens the node with `O_PATH`. Fails with `ESTALE` if the host has removed or replaced it.
    pub(super) fn open_by_name(&mut self, id: u64) -> Result<(Arc<File>, Statx)> {
        let mut result = Err(Errno::STALE);
        for index in 0..self.get(id)?.names.len() {
            result = result.or_else(|_| self.open_name(id, index));
        }
        result
    }

    /// Fails with `ESTALE` if one of the node's names in `parent` no longer leads to it.
    pub(super) fn check_names_in(&mut self, id: u64, parent: u64) -> Result<()> {
        for index in 0..self.get(id)?.names.len() {
            if self.known[&id].names[index].0 == parent {
                self.open_name(id, index)?;
            }
        }
        Ok(())
    }

    pub(super) fn open_name(&mut self, id: u64, index: usize) -> Result<(Arc<File>, Statx)> {
        let directory = self.directory(self.known[&id].names[index].0)?;
        self.open_name_in_directory(&directory, id, index)
    }

    /// Opens one of the node's names in `directory`, and checks that the name still refers to this
    /// node's file.
    fn open_name_in_directory(
        &mut self,
        directory: &File,
        id: u64,
        index: usize,
    ) -> Result<(Arc<File>, Statx)> {
        let tree = match self.peek(id).ok_or(Errno::STALE)? {
            node if node.caching == Caching::Submount => id,
            node => self.tree(node.names[index].0),
        };
        let node = self.known.get_mut(&id).ok_or(Errno::STALE)?;
        let file = match self.export.look_up(directory, &node.names[index].1) {
            Err(Errno::NOENT) => Err(Errno::STALE),
            file => file,
        }?;
        let status = self.export.attributes(&file)?;
        if node.identity.is_none() && node.kind == host::kind(&status) {
            (node.tree, node.identity) = (tree, Some(identity(&status)));
            self.by_identity.insert((tree, identity(&status)), id);
        }
        if (Some(identity(&status)), host::kind(&status)) != (node.identity, node.kind)
            || node.is_replaced_by(&status)
        {
            return Err(Errno::STALE);
        }
        Ok((Arc::new(file), status))
    }

    /// Opens a directory, starting from its nearest open ancestor.
    pub(super) fn directory(&mut self, mut id: u64) -> Result<Arc<File>> {
        if !self.get(id)?.kind.is_dir() {
            return Err(Errno::NOTDIR);
        }
        let mut closed = Vec::new();
        let mut directory = loop {
            let held = self.held_file(id);
            if let Some(directory) = held.or_else(|| self.peek(id)?.open.first().cloned()) {
                break directory;
            }
            if closed.len() > self.known.len().min(DEPTH_MAX) {
                return Err(Errno::STALE);
            }
            closed.push(id);
            id = self.get(id)?.names.first().ok_or(Errno::STALE)?.0;
        };
        for id in closed.into_iter().rev() {
            directory = self.open_name_in_directory(&directory, id, 0)?.0;
            self.hold_descriptor(id, Arc::clone(&directory));
        }
        Ok(directory)
    }

    /// Fails with `ESTALE` if the host has removed the directory. Its descriptor would show it as
    /// empty, while the guest's path may lead to a new one; Linux resolves the path again.
    pub(super) fn check_not_removed(&mut self, id: u64) -> Result<()> {
        // Skip a node without names: the guest itself has removed it, and expects it to be empty.
        let is_named = !self.get(id)?.names.is_empty() || id == ROOT && self.counts_links;
        if is_named && rustix::fs::fstat(self.directory(id)?)?.st_nlink == 0 {
            self.open_by_name(id)?;
        }
        Ok(())
    }

    /// Returns a descriptor of the node that is open for reading. Fails with `EINVAL` if the node's
    /// file type is not `kind`.
    pub(super) fn open_for_reading(&mut self, id: u64, kind: FileType) -> Result<Arc<File>> {
        if self.get(id)?.kind != kind {
            return Err(Errno::INVAL);
        }
        let file = match self.held.get(&id) {
            Some(held) if held.is_readable => Arc::clone(&held.file),
            _ => {
                let found = self.descriptor(id)?;
                Arc::new(self.export.reopen(&found, OFlags::RDONLY)?)
            }
        };
        self.insert_held(id, Arc::clone(&file), true);
        Ok(file)
    }

    fn held_file(&mut self, id: u64) -> Option<Arc<File>> {
        if id == ROOT && !self.held.contains_key(&id) {
            return Some(Arc::clone(self.export.root()));
        }
        let held = self.held.get_mut(&id)?;
        self.uses += 1;
        held.last_use = self.uses;
        Some(Arc::clone(&held.file))
    }

    /// Caches `file` as the descriptor of a known node, unless a descriptor is already cached for
    /// it.
    pub(super) fn hold_descriptor(&mut self, id: u64, file: Arc<File>) {
        if self.held_file(id).is_none() {
            self.insert_held(id, file, false);
        }
    }

    pub(super) fn close(&mut self, id: u64) {
        self.held.remove(&id);
    }

    /// Closes the descriptors of all nodes that can be found again.
    pub(super) fn close_named(&mut self) {
        self.held.retain(|id, _| self.known[id].names.is_empty());
    }

    /// Forgets the descriptor of one of the node's handles.
    pub(super) fn remove_open(&mut self, id: u64, closed: &Arc<File>) {
        if let Ok(node) = self.get(id) {
            node.open.retain(|file| !Arc::ptr_eq(file, closed));
        }
    }

    fn insert_held(&mut self, id: u64, file: Arc<File>, is_readable: bool) {
        // Limit the cached descriptors to a small fraction of `RLIMIT_NOFILE`, which leaves the
        // rest for open files and other shared directories.
        if self.held.len() as u64 >= (self.descriptors_max / 12).clamp(8, HELD_MAX) {
            self.close_half();
        }
        self.uses += 1;
        let last_use = self.uses;
        self.held.insert(
            id,
            Held {
                file,
                is_readable,
                last_use,
            },
        );
    }

    /// Closes half of the held descriptors. Unlinked nodes are closed last, because they cannot be
    /// reopened. Among unlinked nodes, the newest are closed first, because the guest has usually
    /// queued their FORGET already.
    fn close_half(&mut self) {
        let order = |(&id, held): (&u64, &Held)| match &self.known[&id] {
            node if !node.names.is_empty() => Some((held.last_use, id)),
            node => (!node.has_evicted_handle()).then_some((!held.last_use, id)),
        };
        let mut closable: Vec<_> = self.held.iter().filter_map(order).collect();
        closable.sort_unstable();
        for &(_, id) in &closable[..closable.len() / 2] {
            self.close(id);
        }
    }
}

pub(super) fn identity(status: &Statx) -> Identity {
    (host::mount(status), host::device(status), status.stx_ino)
}
