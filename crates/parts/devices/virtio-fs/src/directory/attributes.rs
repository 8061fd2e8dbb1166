//! Attributes of files and of the file system.

use host_directory::host;
use rustix::fs::{
    FileType, OFlags, Statx, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, fstatvfs, ftruncate,
    makedev,
};
use rustix::io::{Errno, Result};

use super::lookup::Caching;
use super::page_cache::file_version;
use super::wire::{Fields, append_u64s_then_u32s};
use super::{Activity, Directory};
use crate::Request;

/// The flag for a GETATTR with a file handle. Linux sets it for `read` and `lseek`, but not for
/// `fstat`.
const GETATTR_FH: u64 = 1 << 0;

// `FATTR_*`.
const MODE: u64 = 1 << 0;
const UID: u64 = 1 << 1;
const GID: u64 = 1 << 2;
const SIZE: u64 = 1 << 3;
const ATIME: u64 = 1 << 4;
const MTIME: u64 = 1 << 5;
const HANDLE: u64 = 1 << 6;
const ATIME_NOW: u64 = 1 << 7;
const MTIME_NOW: u64 = 1 << 8;
const KILL_SUIDGID: u64 = 1 << 11;

/// The `st_blksize` reported for writable files. It is large because programs use it as their
/// buffer size, and each write costs a request.
const WRITE_BLOCK_SIZE: u32 = 32 << 10;

impl Directory {
    pub(super) fn status(&mut self, id: u64) -> Result<Statx> {
        let file = self.nodes.descriptor(id)?;
        self.nodes.export.attributes(&file)
    }

    pub(super) fn get_attributes(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        self.check_leases(request.node)?;
        let may_cache = self.watch_node(request.node);
        let (id, mut status) = (request.node, self.status(request.node)?);
        let seconds = self.attribute_seconds(id, &status, may_cache);
        if host::kind(&status).is_dir() {
            self.note_activity(request.pid, Activity::Searching(id));
            // Open a recently changed directory for reading, because each request rereads its
            // xattrs, which is slow through `O_PATH`. On failure, keep using the `O_PATH`
            // descriptor.
            if host::is_racy(&status) && host::mode(&status) & 0o400 != 0 {
                let _ = self.nodes.open_for_reading(id, FileType::Directory);
            }
        } else if let Some(handle) = read_handle(request).filter(|_| seconds == 0) {
            self.note_activity(request.pid, Activity::Reading(handle));
            // Control the guest's page cache through the reported mtime, because Linux drops a
            // file's cached pages if and only if the mtime changes. The mtime in this reply is not
            // visible to any program.
            let is_valid = self.revalidate(id, &status)?;
            let mtime = &mut status.stx_mtime;
            match self.nodes.get(id)?.reported {
                Some((_, old)) if is_valid => (mtime.tv_sec, mtime.tv_nsec) = old,
                Some((_, old)) if old == host::time(*mtime) => mtime.tv_nsec ^= 1,
                _ => {}
            }
        }
        append_u64s_then_u32s(reply, &[seconds, 0], &[]);
        self.put_attributes(id, &status, reply)
    }

    /// Returns whether the guest may keep its cached pages of a file. If not, the caller must make
    /// the guest drop them.
    pub(super) fn revalidate(&mut self, id: u64, status: &Statx) -> Result<bool> {
        let node = self.nodes.get(id)?;
        let is_data = node.caching == Caching::Never || node.read_write_opens > 0;
        Ok(node.pages.revalidate(
            status,
            if is_data {
                self.guest.state().grants
            } else {
                0
            },
        ))
    }

    /// Appends `struct fuse_attr`.
    pub(super) fn put_attributes(
        &mut self,
        id: u64,
        status: &Statx,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let inode = status.stx_ino ^ self.inode_bits_for_device(host::device(status));
        let is_writable = !self.nodes.export.is_read_only();
        let node = self.nodes.get(id)?;
        let (mode, uid, gid) = (status.stx_mode.into(), status.stx_uid, status.stx_gid);
        node.reported = Some(file_version(status));
        let block_size = match is_writable && node.kind.is_file() {
            true => WRITE_BLOCK_SIZE,
            false => status.stx_blksize,
        };
        // If the file may have dirty mapped pages, report it as fully allocated. The dirty pages
        // may fill holes in the file, and `tar --sparse` skips the contents of a file that has no
        // blocks.
        let blocks = match node.read_write_opens > 0 && node.pages.has_pages {
            true if node.pages.is_mapped || status.stx_blocks == 0 => {
                status.stx_blocks.max(status.stx_size.div_ceil(512))
            }
            _ => status.stx_blocks,
        };
        let times = [status.stx_atime, status.stx_mtime, status.stx_ctime];
        let seconds = times.map(|time| time.tv_sec.cast_unsigned());
        let device = makedev(status.stx_rdev_major, status.stx_rdev_minor);
        append_u64s_then_u32s(reply, &[inode, status.stx_size, blocks], &[]);
        append_u64s_then_u32s(reply, &seconds, &times.map(|time| time.tv_nsec.into()));
        append_u64s_then_u32s(
            reply,
            &[],
            &[mode, status.stx_nlink, uid, gid].map(u64::from),
        );
        append_u64s_then_u32s(reply, &[], &[device, block_size.into(), 0]);
        Ok(())
    }

