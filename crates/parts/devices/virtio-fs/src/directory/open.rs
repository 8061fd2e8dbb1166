//! Opens and closes files.

use std::fs::File;
use std::sync::Arc;

use host_directory::host;
use rustc_hash::FxHashMap;
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};

use super::Directory;
use super::lookup::{Caching, Static};
use super::names::creator_from_request;
use super::nodes::Node;
use super::page_cache::file_version;
use super::refresh::{Barrier, OpenFile, Scope};
use super::wire::{self, Fields, append_u64s_then_u32s};
use crate::Request;

const OPEN_KILL_SUIDGID: u32 = 1 << 0;
const FOPEN_DIRECT_IO: u64 = 1 << 0;
pub(super) const FOPEN_KEEP_CACHE: u64 = 1 << 1;
pub(super) const FOPEN_CACHE_DIR: u64 = 1 << 3;
const FOPEN_NOFLUSH: u64 = 1 << 5;
pub(super) const HANDLES_MAX: usize = 1 << 20;
/// The minimum file size for reading without the cache. Linux pins a reader's whole buffer, which
/// costs more than caching a small file.
const STREAM_SIZE_MIN: u64 = 1 << 20;
const CAPABILITIES: &[u8] = b"security.capability";

/// The guest's open files.
#[derive(Debug, Default)]
pub(super) struct Handles {
    pub(super) open: FxHashMap<u64, Handle>,
    /// The host descriptor of each handle, unless it was [evicted](super::eviction).
    descriptors: FxHashMap<u64, Descriptor>,
    pub(super) latest: u64,
    uses: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct Handle {
    pub(super) node: u64,
    pub(super) purpose: Purpose,
    /// Whether `read` and `write` bypass the guest's cache: see [`Directory::is_stream`].
    pub(super) is_stream: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) enum Purpose {
    Read,
    Write,
    ReadWrite,
    /// The file is open for appending. Writes bypass the page cache, because it would split them at
    /// page boundaries, and the host's appends could be interleaved with the parts.
    Append,
    /// The agent has opened the file through its alias, to refresh the guest's cached pages.
    Refresh,
}

#[derive(Debug)]
pub(super) struct Descriptor {
    pub(super) file: Arc<File>,
    /// Whether `file` has `O_APPEND` at present.
    pub(super) appends: bool,
    last_use: u64,
}

impl Purpose {
    fn from_open_flags(flags: OFlags, is_mapped: bool) -> Self {
        match flags & OFlags::RWMODE {
            OFlags::RDONLY => Self::Read,
            OFlags::WRONLY if flags.contains(OFlags::APPEND) && !is_mapped => Self::Append,
            OFlags::WRONLY => Self::Write,
            _ => Self::ReadWrite,
        }
    }

    pub(super) fn access(self) -> OFlags {
        match self {
            Self::Read | Self::Refresh => OFlags::RDONLY,
            Self::Write | Self::Append => OFlags::WRONLY,
            Self::ReadWrite => OFlags::RDWR,
        }
    }
}

impl Handles {
    pub(super) fn next_use(&mut self) -> u64 {
        self.uses += 1;
        self.uses
    }

    /// The last use and the number of each handle that has a descriptor.
    pub(super) fn last_uses(&self) -> impl Iterator<Item = (u64, u64)> {
        self.descriptors
            .iter()
            .map(|(&number, open)| (open.last_use, number))
    }

    pub(super) fn get(&self, handle: u64) -> Result<Handle> {
        self.open.get(&handle).copied().ok_or(Errno::BADF)
    }
}

impl Directory {
    /// Whether the guest may have changes that the host lacks. Only stores to shared mappings are
    /// delayed, and these need a file that is open for reading and writing.
    #[must_use]
    pub fn may_have_dirty_pages(&self) -> bool {
        self.handles
            .open
            .values()
            .any(|handle| handle.purpose == Purpose::ReadWrite)
    }

    pub(super) fn open_file(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (id, mut fields) = (request.node, Fields(request.arguments));
        let (flags, fuse_flags) = (OFlags::from_bits_retain(fields.u32()?), fields.u32()?);
        let node = self.nodes.get(id)?;
        if !node.kind.is_file() {
            return Err(Errno::INVAL);
        }
        let purpose = match self
            .agent
            .opening
            .take_if(|alias| *alias == (request.pid, id))
        {
            Some(_) => Purpose::Refresh,
            None => Purpose::from_open_flags(flags, node.pages.is_mapped),
        };
        let found = self.find_file_to_open(id)?;
        let export = &self.nodes.export;
        let file = export.reopen(&found, purpose.access() | flags & OFlags::TRUNC)?;
        let truncates = flags.contains(OFlags::TRUNC);
        if truncates || purpose == Purpose::Append {
            self.remove_capabilities(&file)?;
        }
        if truncates {
            if fuse_flags & OPEN_KILL_SUIDGID != 0 {
                export.clear_set_id_bits(&file)?;
            }
            self.nodes.get(id)?.pages.forget_hashes(0, u64::MAX);
        }
        self.finish_open(id, purpose, file, reply)
    }

