//! I/O on open files.

use std::fs::File;
use std::io;
use std::sync::Arc;

use host_directory::host;
use rustix::buffer::spare_capacity;
use rustix::fs::{
    FallocateFlags, FileType, OFlags, Timespec, Timestamps, UTIME_OMIT, copy_file_range, fallocate,
    fcntl_setfl, fdatasync, fsync, futimens,
};
use rustix::io::{Errno, Result, pread, pwrite, retry_on_intr};

use super::lookup::Static;
use super::open::{Handle, Purpose};
use super::page_cache::PAGE;
use super::refresh::{Barrier, Scope};
use super::wire::{Fields, append_u64s_then_u32s};
use super::{Activity, Directory};
use crate::Request;

/// A flag of READ that Linux sets only for reads that bypass its cache.
const READ_LOCKOWNER: u32 = 1 << 1;
/// The WRITE flag that marks the write-back of a mapping's dirty pages. No program waits for the
/// result of such a write.
const WRITE_CACHE: u32 = 1 << 0;
const WRITE_KILL_SUIDGID: u32 = 1 << 2;
const FSYNC_FDATASYNC: u32 = 1 << 0;
/// The maximum length of one copy, which bounds the time for which it stalls the guest.
const COPY_MAX: u64 = 64 << 20;

impl Directory {
    pub(super) fn read(
        &mut self,
        request: Request<'_>,
        previous: Option<Activity>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (number, offset, length) = fields.io_range()?;
        if self.static_part == Static::Everything {
            let file = self
                .nodes
                .open_for_reading(request.node, FileType::RegularFile)?;
            return read_at(&file, offset, length, reply);
        }
        read_at(&self.descriptor(number)?.file, offset, length, reply)?;
        let handle = self.handles.get(number)?;
        if handle.is_stream && fields.u32()? & READ_LOCKOWNER != 0 {
            return Ok(());
        }
        let node = self.nodes.get(handle.node)?;
        node.pages.read_end = node
            .pages
            .read_end
            .max(offset.saturating_add(length as u64));
        node.pages.has_pages = true;
        node.pages.explicit_mtime = None;
        if node.read_write_opens > 0 {
            node.pages.note_read(offset, reply, reply.len() < length);
        }
        match previous == Some(Activity::Reading(number)) && !handle.is_stream {
            true => self.note_activity(request.pid, Activity::Reading(number)),
            false => node.pages.is_mapped = true,
        }
        Ok(())
    }

    pub(super) fn write(
        &mut self,
        request: Request<'_>,
        previous: Option<Activity>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (number, offset, length) = fields.io_range()?;
        let (flags, _, open_flags, _) =
            (fields.u32()?, fields.u64()?, fields.u32()?, fields.u32()?);
        let (data, open_flags) = (fields.bytes(length)?, OFlags::from_bits_retain(open_flags));
        let Handle {
            node: id,
            purpose,
            is_stream,
        } = self.handles.get(number)?;
        // Check whether this write bypasses the cache of a mapped file. The mapping would not see
        // the write, and a later write-back would undo it.
        let pages = &self.nodes.get(id)?.pages;
        let bypasses_cache = is_stream || purpose == Purpose::Append;
        let may_be_mapped = match is_stream {
            // Linux flushes and drops the affected pages before a direct write. Treat them as
            // possibly mapped anyway, because another thread may have read them again since, and
            // could map them without sending a request.
            true => offset < pages.read_end,
            false => pages.is_mapped || pages.is_mappable_from(offset),
        };
        let bypasses_mapping = bypasses_cache
            && flags & WRITE_CACHE == 0
            && (may_be_mapped || self.agent.waits.contains_key(&request.unique));
        let mut written = length;
        if flags & WRITE_CACHE != 0 {
            self.write_back(number, offset, data).map_err(|error| {
                let errno = Errno::from_io_error(&error).unwrap_or(Errno::IO);
                self.failure = Some(error);
                errno
            })?;
        } else if !self.is_acquiring(request.unique) {
            if bypasses_mapping {
                self.await_agent(request.unique, Barrier::Release, Scope::File(id))?;
            }
            // Append on the host if the file has `O_APPEND`, because writing at the guest's offset
            // could overwrite the host's recent appends.
            let file = self.prepare_write(number, open_flags.contains(OFlags::APPEND))?;
            if flags & WRITE_KILL_SUIDGID != 0 {
                self.nodes.export.clear_set_id_bits(&file)?;
            }
            if is_stream {
                self.remove_capabilities(&file)?;
            } else if bypasses_cache {
                // If the append starts inside a cached page, mark the guest's pages as outdated.
                // That page does not contain the appended data, and the guest could map it without
                // sending a request.
                let pages = &mut self.nodes.get(id)?.pages;
                pages.expected = pages.expected.filter(|_| offset >= pages.read_end);
            }
            self.nodes.get(id)?.pages.explicit_mtime = None;
            written = if bypasses_cache {
                write_at(&file, offset, data)?
            } else if open_flags.contains(OFlags::APPEND) {
                self.append_cached_data(request.pid, previous, number, offset, data)?
            } else {
                self.write_through(id, &file, offset, data)?
            };
            // Sync `O_SYNC` writes that bypass the cache. For cached writes, Linux sends a separate
            // FSYNC.
            if bypasses_cache && open_flags.intersects(OFlags::SYNC) {
                fsync(&file)?;
            }
        }
        if bypasses_mapping && written == length {
            self.await_agent(request.unique, Barrier::Acquire, Scope::File(id))?;
        }
        append_u64s_then_u32s(reply, &[], &[written as u64, 0]);
        Ok(())
    }

