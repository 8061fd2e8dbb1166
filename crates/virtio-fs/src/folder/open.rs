//! Opens and closes files.
//!
//! An open must see the host's latest content, although the guest caches names and sizes, and
//! virtio-fs has no notifications. So the open of a changed file fails with `ESTALE`, after which
//! Linux looks the path up again and retries, but only once.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use rustix::fs::{OFlags, Statx, fcntl_getfl, openat};
use rustix::io::{Errno, Result};

use super::names::initial_mode;
use super::nodes::Name;
use super::page_cache::{current_stamp, stamp};
use super::wire::{self, Fields, put};
use super::{Directory, host};
use crate::Request;

const OPEN_KILL_SUIDGID: u32 = 1 << 0;
const FOPEN_KEEP_CACHE: u64 = 1 << 1;
const FOPEN_NOFLUSH: u64 = 1 << 5;
const HANDLES_MAX: usize = 1 << 20;
const RETRIES_MAX: usize = 64;

/// The guest's open files.
#[derive(Debug, Default)]
pub(super) struct Handles {
    open: FxHashMap<u64, Handle>,
    latest: u64,
}

#[derive(Debug)]
pub(super) struct Handle {
    pub(super) node: u64,
    pub(super) file: Arc<OwnedFd>,
    /// Whether `file` has `O_APPEND` at present.
    pub(super) appends: bool,
}

impl Handles {
    pub(super) fn nodes(&self) -> impl Iterator<Item = u64> {
        self.open.values().map(|handle| handle.node)
    }

    pub(super) fn get(&mut self, handle: u64) -> Result<&mut Handle> {
        self.open.get_mut(&handle).ok_or(Errno::BADF)
    }
}

/// The opens that have failed with `ESTALE`, newest first.
#[derive(Debug, Default)]
pub(super) struct Retries(VecDeque<Retry>);

#[derive(Debug)]
struct Retry {
    pid: u32,
    node: u64,
    /// The result of the thread's latest lookup, which the host may replace again at any time.
    file: Option<Arc<OwnedFd>>,
}

impl Retries {
    pub(super) fn contains(&self, pid: u32) -> bool {
        self.0.iter().any(|retry| retry.pid == pid)
    }

    fn take(&mut self, pid: u32) -> Option<Retry> {
        let index = self.0.iter().position(|retry| retry.pid == pid)?;
        self.0.remove(index)
    }

    pub(super) fn add(&mut self, pid: u32, node: u64, file: Option<Arc<OwnedFd>>) {
        self.0.truncate(RETRIES_MAX - 1);
        self.0.push_front(Retry { pid, node, file });
    }
}

impl Directory {
    /// Whether the guest may have changes that the host lacks. Only stores to shared mappings are
    /// delayed, and these need a file that is open for reading and writing.
    #[must_use]
    pub fn may_have_dirty_pages(&self) -> bool {
        let mut flags = self
            .handles
            .open
            .values()
            .flat_map(|open| fcntl_getfl(&open.file));
        flags.any(|flags| flags.contains(OFlags::RDWR))
    }

    pub(super) fn open_file(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let flags = OFlags::from_bits_retain(fields.u32()?) & (OFlags::RWMODE | OFlags::TRUNC);
        let fuse_flags = fields.u32()?;
        let (found, status) = self.find_current(request.node, request.pid)?;
        let file = self.reopen(&found, &status, flags)?;
        let node = self.nodes.get(request.node)?;
        let keeps_cache = node.cached_content.replace(stamp(&status)) == Some(stamp(&status));
        if flags.contains(OFlags::TRUNC) {
            node.cached_content = current_stamp(&file);
            node.reported = None;
            if fuse_flags & OPEN_KILL_SUIDGID != 0 {
                self.owners.clear_set_id_bits(&file)?;
            }
        }
        self.add_handle(request.node, file, keeps_cache, reply)
    }