    /// Returns the host file to open for a node. Fails with `ESTALE` if the file is static and has
    /// changed, which makes Linux repeat the path lookup and retry the open once.
    fn find_file_to_open(&mut self, id: u64) -> Result<Arc<File>> {
        let node = self.nodes.get(id)?;
        let Some(reported) = node.reported.filter(|_| node.caching == Caching::Static) else {
            return self.nodes.descriptor(id);
        };
        // When Linux retries the open, accept the file even if it has changed again. Otherwise a
        // constantly changing file could never be opened.
        let is_retry = self.stale_open.take_if(|node| *node == id).is_some();
        match self.nodes.open_by_name(id) {
            Ok((file, status)) if is_retry || file_version(&status) == reported => Ok(file),
            Err(Errno::STALE) if is_retry => self.nodes.descriptor(id),
            Ok(_) | Err(Errno::STALE) => {
                self.stale_open = Some(id);
                Err(Errno::STALE)
            }
            Err(error) => Err(error),
        }
    }

    /// Handles CREATE and TMPFILE.
    pub(super) fn create(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let flags = OFlags::from_bits_retain(fields.u32()?);
        let (mode, umask, _) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let name = (request.opcode == wire::CREATE)
            .then(|| fields.name())
            .transpose()?;
        let (directory, purpose) = (
            self.nodes.directory(request.node)?,
            Purpose::from_open_flags(flags, false),
        );
        let file = match self.nodes.export.create(
            &directory,
            name,
            purpose.access(),
            mode,
            creator_from_request(request, umask),
        ) {
            // The host created the file first. Return `ESTALE`, so that Linux repeats the lookup
            // and checks the permissions.
            Err(Errno::EXIST) if !flags.contains(OFlags::EXCL) => Err(Errno::STALE),
            file => file,
        }?;
        let node = self.add_created(request.node, name, host::reference(&file)?, reply)?;
        self.finish_open(node, purpose, file, reply)
    }

    /// Removes a file's capabilities attribute. Linux does this itself only for writes that go
    /// through its cache.
    pub(super) fn remove_capabilities(&self, file: &File) -> Result<()> {
        match self.nodes.export.xattr(file, CAPABILITIES) {
            Ok(_) => self.nodes.export.remove_xattr(file, CAPABILITIES),
            Err(_) => Ok(()),
        }
    }

    /// Whether a new open file will probably be read or written once, sequentially, and not mapped.
    /// Without the cache, each `read` or `write` is one request instead of two or three, and
    /// allocates no pages. A wrong guess costs only time.
    fn is_stream(&self, id: u64, purpose: Purpose, size: u64) -> bool {
        let is_data = |node: &&Node| node.caching == Caching::Never;
        let Some(node) = self.nodes.peek(id).filter(is_data) else {
            return false;
        };
        let name = node.names.first().map_or(&[][..], |name| &name.1);
        // Never stream a kernel module: Linux reads it into kernel memory, which some drivers
        // support only through the page cache.
        let is_module = || name.split(|&byte| byte == b'.').any(|part| part == b"ko");
        self.has_streams
            && match purpose {
                Purpose::Read if is_module() => false,
                // Bypass the cache for a reader if the file is also open write-only. Otherwise each
                // direct write would have to wait for the agent to drop the reader's cached pages.
                Purpose::Read if node.write_only_opens > 0 => true,
                _ if node.opens > 0 => false,
                Purpose::Read => size >= STREAM_SIZE_MIN,
                Purpose::Write => true,
                Purpose::ReadWrite => name.ends_with(b"-journal"),
                Purpose::Append | Purpose::Refresh => false,
            }
    }