    /// Appends data that has passed through the guest's page cache, and reports an error if another
    /// writer may have split the append.
    ///
    /// Linux sends the bytes that complete a partial first page as a separate write, and does not
    /// indicate whether more follow. Direct I/O would avoid the split, but would make `mmap` fail.
    fn append_cached_data(
        &mut self,
        pid: u32,
        previous: Option<Activity>,
        handle: u64,
        offset: u64,
        data: &[u8],
    ) -> Result<usize> {
        let (id, file) = (
            self.handles.get(handle)?.node,
            self.prepare_write(handle, true)?,
        );
        let end = offset.saturating_add(data.len() as u64);
        if data.len() < PAGE && end.is_multiple_of(PAGE as u64) {
            let host_offset = host::status(&file)?.stx_size + data.len() as u64;
            self.note_activity(
                pid,
                Activity::Appending {
                    handle,
                    offset: end,
                    host_offset,
                },
            );
        }
        let written = self.write_through(id, &file, offset, data)?;
        if let Some(Activity::Appending {
            handle: earlier,
            offset: next,
            host_offset,
        }) = previous
            && (earlier, next) == (handle, offset)
            && host::status(&file)?.stx_size != host_offset + written as u64
        {
            let path = self.nodes.path(id);
            self.fail(format!("another side's write may have split an append to {path:?}; open it with O_WRONLY | O_APPEND, or lock it"));
        }
        Ok(written)
    }

    /// Writes data that the guest has also stored in its page cache, and updates the page hashes to
    /// match.
    fn write_through(&mut self, id: u64, file: &File, offset: u64, data: &[u8]) -> Result<usize> {
        let node = self.nodes.get(id)?;
        node.pages.has_pages = true;
        if node.read_write_opens > 0 {
            // Try each open descriptor, because updating the page hashes needs read access and
            // `file` may be write-only.
            let mut files = node.open.iter();
            if !files.any(|file| node.pages.note_write(file, offset, data).is_ok()) {
                node.pages.forget_hashes(offset, data.len() as u64);
            }
        }
        let written = write_at(file, offset, data);
        if written != Ok(data.len()) {
            node.pages.forget_hashes(offset, data.len() as u64);
        }
        written
    }

