//! Creating, renaming and removing names in directories.

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, linkat, mkdirat, mknodat, readlinkat, renameat, symlinkat,
    unlinkat,
};
use rustix::io::Errno;

use super::attributes::{PERMISSIONS, chown_to_creator};
use super::wire::{Fields, Put};
use super::{Folder, lookup};

impl Folder {
    pub(super) fn readlink(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let fid = self.fids.get(fields.u32()?)?;
        let target = readlinkat(&*fid.path, "", Vec::new())?;
        reply.put_string(target.to_bytes());
        Ok(())
    }

    /// The target is resolved by the guest, and may be anything.
    pub(super) fn symlink(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.name()?);
        let (target, gid) = (fields.string()?, fields.u32()?);
        symlinkat(target, &*self.fids.get(number)?.path, name)?;
        self.put_created(number, name, gid, None, reply)
    }

    pub(super) fn mkdir(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.name()?);
        let (mode, gid) = (fields.u32()?, fields.u32()?);
        let permissions = Mode::from_raw_mode(mode & PERMISSIONS);
        mkdirat(&*self.fids.get(number)?.path, name, permissions)?;
        self.put_created(number, name, gid, Some(mode), reply)
    }

    /// Creates files, pipes and sockets; a device would give access to one of the host's.
    pub(super) fn mknod(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name, mode) = (fields.u32()?, fields.name()?, fields.u32()?);
        let (_major, _minor, gid) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let kind = FileType::from_raw_mode(mode);
        if !matches!(
            kind,
            FileType::RegularFile | FileType::Fifo | FileType::Socket
        ) {
            return Err(Errno::PERM);
        }
        let permissions = Mode::from_raw_mode(mode & PERMISSIONS);
        mknodat(&*self.fids.get(number)?.path, name, kind, permissions, 0)?;
        self.put_created(number, name, gid, Some(mode), reply)
    }

    fn put_created(
        &mut self,
        folder: u32,
        name: &[u8],
        gid: u32,
        mode: Option<u32>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let made = lookup(self.fids.get(folder)?, name)?;
        chown_to_creator(&mut self.owners, &made, gid, mode)?;
        reply.put_qid(self.qid(&made.path)?);
        Ok(())
    }

    pub(super) fn link(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let folder = self.fids.get(fields.u32()?)?;
        let file = self.fids.get(fields.u32()?)?;
        let name = fields.name()?;
        // Follows only the link to our own descriptor.
        let follow = AtFlags::SYMLINK_FOLLOW;
        linkat(CWD, file.link(), &*folder.path, name, follow)
    }

    pub(super) fn renameat(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (from, old) = (fields.u32()?, fields.name()?);
        let (to, new) = (fields.u32()?, fields.name()?);
        let (from, to) = (self.fids.get(from)?, self.fids.get(to)?);
        let rename = || renameat(&*from.path, old, &*to.path, new);
        self.owners.removing(to, new, rename)
    }

    pub(super) fn unlinkat(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (number, name, flags) = (fields.u32()?, fields.name()?, fields.u32()?);
        let flags = match flags {
            0 => AtFlags::empty(),
            REMOVEDIR => AtFlags::REMOVEDIR,
            _ => return Err(Errno::INVAL),
        };
        let directory = self.fids.get(number)?;
        let unlink = || unlinkat(&*directory.path, name, flags);
        self.owners.removing(directory, name, unlink)
    }
}

/// `P9_DOTL_AT_REMOVEDIR`.
const REMOVEDIR: u32 = 0x200;
