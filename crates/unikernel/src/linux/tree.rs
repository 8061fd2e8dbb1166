//! The tree of directories and files: in memory, and on the host for shared directories.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use linux_raw_sys::general::{S_IFCHR, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use syscalls::Errno;

use super::archive::Entries;
use super::contents::Contents;
use super::share::{self, Fid, Found};
use super::{Result, clock};
use crate::shared::Shared;

/// A file, a directory, a link or a device.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) number: u64,
    pub(super) kind: Kind,
    /// Permissions, which are not enforced: there is one user.
    pub(super) mode: AtomicU32,
    /// The modification time, in seconds since 1970.
    pub(super) modified: AtomicU64,
    /// The hard link count.
    names: AtomicU64,
}

#[derive(Debug)]
pub(super) enum Kind {
    Folder(Shared<BTreeMap<Vec<u8>, Arc<Node>>>),
    File(Arc<Contents>),
    Link(Vec<u8>),
    Device(Device),
    /// A file or directory of the host, which stores its permissions and times.
    Shared {
        fid: Fid,
        is_folder: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Device {
    Null,
    Zero,
    Random,
    Console,
}

/// The result of resolving a path.
pub(super) struct Place {
    /// The directory that contains the file.
    pub(super) folder: Arc<Node>,
    /// The file's name in its directory; empty for the root.
    pub(super) name: Vec<u8>,
    pub(super) node: Option<Arc<Node>>,
    /// The absolute path, without links.
    pub(super) path: Vec<u8>,
}

static ROOT: Shared<Option<Arc<Node>>> = Shared::new(None);
static NUMBERS: AtomicU64 = AtomicU64::new(1);

impl Node {
    pub(super) fn new(kind: Kind, permissions: u32) -> Arc<Self> {
        let format = match kind {
            Kind::Folder(_) => S_IFDIR,
            Kind::File(_) => S_IFREG,
            Kind::Link(_) => S_IFLNK,
            Kind::Device(_) => S_IFCHR,
            Kind::Shared {
                is_folder: true, ..
            } => S_IFDIR,
            Kind::Shared { .. } => S_IFREG,
        };
        Arc::new(Self {
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            kind,
            mode: AtomicU32::new(format | permissions & !S_IFMT),
            modified: AtomicU64::new(clock::seconds()),
            names: AtomicU64::new(0),
        })
    }

    pub(super) fn folder() -> Arc<Self> {
        Self::new(Kind::Folder(Shared::new(BTreeMap::new())), 0o755)
    }

    /// A file, directory or link of the host.
    pub(super) fn shared(found: Found) -> Arc<Self> {
        let (fid, number, is_folder) = match found {
            Found::Link(target) => return Self::new(Kind::Link(target), 0o777),
            Found::File {
                fid,
                number,
                is_folder,
            } => (fid, number, is_folder),
        };
        let format = if is_folder { S_IFDIR } else { S_IFREG };
        Arc::new(Self {
            number,
            kind: Kind::Shared { fid, is_folder },
            mode: AtomicU32::new(format),
            modified: AtomicU64::new(0),
            names: AtomicU64::new(0),
        })
    }

    pub(super) fn is_folder(&self) -> bool {
        let Kind::Shared { is_folder, .. } = self.kind else {
            return matches!(self.kind, Kind::Folder(_));
        };
        is_folder
    }

    /// The fid of a host's file or directory.
    pub(super) fn fid(&self) -> Option<&Fid> {
        match &self.kind {
            Kind::Shared { fid, .. } => Some(fid),
            _ => None,
        }
    }

    pub(super) fn size(&self) -> usize {
        match &self.kind {
            Kind::File(contents) => contents.size(),
            Kind::Link(target) => target.len(),
            Kind::Folder(_) => 4096,
            Kind::Device(_) => 0,
            Kind::Shared { fid, .. } => fid.attributes().map_or(0, |told| told.size as usize),
        }
    }

    /// The entry of a directory with this name.
    fn get(&self, name: &[u8]) -> Result<Option<Arc<Self>>> {
        match &self.kind {
            Kind::Folder(entries) => Ok(entries.with(|entries| entries.get(name).cloned())),
            Kind::Shared {
                fid,
                is_folder: true,
            } => Ok(fid.find(name)?.map(Self::shared)),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Adds an entry to a directory, and replaces one with the same name.
    pub(super) fn put(&self, name: &[u8], node: Arc<Self>) -> Result {
        let entries = match &self.kind {
            Kind::Folder(entries) => entries,
            // Files in memory are on another file system.
            Kind::Shared { .. } => return Err(Errno::EXDEV),
            _ => return Err(Errno::ENOTDIR),
        };
        node.names.fetch_add(1, Ordering::Relaxed);
        let old = entries.with(|entries| entries.insert(name.to_vec(), node));
        lose_name(old);
        self.touch();
        Ok(0)
    }

    pub(super) fn remove(&self, name: &[u8]) {
        if let Kind::Folder(entries) = &self.kind {
            let old = entries.with(|entries| entries.remove(name));
            lose_name(old);
            self.touch();
        }
    }

    /// The hard link count. A directory's includes its `.` and each subdirectory's `..`.
    pub(super) fn links(&self) -> u64 {
        let Kind::Folder(entries) = &self.kind else {
            return self.names.load(Ordering::Relaxed);
        };
        let is_folder = |node: &&Arc<Self>| node.is_folder();
        2 + entries.with(|entries| entries.values().filter(is_folder).count()) as u64
    }

    pub(super) fn is_empty_folder(&self) -> bool {
        matches!(&self.kind, Kind::Folder(entries) if entries.with(|entries| entries.is_empty()))
    }

    pub(super) fn touch(&self) {
        self.modified.store(clock::seconds(), Ordering::Relaxed);
    }
}

/// Decrements the link count of a replaced or removed node.
fn lose_name(node: Option<Arc<Node>>) {
    if let Some(node) = node {
        node.names.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The root directory.
pub(super) fn root() -> Arc<Node> {
    ROOT.with(|root| Arc::clone(root.get_or_insert_with(Node::folder)))
}

/// Creates the files of an initramfs. Their contents are not copied.
pub(super) fn unpack(archive: &'static [u8]) -> Result {
    for entry in Entries(archive) {
        let kind = match entry.mode & S_IFMT {
            S_IFDIR => Kind::Folder(Shared::default()),
            S_IFREG => Kind::File(Arc::new(Contents::new(entry.data))),
            S_IFLNK => Kind::Link(entry.data.to_vec()),
            // The devices that exist are created by the kernel.
            _ => continue,
        };
        let node = Node::new(kind, entry.mode);
        node.modified
            .store(entry.modified.into(), Ordering::Relaxed);
        add(entry.name, node)?;
    }
    Ok(0)
}

/// Mounts the directory that the machine shares as `tag` at `place`.
pub(super) fn mount(tag: &[u8], place: &[u8]) -> Result {
    if !place.starts_with(b"/") || place.len() < 2 {
        return Err(Errno::EINVAL);
    }
    add(place, Node::shared(share::attach(tag)?))
}

/// Adds a node at a path, and creates missing directories.
pub(super) fn add(path: &[u8], node: Arc<Node>) -> Result {
    let mut folder = root();
    let mut names = path
        .split(|&byte| byte == b'/')
        .filter(|name| is_name(name));
    let Some(mut name) = names.next() else {
        return Ok(0);
    };
    for next in names {
        let inner = match folder.get(name)? {
            Some(inner) => follow(&inner)?,
            None => {
                let inner = Node::folder();
                folder.put(name, Arc::clone(&inner))?;
                inner
            }
        };
        (folder, name) = (inner, next);
    }
    if matches!(node.kind, Kind::Folder(_)) && folder.get(name)?.is_some() {
        return Ok(0);
    }
    folder.put(name, node)
}

/// Resolves a link, if the node is one.
fn follow(node: &Arc<Node>) -> Result<Arc<Node>> {
    match &node.kind {
        Kind::Link(target) => find(b"/", target, true)?.node.ok_or(Errno::ENOENT),
        _ => Ok(Arc::clone(node)),
    }
}

/// Resolves a path, relative to the directory `from` unless it is absolute. The last name need not
/// exist.
pub(super) fn find(from: &[u8], path: &[u8], follows_last: bool) -> Result<Place> {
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
    let wants_folder = path.ends_with(b"/") || path.ends_with(b"/.");
    // The names still to resolve, in reverse order; and the path so far.
    let mut ahead = names(path);
    if !path.starts_with(b"/") {
        ahead.extend(names(from));
    }
    let mut way = Vec::<(Vec<u8>, Arc<Node>)>::new();
    let mut links = 0;
    while let Some(name) = ahead.pop() {
        if name == b".." {
            way.pop();
            continue;
        }
        let folder = way.last().map_or_else(root, |(_, node)| Arc::clone(node));
        let is_last = ahead.is_empty();
        match folder.get(&name)? {
            None if is_last => {
                let path = joined(&way, Some(&name));
                return Ok(Place {
                    folder,
                    name,
                    node: None,
                    path,
                });
            }
            None => return Err(Errno::ENOENT),
            Some(node) => match &node.kind {
                Kind::Link(target) if !is_last || follows_last || wants_folder => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::ELOOP);
                    }
                    if target.starts_with(b"/") {
                        way.clear();
                    }
                    ahead.extend(names(target));
                }
                _ => way.push((name, node)),
            },
        }
    }
    let path = joined(&way, None);
    let (name, node) = way.pop().unwrap_or_else(|| (Vec::new(), root()));
    if wants_folder && !node.is_folder() {
        return Err(Errno::ENOTDIR);
    }
    Ok(Place {
        folder: way.pop().map_or_else(root, |(_, node)| node),
        name,
        node: Some(node),
        path,
    })
}

fn joined(way: &[(Vec<u8>, Arc<Node>)], last: Option<&Vec<u8>>) -> Vec<u8> {
    let names = way.iter().map(|(name, _)| name).chain(last);
    let path: Vec<u8> = names.flat_map(|name| [b"/", &name[..]].concat()).collect();
    if path.is_empty() { b"/".to_vec() } else { path }
}

fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name != b"." && name != b".."
}

const PATH_MAX: usize = 4096;
const LINKS_MAX: usize = 40;
