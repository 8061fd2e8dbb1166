//! Name lookups, and how long the guest may cache them.
//!
//! virtio-fs cannot notify the guest of changes, so caching could make the guest see the host's
//! changes out of order. For example, git creates `packed-refs` and then removes a loose ref. A
//! guest that sees only the removal would find no branch.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use host_directory::host;
use rustix::fs::{FileType, OFlags, Statx};
use rustix::io::{Errno, Result};

use super::Directory;
use super::nodes::{Name, ROOT};
use super::wire::{ENTRY_SIZE, Fields, append_u64s_then_u32s};
use crate::Request;

pub(super) const STATIC_SECONDS: u64 = 5;
pub(super) const UNLIMITED_SECONDS: u64 = 1 << 30;
/// File names that guests use as mount points, and whose entries must therefore never expire: see
/// [`Caching::MountPoint`].
const COVERED_FILES: [&[u8]; 2] = [b"hosts", b"resolv.conf"];
/// The minimum size of a file that counts as a program. Smaller executable files are mostly
/// scripts.
const PROGRAM_SIZE_MIN: u64 = 8 << 10;

/// The part of a shared directory that is assumed not to change.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Static {
    Nothing,
    /// The named entries of the root directory are static, along with everything below them.
    Trees(Vec<Box<[u8]>>),
    /// The whole shared directory is static. The guest then opens files without sending a request.
    Everything,
}

/// What the guest may cache of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) enum Caching {
    /// Nothing is cached, except for a [leased](super::leases) name. Linux therefore drops the
    /// inode and its pages when the last reference to it goes away.
    Never,
    /// The name is cached for one timer tick, which keeps the pages of a program or library in the
    /// guest's cache. Whenever the guest has used the cached name, the server checks that it is
    /// still valid: see `Activity::Searching`.
    Program,
    /// The name is cached indefinitely, because it may be a mount point in the guest. If the name
    /// expired and the host had replaced the file, Linux would detach the mounts on it.
    MountPoint,
    /// The name, the attributes, and a directory's entries are all cached.
    Static,
    /// The node is the root of a [submount](super::submounts), which has no name in the guest.
    Submount,
}

impl Directory {
    pub(super) fn look_up(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let name = (request.node, Fields(request.arguments).name()?);
        if let Some(result) = self.look_up_alias(request.pid, name, reply) {
            return result;
        }
        if let Some(result) = self.look_up_submount(name, reply) {
            return result;
        }
        self.warn_if_agent_is_killed();
        let may_cache = self.watch(name);
        match self.look_up_name(request.pid, name, may_cache, reply) {
            Err(Errno::NOENT) if may_cache => {
                // Reply with node ID 0 instead of `ENOENT`, so that the guest caches the negative
                // lookup.
                append_u64s_then_u32s(reply, &[0, 0, STATIC_SECONDS], &[]);
                reply.resize(ENTRY_SIZE, 0);
                Ok(())
            }
            Err(Errno::NOENT) => self.nodes.check_not_removed(name.0).and(Err(Errno::NOENT)),
            result => result,
        }
    }

    fn look_up_name(
        &mut self,
        pid: u32,
        name: Name<'_>,
        may_cache: bool,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let directory = self.nodes.directory(name.0)?;
        let file = self.nodes.export.look_up(&directory, name.1)?;
        let status = self.nodes.export.attributes(&file)?;
        let id = self.nodes.look_up(name, &status)?;
        let caching = self.caching_policy(name, &file, &status);
        self.nodes.get(id)?.caching = caching;
        if caching != Caching::Static {
            self.nodes.hold_descriptor(id, Arc::new(file));
        }
        let is_leased = self.try_lease(pid, name, id);
        self.put_entry(id, &status, may_cache || is_leased, reply)
    }

    pub(super) fn is_static(&self, (parent, name): Name<'_>) -> bool {
        match &self.static_part {
            Static::Trees(trees) if parent == ROOT => trees.iter().any(|tree| **tree == *name),
            _ => self
                .nodes
                .peek(parent)
                .is_some_and(|node| node.caching == Caching::Static),
        }
    }