    /// Appends `struct fuse_open_out`.
    fn finish_open(
        &mut self,
        id: u64,
        purpose: Purpose,
        file: File,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let status = host::status(&file)?;
        let is_stream = self.is_stream(id, purpose, status.stx_size);
        let handle = Handle {
            node: id,
            purpose,
            is_stream,
        };
        let is_valid = self.revalidate(id, &status)?;
        let node = self.nodes.get(handle.node)?;
        if is_stream && node.opens == 0 {
            // Reset the cached range, because Linux drops the pages of earlier opens.
            node.pages.read_end = 0;
        }
        let flags = match handle.purpose {
            Purpose::Refresh => {
                node.pages.has_pages = false;
                node.pages.read_end = 0;
                self.update_open_file(handle.node, OpenFile::start_refresh);
                FOPEN_NOFLUSH
            }
            Purpose::Append => FOPEN_DIRECT_IO,
            _ if is_stream => FOPEN_DIRECT_IO,
            // Make the guest drop its cache on the first read-write open, so that the server can
            // hash each page when it is read again.
            Purpose::ReadWrite if node.read_write_opens == 0 => 0,
            _ if !is_valid => 0,
            // Skip FLUSH for static files. Their record locks then last until the open file's last
            // descriptor is closed.
            _ if node.caching == Caching::Static => FOPEN_KEEP_CACHE | FOPEN_NOFLUSH,
            _ => FOPEN_KEEP_CACHE,
        };
        self.handles.latest += 1;
        self.add_handle(self.handles.latest, handle)?;
        self.add_descriptor(self.handles.latest, file)?;
        append_u64s_then_u32s(reply, &[self.handles.latest], &[flags, 0]);
        Ok(())
    }

    pub(super) fn add_handle(&mut self, number: u64, handle: Handle) -> Result<()> {
        if self.handles.open.len() == HANDLES_MAX {
            return Err(Errno::NFILE);
        }
        let node = self.nodes.get(handle.node)?;
        node.opens += 1;
        node.write_only_opens += usize::from(handle.purpose.access() == OFlags::WRONLY);
        node.read_write_opens += usize::from(handle.purpose == Purpose::ReadWrite);
        self.handles.open.insert(number, handle);
        Ok(())
    }

    /// The descriptor of a handle, which is opened again if necessary.
    pub(super) fn descriptor(&mut self, number: u64) -> Result<&mut Descriptor> {
        if !self.handles.descriptors.contains_key(&number) {
            let handle = self.handles.get(number)?;
            let found = self.nodes.descriptor(handle.node)?;
            self.add_descriptor(
                number,
                self.nodes.export.reopen(&found, handle.purpose.access())?,
            )?;
        }
        self.handles.uses += 1;
        let descriptor = self
            .handles
            .descriptors
            .get_mut(&number)
            .ok_or(Errno::BADF)?;
        descriptor.last_use = self.handles.uses;
        Ok(descriptor)
    }

    fn add_descriptor(&mut self, number: u64, file: File) -> Result<()> {
        self.make_room_for(&file);
        let file = Arc::new(file);
        self.nodes
            .get(self.handles.get(number)?.node)?
            .open
            .push(Arc::clone(&file));
        self.handles.uses += 1;
        self.handles.descriptors.insert(
            number,
            Descriptor {
                file,
                appends: false,
                last_use: self.handles.uses,
            },
        );
        Ok(())
    }

    pub(super) fn close_descriptor(&mut self, number: u64, id: u64) {
        if let Some(closed) = self.handles.descriptors.remove(&number) {
            self.nodes.remove_open(id, &closed.file);
        }
    }

    /// Closes a file, which also releases the locks that were taken through it.
    pub(super) fn release(&mut self, unique: u64, number: u64) -> Result<()> {
        let Handle {
            node: id, purpose, ..
        } = self.handles.get(number)?;
        let is_last = self.nodes.get(id)?.opens == 1;
        if is_last && self.locks.is_reserved(id) {
            self.await_agent(unique, Barrier::Release, Scope::Transaction)?;
        }
        if purpose == Purpose::Refresh {
            self.update_open_file(id, OpenFile::finish_refresh);
        }
        self.release_locks(unique, id, |lock| lock.handle == number)?;
        // Request another remount when a replaced file is closed, because overlayfs keeps its old
        // entry cached while it is open.
        if is_last
            && self.static_part != Static::Nothing
            && self.nodes.get(id)?.caching != Caching::Static
            && self.status(id).is_ok_and(|status| status.stx_nlink == 0)
        {
            self.guest.state().watches.repeats_remount = true;
        }
        self.close_descriptor(number, id);
        self.handles.open.remove(&number);
        let node = self.nodes.get(id)?;
        node.opens -= 1;
        node.write_only_opens -= usize::from(purpose.access() == OFlags::WRONLY);
        node.read_write_opens -= usize::from(purpose == Purpose::ReadWrite);

        if node.read_write_opens == 0 {
            node.pages.forget_hashes(0, u64::MAX);
            node.pages.explicit_mtime = None;
        }
        if node.opens == 0 {
            (node.pages.is_mapped, node.birth) = (false, None);
            self.locks.files.remove(&id);
            self.publish(id);
            self.nodes.forget(id, 0);
        }
        Ok(())
    }
}