    /// Returns the bits that distinguish a host file system in inode numbers. The guest sees one
    /// file system, so inode numbers from different host file systems must not collide.
    pub(super) fn inode_bits_for_device(&mut self, device: u64) -> u64 {
        let known = self.devices.iter().position(|&known| known == device);
        let number = known.unwrap_or_else(|| {
            self.devices.push(device);
            self.devices.len() - 1
        });
        // Leave the top four bits clear, because overlayfs uses them.
        (number as u64).reverse_bits() >> 4
    }

    pub(super) fn set_attributes(
        &mut self,
        id: u64,
        mut fields: Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (valid, handle, size, _) = (fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?);
        let (atime, mtime, _) = (fields.u64()?, fields.u64()?, fields.u64()?);
        let (atime_ns, mtime_ns, _) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let (mode, _, uid, gid) = (fields.u32()?, fields.u32()?, fields.u32()?, fields.u32()?);
        let has = |bits| valid & bits != 0;
        let file = self.nodes.descriptor(id)?;
        if has(UID | GID | MODE) {
            self.reopen_handles(id);
        }
        if has(UID | GID) {
            self.nodes
                .export
                .set_owner(&file, has(UID).then_some(uid), has(GID).then_some(gid))?;
        }
        // Linux sends an empty request for an unprivileged `fallocate`, and for `chown(-1, -1)`.
        if has(KILL_SUIDGID) || valid == 0 {
            self.nodes.export.clear_set_id_bits(&file)?;
        }
        if has(MODE) {
            self.nodes.export.set_mode(&file, mode)?;
        }
        if has(SIZE) {
            if size < host::status(&file)?.stx_size {
                let node = self.nodes.get(id)?;
                node.pages.note_zeroed_range(&node.open, size, u64::MAX);
            }
            let result = match has(HANDLE) {
                // Truncate through the open handle, because the file may have lost its write
                // permission since it was opened.
                true => ftruncate(&self.descriptor(handle)?.file, size),
                false => self
                    .nodes
                    .export
                    .reopen(&file, OFlags::WRONLY)
                    .and_then(|file| ftruncate(file, size)),
            };
            let pages = &mut self.nodes.get(id)?.pages;
            result.inspect_err(|_| pages.forget_hashes(size, u64::MAX))?;
        }
        if has(ATIME | MTIME) {
            let times = Timestamps {
                last_access: utimens_timespec(has(ATIME), has(ATIME_NOW), atime, atime_ns)?,
                last_modification: utimens_timespec(has(MTIME), has(MTIME_NOW), mtime, mtime_ns)?,
            };
            self.nodes.export.set_times(&file, &times)?;
        }
        let (status, node) = (self.status(id)?, self.nodes.get(id)?);
        if has(MTIME | SIZE) {
            let is_explicit = has(MTIME) && !has(MTIME_NOW) && node.read_write_opens > 0;
            node.pages.explicit_mtime = is_explicit.then(|| host::time(status.stx_mtime));
        }
        append_u64s_then_u32s(reply, &[0, 0], &[]);
        self.put_attributes(id, &status, reply)
    }

    pub(super) fn statfs(&mut self, id: u64, reply: &mut Vec<u8>) -> Result<()> {
        let of = fstatvfs(self.nodes.descriptor(id)?)?;
        let counts = [of.f_blocks, of.f_bfree, of.f_bavail, of.f_files, of.f_ffree];
        append_u64s_then_u32s(reply, &counts, &[of.f_bsize, of.f_namemax, of.f_frsize]);
        append_u64s_then_u32s(reply, &[], &[0; 7]);
        Ok(())
    }
}

/// Returns the handle in a GETATTR, which Linux sends before it reads from that handle.
pub(super) fn read_handle(request: Request<'_>) -> Option<u64> {
    let mut fields = Fields(request.arguments);
    let (flags, handle) = (fields.u64().ok()?, fields.u64().ok()?);
    (flags & GETATTR_FH != 0).then_some(handle)
}

fn utimens_timespec(
    should_set: bool,
    is_now: bool,
    seconds: u64,
    nanoseconds: u32,
) -> Result<Timespec> {
    let tv_nsec = match (should_set, is_now) {
        (false, _) => UTIME_OMIT,
        (true, true) => UTIME_NOW,
        (true, false) => i32::try_from(nanoseconds).map_err(|_| Errno::INVAL)?.into(),
    };
    let tv_sec = seconds.cast_signed();
    Ok(Timespec { tv_sec, tv_nsec })
}
