//! Attributes of files and of the file system.

use rustix::fs::{
    AtFlags, CWD, OFlags, Statx, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, fstatvfs, ftruncate,
    futimens, makedev, utimensat,
};
use rustix::io::{Errno, Result};

use super::nodes::ROOT;
use super::owners::SET_GID;
use super::wire::{Fields, put};
use super::{Access, Directory, host};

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

/// Programs size their buffers by `st_blksize`, and each write is a request.
const WRITE_BLOCK_SIZE: u32 = 32 << 10;

impl Directory {
    pub(super) fn get_attributes(&mut self, id: u64, reply: &mut Vec<u8>) -> Result<()> {
        let file = self.nodes.descriptor(id)?;
        let status = host::status(&file, b"")?;
        if id == ROOT {
            // Other nodes load their owner when they are looked up.
            self.load_owner(id, &status, &file, b".")?;
        }
        put(
            reply,
            &[self.access.cache_seconds(host::kind(&status)), 0],
            &[],
        );
        self.put_attributes(id, &status, reply)
    }

    /// Appends `struct fuse_attr`.
    pub(super) fn put_attributes(
        &mut self,
        id: u64,
        status: &Statx,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let inode = self.inode(host::device(status), status.stx_ino);
        let node = self.nodes.get(id)?;
        let (uid, gid) = self.owners.get(node, status);
        let mode = u32::from(status.stx_mode) | self.owners.set_id_bits(status);
        node.reported = Some(host::version(status));
        node.inherited_group = (mode & SET_GID != 0).then_some(gid);
        let block_size = match self.access {
            Access::ReadWrite if node.kind.is_file() => WRITE_BLOCK_SIZE,
            _ => status.stx_blksize,
        };
        let times = [status.stx_atime, status.stx_mtime, status.stx_ctime];
        let seconds = times.map(|time| time.tv_sec.cast_unsigned());
        let device = makedev(status.stx_rdev_major, status.stx_rdev_minor);
        put(reply, &[inode, status.stx_size, status.stx_blocks], &[]);
        put(reply, &seconds, &times.map(|time| time.tv_nsec.into()));
        put(
            reply,
            &[],
            &[mode, status.stx_nlink, uid, gid].map(u64::from),
        );
        put(reply, &[], &[device, block_size.into(), 0]);
        Ok(())
    }

    /// The guest sees one file system, so inode numbers from different host file systems must not
    /// collide.
    pub(super) fn inode(&mut self, device: u64, inode: u64) -> u64 {
        let known = self.devices.iter().position(|&known| known == device);
        let number = known.unwrap_or_else(|| {
            self.devices.push(device);
            self.devices.len() - 1
        });
        inode ^ (number as u64).reverse_bits()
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
        if has(UID | GID) {
            let owner = (has(UID).then_some(uid), has(GID).then_some(gid));
            self.owners.set(self.nodes.get(id)?, &file, owner)?;
        }
        if has(KILL_SUIDGID) {
            self.owners.clear_set_id_bits(&file)?;
        }
        if has(MODE) {
            self.owners.set_mode(self.nodes.get(id)?, &file, mode)?;
        }
        if has(SIZE) && has(HANDLE) {
            // The file may have lost its write permission since it was opened.
            ftruncate(&self.handles.get(handle)?.file, size)?;
        } else if has(SIZE) {
            ftruncate(
                self.reopen(&file, &host::status(&file, b"")?, OFlags::WRONLY)?,
                size,
            )?;
        }
        if has(ATIME | MTIME) {
            let times = Timestamps {
                last_access: time(has(ATIME), has(ATIME_NOW), atime, atime_ns)?,
                last_modification: time(has(MTIME), has(MTIME_NOW), mtime, mtime_ns)?,
            };
            let by_path = |path| utimensat(CWD, path, &times, AtFlags::empty());
            host::or_by_path(futimens(&file, &times), &file, by_path)?;
        }
        self.get_attributes(id, reply)
    }

    pub(super) fn statfs(&mut self, id: u64, reply: &mut Vec<u8>) -> Result<()> {
        let of = fstatvfs(self.nodes.descriptor(id)?)?;
        let counts = [of.f_blocks, of.f_bfree, of.f_bavail, of.f_files, of.f_ffree];
        put(reply, &counts, &[of.f_bsize, of.f_namemax, of.f_frsize]);
        put(reply, &[], &[0; 7]);
        Ok(())
    }
}

fn time(changes: bool, is_now: bool, seconds: u64, nanoseconds: u32) -> Result<Timespec> {
    let tv_nsec = match (changes, is_now) {
        (false, _) => UTIME_OMIT,
        (true, true) => UTIME_NOW,
        (true, false) => i32::try_from(nanoseconds).map_err(|_| Errno::INVAL)?.into(),
    };
    let tv_sec = seconds.cast_signed();
    Ok(Timespec { tv_sec, tv_nsec })
}