    /// Whether the directory `id`, or its `entry`, is at or above one that the guest covers. The
    /// guest searches such a directory without a request, so its entries cannot be checked then.
    pub(super) fn leads_to_mount(&self, id: u64, entry: Option<&[u8]>) -> bool {
        self.covered.iter().any(|path| {
            let mut parts = path.iter().map(|part| part.as_encoded_bytes());
            self.nodes
                .peek(id)
                .is_some_and(|node| node.caching == Caching::MountPoint)
                && self
                    .nodes
                    .names(id)
                    .into_iter()
                    .chain(entry)
                    .all(|name| parts.next() == Some(name))
        })
    }

    /// Returns whether a file starts with the ELF magic number. An execute bit is not enough to
    /// identify a program, because locks do not refresh the pages of programs, and a data file may
    /// be executable too.
    fn is_elf(&self, file: &File, status: &Statx) -> bool {
        let open = |flags| self.nodes.export.reopen(file, flags | OFlags::NONBLOCK);
        let mut magic = [0; 4];
        // Read the file without adding permissions or updating its atime, because a lookup must
        // have no side effects.
        host::mode(status) & 0o400 != 0
            && open(OFlags::RDONLY | OFlags::NOATIME)
                .or_else(|_| open(OFlags::RDONLY))
                .is_ok_and(|file| file.read_exact_at(&mut magic, 0).is_ok())
            && magic == *b"\x7fELF"
    }

    fn caching_policy(&self, name: Name<'_>, file: &File, status: &Statx) -> Caching {
        let is_code = || {
            host::mode(status) & 0o111 != 0
                || name.1.split(|&byte| byte == b'.').any(|part| part == b"so")
        };
        let has_static_parent = name.0 == ROOT && self.static_part != Static::Nothing;
        match host::kind(status) {
            _ if self.is_static(name) => Caching::Static,
            FileType::Directory
                if has_static_parent || self.leads_to_mount(name.0, Some(name.1)) =>
            {
                Caching::MountPoint
            }
            FileType::RegularFile
                if !has_static_parent
                    && !self.leads_to_mount(name.0, None)
                    && status.stx_size >= PROGRAM_SIZE_MIN
                    && is_code()
                    && self.is_elf(file, status) =>
            {
                Caching::Program
            }
            _ => Caching::Never,
        }
    }

    /// How long the guest may cache the attributes of a node.
    pub(super) fn attribute_seconds(&self, id: u64, status: &Statx, may_cache: bool) -> u64 {
        match self.nodes.peek(id).filter(|_| may_cache) {
            // Cache a static file's attributes indefinitely. Directories are excluded, because the
            // guest refreshes a listing only when it sees a new mtime.
            Some(node) if self.static_part == Static::Everything && !node.kind.is_dir() => {
                UNLIMITED_SECONDS
            }
            // Do not cache the attributes of a hard-linked file, because inotify reports a write
            // only in the directory of the link that the writer used.
            Some(node) if !node.kind.is_dir() && status.stx_nlink > 1 => 0,
            Some(_) => STATIC_SECONDS,
            None => self.leads_to_mount(id, None).into(),
        }
    }

    /// Appends `struct fuse_entry_out`.
    pub(super) fn put_entry(
        &mut self,
        id: u64,
        status: &Statx,
        may_cache: bool,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (node, is_watched) = (self.nodes.get(id)?, self.static_part != Static::Everything);
        let is_mount_point = node.kind.is_dir()
            || node
                .names
                .iter()
                .any(|name| COVERED_FILES.contains(&&*name.1));
        // Do not let the guest cache a watched directory's attributes yet, because its inotify
        // watch is added by its first GETATTR.
        let has_attributes = may_cache && !(is_watched && node.kind.is_dir());
        let (seconds, nanoseconds) = match node.caching {
            Caching::Static if is_watched && !is_mount_point => match may_cache {
                true => (STATIC_SECONDS, 0),
                // Give a file a 1 ns timeout, so that the guest keeps its cached pages but looks
                // the name up again on each use.
                false => (0, node.kind.is_file().into()),
            },
            Caching::Never | Caching::Submount => (0, may_cache.into()),
            Caching::Program => (0, 1),
            Caching::MountPoint | Caching::Static => (UNLIMITED_SECONDS, 0),
        };
        append_u64s_then_u32s(
            reply,
            &[
                id,
                0,
                seconds,
                self.attribute_seconds(id, status, has_attributes),
            ],
            &[nanoseconds, 0],
        );
        self.put_attributes(id, status, reply)
    }
}
