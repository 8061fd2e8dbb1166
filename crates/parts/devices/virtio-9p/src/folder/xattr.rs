//! Extended attributes.

use host_directory::Export;
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::Folder;
use super::fids::{Fid, NewAttribute, Open};
use super::wire::{Fields, Put};

impl Folder {
    /// Creates a fid for reading an attribute's value, or the names of all attributes if no name is
    /// given.
    pub(super) fn xattrwalk(
        &mut self,
        fields: &mut Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let (from, to, name) = (fields.u32()?, fields.u32()?, fields.string()?);
        self.fids.check_free(to)?;
        let mut fid = self.fids.get(from)?.clone();
        let value = match name {
            b"" => self.export.xattr_names(&fid.path)?,
            _ => match self.export.xattr(&fid.path, name) {
                // Report a missing non-user attribute as unsupported. Linux queries the
                // capabilities of each program that it executes, and stored instruction counts
                // depend on this reply.
                Err(Errno::NODATA) if !name.starts_with(b"user.") => Err(Errno::OPNOTSUPP),
                value => value,
            }?,
        };
        reply.put_u64(value.len() as u64);
        fid.open = Open::Value(value);
        self.fids.set(to, fid);
        Ok(())
    }

    /// Handles `Txattrcreate`. Later writes to the fid collect the value, and `Tclunk` sets it.
    pub(super) fn xattrcreate(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.string()?);
        let (length, flags) = (fields.u64()?, fields.u32()?);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let attribute = NewAttribute::new(&self.export, name.to_vec(), flags, length, Vec::new())?;
        self.fids.get_mut(number)?.open = Open::Attribute(attribute);
        Ok(())
    }

    /// Sets the attribute to the value written to a fid; a length of 0 removes the attribute.
    pub(super) fn finish_xattr(&self, fid: Fid) -> Result<(), Errno> {
        let Open::Attribute(attribute) = fid.open else {
            return Ok(());
        };
        if attribute.value.len() != attribute.length {
            return Err(Errno::INVAL);
        }
        if attribute.length == 0 {
            return self.export.remove_xattr(&fid.path, &attribute.name);
        }
        let flags = XattrFlags::from_bits_retain(attribute.flags);
        self.export
            .set_xattr(&fid.path, &attribute.name, &attribute.value, flags)
    }
}

impl NewAttribute {
    pub(super) fn new(
        export: &Export,
        name: Vec<u8>,
        flags: u32,
        length: usize,
        value: Vec<u8>,
    ) -> Result<Self, Errno> {
        if !export.supports_xattr(&name) {
            return Err(Errno::OPNOTSUPP);
        }
        if length.max(value.len()) > VALUE_MAX {
            return Err(Errno::NOSPC);
        }
        Ok(Self {
            name,
            flags,
            length,
            value,
        })
    }

    /// Appends to the value of a new attribute. It must be written in order.
    pub(super) fn write(&mut self, data: &[u8], offset: u64) -> Result<usize, Errno> {
        if offset != self.value.len() as u64 || self.value.len() + data.len() > self.length {
            return Err(Errno::INVAL);
        }
        self.value.extend_from_slice(data);
        Ok(data.len())
    }
}

/// `XATTR_SIZE_MAX` of Linux, also for a list of names.
const VALUE_MAX: usize = 64 * 1024;
