//! Creates, links, renames and removes directory entries.

use std::fs::File;
use std::sync::Arc;

use host_directory::{Creator, host};
use rustix::fs::{AtFlags, RenameFlags, Statx};
use rustix::io::Result;

use super::Directory;
use super::nodes::{Name, identity};
use super::wire::{self, Fields};
use crate::Request;

impl Directory {
    /// Handles MKDIR, MKNOD and SYMLINK.
    pub(super) fn make_node(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (mut fields, directory) = (
            Fields(request.arguments),
            self.nodes.directory(request.node)?,
        );
        let export = &self.nodes.export;
        let (name, file) = match request.opcode {
            wire::MKDIR => {
                let (mode, umask, name) = (fields.u32()?, fields.u32()?, fields.name()?);
                (
                    name,
                    export.mkdir(&directory, name, mode, creator_from_request(request, umask))?,
                )
            }
            wire::MKNOD => {
                let (mode, device, umask) = (fields.u32()?, fields.u32()?.into(), fields.u32()?);
                let (_, name) = (fields.u32()?, fields.name()?);
                (
                    name,
                    export.mknod(
                        &directory,
                        name,
                        mode,
                        device,
                        creator_from_request(request, umask),
                    )?,
                )
            }
            _ => {
                let (name, target) = (fields.name()?, fields.string()?);
                (
                    name,
                    export.symlink(&directory, name, target, creator_from_request(request, 0))?,
                )
            }
        };
        self.add_created(request.node, Some(name), file, reply)
            .map(drop)
    }

    /// Replies with a new file's entry, and returns its node ID.
    pub(super) fn add_created(
        &mut self,
        parent: u64,
        name: Option<&[u8]>,
        file: File,
        reply: &mut Vec<u8>,
    ) -> Result<u64> {
        let status = self.nodes.export.attributes(&file)?;
        let id = self.nodes.insert(parent, name, &status)?;
        self.nodes.hold_descriptor(id, Arc::new(file));
        self.put_entry(id, &status, false, reply).map(|()| id)
    }

    pub(super) fn link(
        &mut self,
        parent: u64,
        mut fields: Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (id, name) = (fields.u64()?, fields.name()?);
        let (file, directory) = (self.nodes.descriptor(id)?, self.nodes.directory(parent)?);
        self.nodes.export.link(&file, &directory, name)?;
        self.nodes.link(id, (parent, name))?;
        self.put_entry(id, &self.nodes.export.attributes(&file)?, false, reply)
    }

    pub(super) fn remove(
        &mut self,
        parent: u64,
        mut fields: Fields<'_>,
        flags: AtFlags,
    ) -> Result<()> {
        let (name, directory) = (fields.name()?, self.nodes.directory(parent)?);
        let entry = self.open_entry(&directory, name)?;
        self.nodes.export.unlink(&directory, name, flags)?;
        self.record_unlink(entry, (parent, name))
    }

    pub(super) fn rename(&mut self, request: Request<'_>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let new_parent = fields.u64()?;
        let (flags, _) = match request.opcode {
            wire::RENAME2 => (RenameFlags::from_bits_retain(fields.u32()?), fields.u32()?),
            _ => (RenameFlags::empty(), 0),
        };
        let (old, new) = ((request.node, fields.name()?), (new_parent, fields.name()?));
        let (from, to) = (self.nodes.directory(old.0)?, self.nodes.directory(new.0)?);
        let ((_, source), target) = (
            self.open_entry(&from, old.1)?,
            self.open_entry(&to, new.1).ok(),
        );
        self.nodes
            .export
            .rename((&from, old.1), (&to, new.1), flags)?;
        match target {
            // Renaming a file to another of its links changes nothing.
            Some((_, target)) if identity(&target) == identity(&source) => return Ok(()),
            Some((_, target)) if flags == RenameFlags::EXCHANGE => {
                self.record_rename(&target, new, old)?;
            }
            Some(target) => self.record_unlink(target, new)?,
            None => {}
        }
        self.record_rename(&source, old, new)
    }

    fn open_entry(&self, directory: &File, name: &[u8]) -> Result<(File, Statx)> {
        let file = self.nodes.export.look_up(directory, name)?;
        host::status(&file).map(|status| (file, status))
    }

    fn record_rename(&mut self, status: &Statx, old: Name<'_>, new: Name<'_>) -> Result<()> {
        if let Some(id) = self.nodes.find_by_status(old.0, status) {
            let node = self.nodes.get(id)?;
            node.remove_name(old);
            node.add_name(new);
            self.leases.rename_or_remove(id, old, Some(new));
        }
        Ok(())
    }

    /// Keeps an unlinked file open, because the guest may still use it as a mount or through
    /// `O_PATH`.
    fn record_unlink(&mut self, (file, before): (File, Statx), name: Name<'_>) -> Result<()> {
        let Some(id) = self.nodes.find_by_status(name.0, &before) else {
            return Ok(());
        };
        let node = self.nodes.get(id)?;
        node.remove_name(name);
        self.leases.rename_or_remove(id, name, None);
        // Do not keep the file open if NFS has renamed it instead of removing it (silly rename).
        // NFS does this to a file that is still open, which prevents the removal of its directory.
        let is_renamed = |path: std::path::PathBuf| {
            path.file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(b".nfs"))
        };
        match node.opens == 0 && host::location(&file).is_ok_and(is_renamed) {
            true => self.nodes.close(id),
            false => self.nodes.hold_descriptor(id, Arc::new(file)),
        }
        Ok(())
    }
}

pub(super) fn creator_from_request(request: Request<'_>, umask: u32) -> Creator {
    Creator::new(Some(request.uid), request.gid, umask)
}
