//! Open files and directories, and their content.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use host_directory::host;
use rustix::fs::{FileType, OFlags, RawDir};
use rustix::io::Errno;

use super::attributes::qid_kind;
use super::fids::{Fid, Open, errno};
use super::wire::{Fields, Put, Qid};
use super::write_back::Opened;
use super::{Folder, HEADER, deterministic};

impl Folder {
    pub(super) fn lopen(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, flags) = (fields.u32()?, fields.u32()?);
        if self.is_read_only() && flags & !HARMLESS != 0 {
            return Err(Errno::ROFS);
        }
        let fid = self.fids.get_mut(number)?;
        let file = self.export.reopen(&fid.path, host_flags(flags)?)?;
        fid.open = Open::File(Arc::new(file));
        self.finish_open(number, flags, Opened::ByOpen, reply)
    }

    /// Creates a file; the directory's fid refers to the file from then on.
    pub(super) fn lcreate(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.name()?);
        let (flags, mode, gid) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let directory = self.fids.get(number)?;
        let on_host = host_flags(flags)?;
        let (fid, how) = match self.export.create(
            &directory.path,
            Some(name),
            on_host,
            mode,
            directory.creator(gid),
        ) {
            Ok(file) => {
                let mut fid = Fid::new(host::reference(&file)?, directory.user);
                fid.open = Open::File(Arc::new(file));
                (fid, Opened::NewFile)
            }
            // Another process on the host has created it in the meantime.
            Err(Errno::EXIST) if flags & EXCL == 0 => {
                let mut fid = self.look_up(directory, name)?;
                fid.open = Open::File(Arc::new(self.export.reopen(&fid.path, on_host)?));
                (fid, Opened::ExistingFile)
            }
            Err(error) => return Err(error),
        };
        self.fids.set(number, fid);
        self.finish_open(number, flags, how, reply)
    }

    /// Records a newly opened fid, and writes the reply: the qid, and an `iounit` of 0, which means
    /// that the negotiated message length applies.
    fn finish_open(
        &mut self,
        number: u32,
        flags: u32,
        how: Opened,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let fid = self.fids.get(number)?.clone();
        let mut qid = self.qid(&fid.path)?;
        if !self.is_read_only() && self.locks.is_none() {
            self.write_back
                .open(number, fid.file()?, flags, how)
                .map_err(errno)?;
        }
        if qid.kind == qid_kind(FileType::Directory) {
            self.audit
                .note_directory_open(number, &fid.path, (self.device, self.inode));
        }
        self.audit.note_open(&fid.path);
        if flags & TRUNC != 0 {
            self.audit.note_truncation(&fid.path);
        }
        if flags & APPEND != 0 && self.locks.is_some() {
            self.audit
                .note_append_open(number, &fid.path.metadata().map_err(errno)?);
        }
        if self.write_back.must_bypass_cache(number) {
            // Report version 0, which makes Linux bypass its cache for this fid.
            qid.version = 0;
        }
        reply.put_qid(qid);
        reply.put_u32(0);
        Ok(())
    }

    /// Returns the maximum amount of data in a reply, after its header and count.
    fn payload_max(&self, count: u32) -> usize {
        let most = self.msize - HEADER - COUNT;
        usize::try_from(count).unwrap_or(usize::MAX).min(most)
    }

    pub(super) fn read(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, offset, count) = (fields.u32()?, fields.u64()?, fields.u32()?);
        let fid = self.fids.get(number)?;
        let count = self.payload_max(count);
        let start = reply.len() + COUNT;
        reply.put_u32(0);
        let read = match &fid.open {
            Open::File(file) => {
                // Limit the read to the file's size, because clients always request a full message,
                // even for small files. Still attempt a read if the reported size is zero, since
                // such files can have content.
                let size = file.metadata().map_err(errno)?.len();
                let there = size.saturating_sub(offset).max(READ_MIN);
                let count = usize::try_from(there).unwrap_or(usize::MAX).min(count);
                reply.resize(start + count, 0);
                let read = file.read_at(&mut reply[start..], offset).map_err(errno)?;
                reply.truncate(start + read);
                self.write_back.note_read(number, offset, read);
                read
            }
            Open::Value(value) => {
                let from = usize::try_from(offset).unwrap_or(usize::MAX);
                let rest = value.get(from..).unwrap_or_default();
                let piece = &rest[..rest.len().min(count)];
                reply.extend_from_slice(piece);
                piece.len()
            }
            _ => return Err(Errno::BADF),
        };
        put_count(reply, start, read);
        Ok(())
    }

    pub(super) fn write(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, offset, count) = (fields.u32()?, fields.u64()?, fields.u32()?);
        let data = fields.bytes(usize::try_from(count).unwrap_or(usize::MAX))?;
        let written = match &mut self.fids.get_mut(number)?.open {
            Open::File(file) => {
                self.audit.check_overwrite(file, offset, data.len());
                let written = self.write_back.write(number, file, data, offset);
                let written = written.map_err(errno)?;
                self.audit.note_write(number, file, offset, written);
                written
            }
            Open::Attribute(attribute) => attribute.write(data, offset)?,
            _ => return Err(Errno::BADF),
        };
        reply.put_u32(u32::try_from(written).unwrap_or(0));
        Ok(())
    }

    pub(super) fn readdir(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, offset, count) = (fields.u32()?, fields.u64()?, fields.u32()?);
        let room = self.payload_max(count);
        if self.is_deterministic {
            return deterministic::list(
                &self.export,
                self.fids.get(number)?.file()?,
                offset,
                room,
                reply,
            );
        }
        let metadata = self.fids.get(number)?.path.metadata().map_err(errno)?;
        let (device, inode) = (metadata.dev(), metadata.ino());
        let bits = self.device_bits(device);
        // In the shared root, report the root's own inode for `..`.
        let above = (device == self.device && inode == self.inode).then_some(inode);
        let file = self.fids.get(number)?.file()?;
        let listing = self.export.listing(file)?;
        listing.seek(offset)?;
        let start = reply.len() + COUNT;
        reply.put_u32(0);
        let mut buffer = Vec::with_capacity(room.clamp(ENTRIES_MIN, ENTRIES_MAX));
        let mut entries = RawDir::new(file, buffer.spare_capacity_mut());
        while let Some(entry) = entries.next().transpose()? {
            if reply.len() - start + ENTRY + entry.file_name().count_bytes() > room {
                if reply.len() == start {
                    return Err(Errno::INVAL);
                }
                break;
            }
            let is_above = entry.file_name().to_bytes() == b"..";
            let inode = above.filter(|_| is_above).unwrap_or_else(|| entry.ino());
            let (name, next) = (entry.file_name().to_bytes(), entry.next_entry_cookie());
            if let Some(kind) = listing.kind(name, entry.file_type()) {
                put_entry(reply, (name, kind, next), inode ^ bits);
            }
        }
        let listed = reply.len() - start;
        put_count(reply, start, listed);
        Ok(())
    }

    pub(super) fn fsync(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (number, only_data) = (fields.u32()?, fields.u32()? != 0);
        let file = self.fids.get(number)?.file()?;
        let synced = if only_data {
            file.sync_data()
        } else {
            file.sync_all()
        };
        synced.map_err(errno)
    }
}

