//! Attributes of files and of the file system.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use host_directory::Export;
use rustix::fs::{
    FileType, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, fstatvfs, makedev,
};
use rustix::io::Errno;

use super::Folder;
use super::fids::{Fid, Open, errno};
use super::wire::{Fields, Put};

impl Folder {
    pub(super) fn getattr(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, wanted) = (fields.u32()?, fields.u64()?);
        let path = self.fids.get(number)?.path.clone();
        let metadata = path.metadata().map_err(errno)?;
        self.audit.note_attributes(&path, &metadata);
        let shown = self.export.attributes(&path)?;
        let has_size = self.write_back.reports_size(&metadata, wanted == ALL);
        reply.put_u64(if has_size { BASIC } else { BASIC & !HAS_SIZE });
        reply.put_qid(self.qid(&path)?);
        for value in [shown.stx_mode.into(), shown.stx_uid, shown.stx_gid] {
            reply.put_u32(value);
        }
        let mut times = [
            (metadata.atime(), metadata.atime_nsec()),
            (metadata.mtime(), metadata.mtime_nsec()),
            (metadata.ctime(), metadata.ctime_nsec()),
        ];
        if self.is_deterministic {
            times[0] = times[1];
        }
        for value in [
            metadata.nlink(),
            makedev(shown.stx_rdev_major, shown.stx_rdev_minor),
            metadata.size(),
            metadata.blksize(),
            metadata.blocks(),
        ] {
            reply.put_u64(value);
        }
        for (seconds, nanoseconds) in times {
            reply.put_u64(seconds.cast_unsigned());
            reply.put_u64(nanoseconds.cast_unsigned());
        }
        // Write zeros for the birth time, generation and data version, which the `BASIC` mask marks
        // as absent.
        for _ in 0..4 {
            reply.put_u64(0);
        }
        Ok(())
    }

    pub(super) fn setattr(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let fid = self.fids.get(fields.u32()?)?;
        let valid = fields.u32()?;
        let has = |bit: u32| valid & bit != 0;
        let (mode, uid, gid, size) = (fields.u32()?, fields.u32()?, fields.u32()?, fields.u64()?);
        let times = [fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?];
        if has(UID | GID) {
            let (uid, gid) = (has(UID).then_some(uid), has(GID).then_some(gid));
            self.export.set_owner(&fid.path, uid, gid)?;
        }
        if has(MODE) {
            self.export.set_mode(&fid.path, mode)?;
        }
        if has(SIZE) {
            resize(&self.export, fid, size)?;
            let metadata = fid.path.metadata().map_err(errno)?;
            self.write_back.note_resize(&metadata);
        }
        if has(ATIME | MTIME) {
            let [atime, atime_nsec, mtime, mtime_nsec] = times;
            let times = Timestamps {
                last_access: new_timestamp(has(ATIME), has(ATIME_SET), atime, atime_nsec),
                last_modification: new_timestamp(has(MTIME), has(MTIME_SET), mtime, mtime_nsec),
            };
            self.export.set_times(&fid.path, &times)?;
        }
        Ok(())
    }

    pub(super) fn statfs(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let fid = self.fids.get(fields.u32()?)?;
        let stat = fstatvfs(&*fid.path)?;
        reply.put_u32(V9FS_MAGIC);
        // Report the fragment size as the block size, because `f_blocks` and similar fields count
        // fragments.
        reply.put_u32(u32::try_from(stat.f_frsize).unwrap_or(u32::MAX));
        for value in [
            stat.f_blocks,
            stat.f_bfree,
            stat.f_bavail,
            stat.f_files,
            stat.f_ffree,
            stat.f_fsid,
        ] {
            reply.put_u64(value);
        }
        reply.put_u32(u32::try_from(stat.f_namemax).unwrap_or(u32::MAX));
        Ok(())
    }
}

fn resize(export: &Export, fid: &Fid, size: u64) -> Result<(), Errno> {
    // Truncate through the open descriptor if there is one, because the file may have lost its
    // write permission since it was opened.
    if let Open::File(file) = &fid.open
        && file.set_len(size).is_ok()
    {
        return Ok(());
    }
    let file = export.reopen(&fid.path, OFlags::WRONLY)?;
    file.set_len(size).map_err(errno)
}

/// Returns the new value of a time: unchanged, now, or as given.
fn new_timestamp(changes: bool, is_given: bool, seconds: u64, nanoseconds: u64) -> Timespec {
    let tv_nsec = match (changes, is_given) {
        (false, _) => UTIME_OMIT,
        (true, false) => UTIME_NOW,
        // Pass an out-of-range nanosecond value on as -1, which the host rejects.
        (true, true) => nanoseconds.try_into().unwrap_or(-1),
    };
    Timespec {
        tv_sec: seconds.cast_signed(),
        tv_nsec,
    }
}

pub(super) fn qid_kind(kind: FileType) -> u8 {
    match kind {
        FileType::Directory => 0x80,
        FileType::Symlink => 0x02,
        _ => 0,
    }
}

/// Returns the qid version: the file's mtime in whole seconds.
pub(super) fn version(metadata: &Metadata) -> u32 {
    u32::try_from(metadata.mtime() & 0xffff_ffff).unwrap_or(0)
}

/// `P9_STATS_BASIC`: all fields up to the blocks.
const BASIC: u64 = 0x7ff;
/// `P9_STATS_ALL`, which Linux requests for `stat`.
const ALL: u64 = 0x3fff;
/// `P9_STATS_SIZE`.
const HAS_SIZE: u64 = 0x200;
// `P9_ATTR_*`.
const MODE: u32 = 1 << 0;
const UID: u32 = 1 << 1;
const GID: u32 = 1 << 2;
const SIZE: u32 = 1 << 3;
const ATIME: u32 = 1 << 4;
const MTIME: u32 = 1 << 5;
const ATIME_SET: u32 = 1 << 7;
const MTIME_SET: u32 = 1 << 8;
const V9FS_MAGIC: u32 = 0x0102_1997;