    /// Writes dirty pages of a mapping.
    fn write_back(&mut self, number: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let (id, file) = (
            self.handles.get(number)?.node,
            self.prepare_write(number, false)?,
        );
        let pages = &mut self.nodes.get(id)?.pages;
        pages.is_mapped = true;
        if !pages.write_back(&file, offset, data)? {
            return Err(io::Error::other(format!(
                "the host or another guest changed the same page of {:?}; lock the file on both sides",
                self.nodes.path(id)
            )));
        }
        if let Some((tv_sec, nanoseconds)) = pages.explicit_mtime {
            let last_access = Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            };
            let last_modification = Timespec {
                tv_sec,
                tv_nsec: nanoseconds.into(),
            };
            futimens(
                &file,
                &Timestamps {
                    last_access,
                    last_modification,
                },
            )?;
        }
        Ok(())
    }

    pub(super) fn allocate(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let (handle, offset, length) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let mode = FallocateFlags::from_bits_retain(fields.u32()?);
        let file = self.prepare_write(handle, false)?;
        let allocate = || fallocate(&file, mode, offset, length);
        if FallocateFlags::KEEP_SIZE.contains(mode) {
            return retry_on_intr(allocate);
        }
        let node = self.nodes.get(self.handles.get(handle)?.node)?;
        node.pages.note_zeroed_range(&node.open, offset, length);
        retry_on_intr(allocate).inspect_err(|_| node.pages.forget_hashes(offset, length))
    }

    pub(super) fn copy(&mut self, mut fields: Fields<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (source, mut from, _) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let (target, mut to) = (fields.u64()?, fields.u64()?);
        let length = fields.u64()?.min(COPY_MAX) as usize;
        let (id, start) = (self.handles.get(target)?.node, to);
        let target = self.prepare_write(target, false)?;
        let source = &self.descriptor(source)?.file;
        let copy = || copy_file_range(source, Some(&mut from), &target, Some(&mut to), length);
        let copied = retry_on_intr(copy)? as u64;
        // Forget only the pages that were actually copied. Programs often request more than the
        // source contains, and the guest keeps its pages beyond the copied range.
        self.nodes.get(id)?.pages.forget_hashes(start, copied);
        append_u64s_then_u32s(reply, &[], &[copied, 0]);
        Ok(())
    }

    pub(super) fn sync(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let file = &self.descriptor(fields.u64()?)?.file;
        match fields.u32()? & FSYNC_FDATASYNC {
            0 => fsync(file),
            _ => fdatasync(file),
        }
    }

    /// Syncs the root's file system, and those below it that the guest has changed.
    pub(super) fn sync_file_systems(&mut self) -> Result<()> {
        if self.has_ended() {
            return Ok(());
        }
        let export = &self.nodes.export;
        let synced = self
            .changed_mounts
            .values()
            .chain([export.root()])
            .try_for_each(|file| export.sync(file));
        self.changed_mounts.clear();
        synced
    }

    fn prepare_write(&mut self, handle: u64, appends: bool) -> Result<Arc<File>> {
        let descriptor = self.descriptor(handle)?;
        if descriptor.appends != appends {
            let flags = if appends {
                OFlags::APPEND
            } else {
                OFlags::empty()
            };
            fcntl_setfl(&descriptor.file, flags)?;
            descriptor.appends = appends;
        }
        Ok(Arc::clone(&descriptor.file))
    }
}

/// Reads `length` bytes at `offset` into `buffer`, which must be empty. Short reads are continued
/// until the end of the file, because Linux treats a short reply as the end of the file.
pub(super) fn read_at(file: &File, offset: u64, length: usize, buffer: &mut Vec<u8>) -> Result<()> {
    // An exact capacity lets `pread` fill the buffer without zeroing it first.
    if buffer.capacity() != length {
        *buffer = Vec::with_capacity(length);
    }
    while buffer.len() < length {
        let offset = offset.saturating_add(buffer.len() as u64);
        if retry_on_intr(|| pread(file, spare_capacity(buffer), offset))? == 0 {
            break;
        }
    }
    buffer.truncate(length);
    Ok(())
}

/// Writes as much of the data as possible. Returns an error only if no byte was written.
fn write_at(file: &File, offset: u64, data: &[u8]) -> Result<usize> {
    let mut done = 0;
    while done < data.len() {
        let offset = offset.saturating_add(done as u64);
        let result = retry_on_intr(|| pwrite(file, &data[done..], offset));
        match result.and_then(|written| (written > 0).then_some(written).ok_or(Errno::IO)) {
            Ok(written) => done += written,
            Err(error) if done == 0 => return Err(error),
            Err(_) => break,
        }
    }
    Ok(done)
}
