//! Creating, renaming and removing names in directories.

use rustix::fs::{AtFlags, RenameFlags, makedev, readlinkat};
use rustix::io::Errno;

use super::Folder;
use super::wire::{Fields, Put};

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

    /// Handles `Tsymlink`. The target is resolved by the guest, and may be anything.
    pub(super) fn symlink(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.name()?);
        let (target, gid) = (fields.string()?, fields.u32()?);
        let directory = self.fids.get(number)?;
        let made = self
            .export
            .symlink(&directory.path, name, target, directory.creator(gid))?;
        reply.put_qid(self.qid(&made)?);
        Ok(())
    }

    pub(super) fn mkdir(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.name()?);
        let (mode, gid) = (fields.u32()?, fields.u32()?);
        let directory = self.fids.get(number)?;
        let made = self
            .export
            .mkdir(&directory.path, name, mode, directory.creator(gid))?;
        reply.put_qid(self.qid(&made)?);
        Ok(())
    }

    pub(super) fn mknod(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (number, name, mode) = (fields.u32()?, fields.name()?, fields.u32()?);
        let (major, minor, gid) = (fields.u32()?, fields.u32()?, fields.u32()?);
        let directory = self.fids.get(number)?;
        let made = self.export.mknod(
            &directory.path,
            name,
            mode,
            makedev(major, minor),
            directory.creator(gid),
        )?;
        reply.put_qid(self.qid(&made)?);
        Ok(())
    }

    pub(super) fn link(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let directory = self.fids.get(fields.u32()?)?;
        let file = self.fids.get(fields.u32()?)?;
        let name = fields.name()?;
        self.export.link(&file.path, &directory.path, name)
    }

    pub(super) fn renameat(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (from, old) = (fields.u32()?, fields.name()?);
        let (to, new) = (fields.u32()?, fields.name()?);
        let (from, to) = (self.fids.get(from)?, self.fids.get(to)?);
        self.export
            .rename((&from.path, old), (&to.path, new), RenameFlags::empty())
    }

    pub(super) fn unlinkat(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (number, name, flags) = (fields.u32()?, fields.name()?, fields.u32()?);
        let flags = match flags {
            0 => AtFlags::empty(),
            REMOVEDIR => AtFlags::REMOVEDIR,
            _ => return Err(Errno::INVAL),
        };
        let directory = self.fids.get(number)?;
        self.export.unlink(&directory.path, name, flags)
    }
}

/// `P9_DOTL_AT_REMOVEDIR`.
const REMOVEDIR: u32 = 0x200;