/// Converts the flags of an open that have an effect here. 9P2000.L uses the values of x86 for all
/// architectures.
fn host_flags(flags: u32) -> Result<OFlags, Errno> {
    let access = match flags & ACCESS {
        RDONLY => OFlags::RDONLY,
        WRONLY => OFlags::WRONLY,
        RDWR => OFlags::RDWR,
        _ => return Err(Errno::INVAL),
    };
    let others = [
        (TRUNC, OFlags::TRUNC),
        (APPEND, OFlags::APPEND),
        (DSYNC, OFlags::DSYNC),
        (DIRECTORY, OFlags::DIRECTORY),
        (SYNC, OFlags::SYNC),
    ];
    let chosen = others.iter().filter(|(bit, _)| flags & bit != 0);
    Ok(chosen.fold(access, |all, (_, flag)| all | *flag))
}

/// Writes an entry of a directory: its name, its type, and the offset of the next one.
pub(super) fn put_entry(
    reply: &mut Vec<u8>,
    (name, kind, next): (&[u8], FileType, u64),
    path: u64,
) {
    reply.put_qid(Qid {
        kind: qid_kind(kind),
        version: 0,
        path,
    });
    reply.put_u64(next);
    // `DT_*` are the file types of a mode, shifted.
    reply.put_u8(u8::try_from(kind.as_raw_mode() >> 12 & 0xf).unwrap_or(0));
    reply.put_string(name);
}

/// Writes `count`, the length of the data at `start`, into the field that precedes that data.
fn put_count(reply: &mut [u8], start: usize, count: usize) {
    let count = u32::try_from(count).unwrap_or(0);
    reply[start - COUNT..start].copy_from_slice(&count.to_le_bytes());
}

/// Minimum length to read, if a file reports a smaller size.
const READ_MIN: u64 = 4096;
/// Length of a count in bytes.
const COUNT: usize = 4;
/// Length of a directory entry without its name.
pub(super) const ENTRY: usize = 24;
/// Minimum buffer size in bytes for reading entries from the host.
const ENTRIES_MIN: usize = 4096;
const ENTRIES_MAX: usize = 64 * 1024;
// `P9_DOTL_*`.
pub(super) const ACCESS: u32 = 0o3;
pub(super) const RDONLY: u32 = 0;
const WRONLY: u32 = 1;
pub(super) const RDWR: u32 = 2;
const EXCL: u32 = 0o200;
pub(super) const TRUNC: u32 = 0o1000;
pub(super) const APPEND: u32 = 0o2000;
pub(super) const DSYNC: u32 = 0o10000;
pub(super) const DIRECT: u32 = 0o40000;
pub(super) const LARGEFILE: u32 = 0o100_000;
const DIRECTORY: u32 = 0o200_000;
const SYNC: u32 = 0o4_000_000;
/// Flags that permit no changes. CREATE and EXCL have no effect on existing files; NOCTTY,
/// NONBLOCK, FASYNC, DIRECT, LARGEFILE, NOFOLLOW, NOATIME and CLOEXEC only affect how the file is
/// opened; the others only affect writes.
const HARMLESS: u32 = 0o100
    | EXCL
    | 0o400
    | APPEND
    | 0o4000
    | DSYNC
    | 0o20000
    | DIRECT
    | LARGEFILE
    | DIRECTORY
    | 0o400_000
    | 0o1_000_000
    | 0o2_000_000
    | SYNC;
