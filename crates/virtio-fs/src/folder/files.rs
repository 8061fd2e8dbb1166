//! I/O on open files.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::buffer::spare_capacity;
use rustix::fs::{
    FallocateFlags, FileType, OFlags, copy_file_range, fallocate, fcntl_setfl, fdatasync, fsync,
};
use rustix::io::{Errno, Result, pread, pwrite, retry_on_intr};

use super::wire::{Fields, put};
use super::{Access, Directory};

/// The data are dirty pages of a mapping, and no program waits for the result.
const WRITE_CACHE: u32 = 1 << 0;
const WRITE_KILL_SUIDGID: u32 = 1 << 2;
const FSYNC_FDATASYNC: u32 = 1 << 0;
/// Bounds the time for which a copy stops the guest.
const COPY_MAX: u64 = 64 << 20;

impl Directory {
    pub(super) fn read(
        &mut self,
        id: u64,
        mut fields: Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (handle, offset, length) = fields.range()?;
        let file = match self.access {
            Access::Static => self.nodes.readable(id, FileType::RegularFile)?,
            _ => Arc::clone(&self.handles.get(handle)?.file),
        };
        // An exact capacity lets `pread` fill the reply without zeroing it first.
        if reply.capacity() != length {
            *reply = Vec::with_capacity(length);
        }
        // Linux treats a short reply as the end of the file.
        while reply.len() < length {
            let offset = offset.saturating_add(reply.len() as u64);
            if retry_on_intr(|| pread(&file, spare_capacity(reply), offset))? == 0 {
                break;
            }
        }
        reply.truncate(length);
        Ok(())
    }

    pub(super) fn write(&mut self, mut fields: Fields<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (handle, offset, length) = fields.range()?;
        let (flags, _, open_flags, _) =
            (fields.u32()?, fields.u64()?, fields.u32()?, fields.u32()?);
        let data = fields.bytes(length)?;
        let is_write_back = flags & WRITE_CACHE != 0;
        // The guest's offset would overwrite the host's recent appends.
        let appends = !is_write_back && open_flags & OFlags::APPEND.bits() != 0;
        let file = self.prepare_write(handle, appends)?;
        if flags & WRITE_KILL_SUIDGID != 0 {
            self.owners.clear_set_id_bits(&file)?;
        }
        let mut done = 0;
        while done < length {
            let offset = offset.saturating_add(done as u64);
            let result = retry_on_intr(|| pwrite(&file, &data[done..], offset));
            match result.and_then(|written| (written > 0).then_some(written).ok_or(Errno::IO)) {
                Ok(written) => done += written,
                Err(error) if is_write_back => return Err(*self.write_back_error.insert(error)),
                Err(error) if done == 0 => return Err(error),
                Err(_) => break,
            }
        }
        put(reply, &[], &[done as u64, 0]);
        Ok(())
    }

    pub(super) fn allocate(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let (handle, offset, length) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let mode = FallocateFlags::from_bits_retain(fields.u32()?);
        let file = self.prepare_write(handle, false)?;
        retry_on_intr(|| fallocate(&file, mode, offset, length))
    }

    pub(super) fn copy(&mut self, mut fields: Fields<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (source, mut from, _) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let (target, mut to) = (fields.u64()?, fields.u64()?);
        let length = fields.u64()?.min(COPY_MAX) as usize;
        let target = self.prepare_write(target, false)?;
        let source = &self.handles.get(source)?.file;
        let copy = || copy_file_range(source, Some(&mut from), &target, Some(&mut to), length);
        put(reply, &[], &[retry_on_intr(copy)? as u64, 0]);
        Ok(())
    }

    pub(super) fn sync(&mut self, mut fields: Fields<'_>) -> Result<()> {
        let file = &self.handles.get(fields.u64()?)?.file;
        match fields.u32()? & FSYNC_FDATASYNC {
            0 => fsync(file),
            _ => fdatasync(file),
        }
    }

    fn prepare_write(&mut self, handle: u64, appends: bool) -> Result<Arc<OwnedFd>> {
        let handle = self.handles.get(handle)?;
        if handle.appends != appends {
            fcntl_setfl(
                &handle.file,
                if appends {
                    OFlags::APPEND
                } else {
                    OFlags::empty()
                },
            )?;
            handle.appends = appends;
        }
        self.nodes.get(handle.node)?.reported = None;
        Ok(Arc::clone(&handle.file))
    }
}
