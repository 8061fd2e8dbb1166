//! Extended attributes in the `user` namespace: others are reserved for the host.

use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
use rustix::io::Errno;

use super::fids::{Fid, NewAttribute, Open};
use super::wire::{Fields, Put};
use super::{Folder, owners};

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
        let mut value = Vec::with_capacity(VALUE_MAX);
        if name.is_empty() {
            listxattr(fid.link(), rustix::buffer::spare_capacity(&mut value))?;
            let names = value.split_inclusive(|&byte| byte == 0);
            value = names
                .filter(|name| is_open(name))
                .flatten()
                .copied()
                .collect();
        } else if is_open(name) {
            getxattr(fid.link(), name, rustix::buffer::spare_capacity(&mut value))?;
            value.shrink_to_fit();
        } else {
            return Err(Errno::OPNOTSUPP);
        }
        reply.put_u64(value.len() as u64);
        fid.open = Open::Value(value);
        self.fids.set(to, fid);
        Ok(())
    }

    /// From now on, writes to the fid go to the value, which is set by the clunk.
    pub(super) fn xattrcreate(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let (number, name) = (fields.u32()?, fields.string()?);
        let (length, flags) = (fields.u64()?, fields.u32()?);
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let attribute = NewAttribute::new(name.to_vec(), flags, length, Vec::new())?;
        self.fids.get_mut(number)?.open = Open::Attribute(attribute);
        Ok(())
    }
}

impl NewAttribute {
    pub(super) fn new(
        name: Vec<u8>,
        flags: u32,
        length: usize,
        value: Vec<u8>,
    ) -> Result<Self, Errno> {
        if !is_open(&name) {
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

    /// Values must be written in order.
    pub(super) fn write(&mut self, data: &[u8], offset: u64) -> Result<usize, Errno> {
        if offset != self.value.len() as u64 || self.value.len() + data.len() > self.length {
            return Err(Errno::INVAL);
        }
        self.value.extend_from_slice(data);
        Ok(data.len())
    }
}

/// Sets the attribute to the value written to a fid; a length of 0 removes the attribute.
pub(super) fn finish(fid: Fid) -> Result<(), Errno> {
    let link = fid.link();
    let Open::Attribute(attribute) = fid.open else {
        return Ok(());
    };
    if attribute.value.len() != attribute.length {
        return Err(Errno::INVAL);
    }
    if attribute.length == 0 {
        return removexattr(link, attribute.name);
    }
    let flags = XattrFlags::from_bits_retain(attribute.flags);
    setxattr(link, attribute.name, &attribute.value, flags)
}

fn is_open(name: &[u8]) -> bool {
    // The host ends a name at its first NUL, and a list has one after each name.
    name.starts_with(b"user.") && name.split(|&byte| byte == 0).next() != Some(owners::ATTRIBUTE)
}

/// `XATTR_SIZE_MAX` of Linux, also for a list of names.
const VALUE_MAX: usize = 64 * 1024;
