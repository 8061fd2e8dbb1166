//! The file system tree. It lives in memory, except for shared directories, which are on the host.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use linux_raw_sys::general::{S_IFCHR, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use syscalls::Errno;

use super::archive::Entries;
use super::contents::FileContents;
use super::share::{self, DirEntry, Fid};
use super::{Result, clock};
use crate::shared::Shared;

/// A file, a directory, a link or a device.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) inode: u64,
    pub(super) kind: Kind,
    /// The file type and permissions. Read and write permissions are not enforced, because there is
    /// only one user.
    pub(super) mode: AtomicU32,
    /// The modification time, in seconds since 1970.
    pub(super) modified: AtomicU64,
    /// The hard link count.
    link_count: AtomicU64,
}

#[derive(Debug)]
pub(super) enum Kind {
    Directory(Shared<BTreeMap<Vec<u8>, Arc<Node>>>),
    File(Arc<FileContents>),
    Link(Vec<u8>),
    Device(Device),
    /// A file or directory in a 9P share. The host stores its permissions and times.
    Host {
        fid: Fid,
        is_directory: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Device {
    Null,
    Zero,
    Random,
    Console,
    Full,
}

/// The result of resolving a path.
pub(super) struct ResolvedPath {
    /// The directory that contains the file.
    pub(super) directory: Arc<Node>,
    /// The file's name in its directory; empty for the root.
    pub(super) name: Vec<u8>,
    pub(super) node: Option<Arc<Node>>,
    /// The absolute path, without links.
    pub(super) path: Vec<u8>,
}

static ROOT: Shared<Option<Arc<Node>>> = Shared::new(None);
static NEXT_INODE: AtomicU64 = AtomicU64::new(1);

impl Node {
    pub(super) fn new(kind: Kind, permissions: u32) -> Arc<Self> {
        let format = match kind {
            Kind::Directory(_) => S_IFDIR,
            Kind::File(_) => S_IFREG,
            Kind::Link(_) => S_IFLNK,
            Kind::Device(_) => S_IFCHR,
            Kind::Host {
                is_directory: true, ..
            } => S_IFDIR,
            Kind::Host { .. } => S_IFREG,
        };
        Arc::new(Self {
            inode: NEXT_INODE.fetch_add(1, Ordering::Relaxed),
            kind,
            mode: AtomicU32::new(format | permissions & !S_IFMT),
            modified: AtomicU64::new(clock::unix_seconds()),
            link_count: AtomicU64::new(0),
        })
    }

    pub(super) fn new_directory() -> Arc<Self> {
        Self::new(Kind::Directory(Shared::new(BTreeMap::new())), 0o755)
    }

    /// Creates a node for a file, directory or symbolic link on the host.
    pub(super) fn from_host_entry(found: DirEntry) -> Arc<Self> {
        let (fid, inode, is_directory) = match found {
            DirEntry::Link(target) => return Self::new(Kind::Link(target), 0o777),
            DirEntry::File {
                fid,
                inode,
                is_directory,
            } => (fid, inode, is_directory),
        };
        let format = if is_directory { S_IFDIR } else { S_IFREG };
        Arc::new(Self {
            inode,
            kind: Kind::Host { fid, is_directory },
            mode: AtomicU32::new(format),
            modified: AtomicU64::new(0),
            link_count: AtomicU64::new(0),
        })
    }

    pub(super) fn is_directory(&self) -> bool {
        let Kind::Host { is_directory, .. } = self.kind else {
            return matches!(self.kind, Kind::Directory(_));
        };
        is_directory
    }

    /// Returns the 9P fid if this node is on the host.
    pub(super) fn fid(&self) -> Option<&Fid> {
        match &self.kind {
            Kind::Host { fid, .. } => Some(fid),
            _ => None,
        }
    }

    pub(super) fn size(&self) -> usize {
        match &self.kind {
            Kind::File(contents) => contents.size(),
            Kind::Link(target) => target.len(),
            Kind::Directory(_) => 4096,
            Kind::Device(_) => 0,
            Kind::Host { fid, .. } => fid.attributes().map_or(0, |info| info.size as usize),
        }
    }

    /// Looks up `name` in this directory.
    fn look_up(&self, name: &[u8]) -> Result<Option<Arc<Self>>> {
        match &self.kind {
            Kind::Directory(entries) => Ok(entries.with(|entries| entries.get(name).cloned())),
            Kind::Host {
                fid,
                is_directory: true,
            } => Ok(fid.look_up(name)?.map(Self::from_host_entry)),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Adds an entry to this directory, replacing any entry with the same name.
    pub(super) fn insert_entry(&self, name: &[u8], node: Arc<Self>) -> Result {
        let entries = match &self.kind {
            Kind::Directory(entries) => entries,
            // An in-memory file cannot be linked into a 9P directory.
            Kind::Host { .. } => return Err(Errno::EXDEV),
            _ => return Err(Errno::ENOTDIR),
        };
        node.link_count.fetch_add(1, Ordering::Relaxed);
        let old = entries.with(|entries| entries.insert(name.to_vec(), node));
        drop_link(old);
        self.touch();
        Ok(0)
    }

    pub(super) fn remove(&self, name: &[u8]) {
        if let Kind::Directory(entries) = &self.kind {
            let old = entries.with(|entries| entries.remove(name));
            drop_link(old);
            self.touch();
        }
    }

    /// Returns the hard link count. For a directory, the count includes its own `.` and each
    /// subdirectory's `..`.
    pub(super) fn links(&self) -> u64 {
        let Kind::Directory(entries) = &self.kind else {
            return self.link_count.load(Ordering::Relaxed);
        };
        let is_directory = |node: &&Arc<Self>| node.is_directory();
        2 + entries.with(|entries| entries.values().filter(is_directory).count()) as u64
    }

    pub(super) fn is_empty_directory(&self) -> bool {
        matches!(&self.kind, Kind::Directory(entries) if entries.with(|entries| entries.is_empty()))
    }

    /// Sets the modification time to now.
    pub(super) fn touch(&self) {
        self.modified
            .store(clock::unix_seconds(), Ordering::Relaxed);
    }
}

/// Decrements the link count of a replaced or removed node.
fn drop_link(node: Option<Arc<Node>>) {
    if let Some(node) = node {
        node.link_count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the root directory.
pub(super) fn root() -> Arc<Node> {
    ROOT.with(|root| Arc::clone(root.get_or_insert_with(Node::new_directory)))
}

/// Creates the files of an initramfs. Their contents are not copied.
pub(super) fn unpack(archive: &'static [u8]) -> Result {
    for entry in Entries(archive) {
        let kind = match entry.mode & S_IFMT {
            S_IFDIR => Kind::Directory(Shared::default()),
            S_IFREG => Kind::File(Arc::new(FileContents::new(entry.data))),
            S_IFLNK => Kind::Link(entry.data.to_vec()),
            // Skip special files: the kernel creates its own device nodes.
            _ => continue,
        };
        let node = Node::new(kind, entry.mode);
        node.modified
            .store(entry.modified.into(), Ordering::Relaxed);
        add_node(entry.name, node)?;
    }
    Ok(0)
}

/// Mounts the directory that the machine shares as `tag` at `mount_point`.
pub(super) fn mount(tag: &[u8], mount_point: &[u8]) -> Result {
    if !mount_point.starts_with(b"/") || mount_point.len() < 2 {
        return Err(Errno::EINVAL);
    }
    add_node(mount_point, Node::from_host_entry(share::attach(tag)?))
}

/// Adds a node at a path, and creates missing directories.
pub(super) fn add_node(path: &[u8], node: Arc<Node>) -> Result {
    let mut directory = root();
    let mut names = path
        .split(|&byte| byte == b'/')
        .filter(|name| is_normal_component(name));
    let Some(mut name) = names.next() else {
        return Ok(0);
    };
    for next in names {
        let inner = match directory.look_up(name)? {
            Some(inner) => resolve_if_symlink(&inner)?,
            None => {
                let inner = Node::new_directory();
                directory.insert_entry(name, Arc::clone(&inner))?;
                inner
            }
        };
        (directory, name) = (inner, next);
    }
    if matches!(node.kind, Kind::Directory(_)) && directory.look_up(name)?.is_some() {
        return Ok(0);
    }
    directory.insert_entry(name, node)
}

/// Returns the target of `node` if it is a symbolic link, and `node` itself otherwise.
fn resolve_if_symlink(node: &Arc<Node>) -> Result<Arc<Node>> {
    match &node.kind {
        Kind::Link(target) => resolve_path(b"/", target, true)?.node.ok_or(Errno::ENOENT),
        _ => Ok(Arc::clone(node)),
    }
}

/// Resolves `path`. A relative path starts at the directory `from`. The last component need not
/// exist.
pub(super) fn resolve_path(from: &[u8], path: &[u8], follow_symlink: bool) -> Result<ResolvedPath> {
    if path.is_empty() {
        return Err(Errno::ENOENT);
    }
    if path.len() >= PATH_MAX {
        return Err(Errno::ENAMETOOLONG);
    }
    let names = |path: &[u8]| -> Vec<Vec<u8>> {
        let names = path.split(|&byte| byte == b'/');
        let names = names.filter(|name| !name.is_empty() && *name != b".");
        names.rev().map(<[u8]>::to_vec).collect()
    };
    let must_be_directory = path.ends_with(b"/") || path.ends_with(b"/.");
    // `remaining` holds the components still to resolve, in reverse order. `ancestors` holds the
    // components resolved so far.
    let mut remaining = names(path);
    if !path.starts_with(b"/") {
        remaining.extend(names(from));
    }
    let mut ancestors = Vec::<(Vec<u8>, Arc<Node>)>::new();
    let mut links = 0;
    while let Some(name) = remaining.pop() {
        if name == b".." {
            ancestors.pop();
            continue;
        }
        let directory = ancestors
            .last()
            .map_or_else(root, |(_, node)| Arc::clone(node));
        let is_last = remaining.is_empty();
        match directory.look_up(&name)? {
            None if is_last => {
                let path = join_path(&ancestors, Some(&name));
                return Ok(ResolvedPath {
                    directory,
                    name,
                    node: None,
                    path,
                });
            }
            None => return Err(Errno::ENOENT),
            Some(node) => match &node.kind {
                Kind::Link(target) if !is_last || follow_symlink || must_be_directory => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::ELOOP);
                    }
                    if target.starts_with(b"/") {
                        ancestors.clear();
                    }
                    remaining.extend(names(target));
                }
                _ => ancestors.push((name, node)),
            },
        }
    }
    let path = join_path(&ancestors, None);
    let (name, node) = ancestors.pop().unwrap_or_else(|| (Vec::new(), root()));
    if must_be_directory && !node.is_directory() {
        return Err(Errno::ENOTDIR);
    }
    Ok(ResolvedPath {
        directory: ancestors.pop().map_or_else(root, |(_, node)| node),
        name,
        node: Some(node),
        path,
    })
}

fn join_path(ancestors: &[(Vec<u8>, Arc<Node>)], last: Option<&Vec<u8>>) -> Vec<u8> {
    let names = ancestors.iter().map(|(name, _)| name).chain(last);
    let path: Vec<u8> = names.flat_map(|name| [b"/", &name[..]].concat()).collect();
    if path.is_empty() { b"/".to_vec() } else { path }
}

fn is_normal_component(name: &[u8]) -> bool {
    !name.is_empty() && name != b"." && name != b".."
}

const PATH_MAX: usize = 4096;
const LINKS_MAX: usize = 40;