    /// Finds a node's file, unless the guest must refresh its cache first.
    fn find_current(&mut self, id: u64, pid: u32) -> Result<(Arc<OwnedFd>, Statx)> {
        let retry = self.retries.take(pid).filter(|retry| retry.node == id);
        let node = self.nodes.get(id)?;
        let reported = node.reported;
        if retry.is_some() || node.is_unlinked() {
            let file = retry.and_then(|retry| retry.file);
            let file = file.map_or_else(|| self.nodes.descriptor(id), Ok)?;
            return host::status(&file, b"").map(|status| (file, status));
        }
        match self.nodes.open_by_name(id) {
            Ok(found) if reported.is_none_or(|old| old == host::version(&found.1)) => Ok(found),
            Ok(_) | Err(Errno::STALE) => {
                self.retries.add(pid, id, None);
                Err(Errno::STALE)
            }
            Err(error) => Err(error),
        }
    }

    /// Looks a name up, and keeps its file for the second attempt to open it.
    pub(super) fn look_up_for_retry(
        &mut self,
        pid: u32,
        directory: &OwnedFd,
        name: Name<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        self.retries.take(pid);
        let file = host::open_path(directory, name.1)?;
        let status = host::status(&file, b"")?;
        let id = self.nodes.look_up(name, &status)?;
        self.retries.add(pid, id, Some(Arc::new(file)));
        self.load_owner(id, &status, directory, name.1)?;
        self.put_entry(id, &status, reply)
    }

    /// Opens a regular file for I/O. Opening a pipe or a device could block, or act on the host.
    pub(super) fn reopen(
        &mut self,
        file: &OwnedFd,
        status: &Statx,
        flags: OFlags,
    ) -> Result<OwnedFd> {
        if !host::kind(status).is_file() {
            return Err(Errno::INVAL);
        }
        if flags == OFlags::RDONLY {
            return host::reopen(file, flags);
        }
        let owners = &mut self.writable()?.owners;
        let file = host::reopen(file, flags)?;
        owners.hide_set_id_bits(&file, status).map(|()| file)
    }

    /// CREATE and TMPFILE.
    pub(super) fn create(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (wanted, mode, _) = (
            OFlags::from_bits_retain(fields.u32()?),
            fields.u32()?,
            fields.u64()?,
        );
        let (name, flags) = match request.opcode {
            wire::TMPFILE => (None, OFlags::TMPFILE),
            // `O_EXCL` neither follows a link nor opens a file without the guest's access check.
            _ => (Some(fields.name()?), OFlags::CREATE | OFlags::EXCL),
        };
        let flags = flags | wanted & OFlags::RWMODE | OFlags::CLOEXEC;
        let directory = self.nodes.directory(request.node)?;
        self.retries.take(request.pid);
        let file = match openat(directory, name.unwrap_or(b"."), flags, initial_mode(mode)) {
            Err(Errno::EXIST) if !wanted.contains(OFlags::EXCL) => {
                self.retries.add(request.pid, request.node, None);
                return Err(Errno::STALE);
            }
            file => file?,
        };
        let id = self.add_created(request, name, &file, mode, reply)?;
        self.add_handle(id, file, true, reply)
    }

    /// Appends `struct fuse_open_out`.
    fn add_handle(
        &mut self,
        node: u64,
        file: OwnedFd,
        keeps_cache: bool,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        if self.handles.open.len() == HANDLES_MAX {
            return Err(Errno::NFILE);
        }
        let file = Arc::new(file);
        self.nodes.get(node)?.open.push(Arc::clone(&file));
        self.handles.latest += 1;
        let handle = Handle {
            node,
            file,
            appends: false,
        };
        self.handles.open.insert(self.handles.latest, handle);
        let flags = FOPEN_NOFLUSH | if keeps_cache { FOPEN_KEEP_CACHE } else { 0 };
        put(reply, &[self.handles.latest], &[flags, 0]);
        Ok(())
    }

    /// Closes a file, which also releases its lock.
    pub(super) fn release(&mut self, handle: u64) -> Result<()> {
        let handle = self.handles.open.remove(&handle).ok_or(Errno::BADF)?;
        let open = &mut self.nodes.get(handle.node)?.open;
        open.retain(|file| !Arc::ptr_eq(file, &handle.file));
        Ok(())
    }
}
