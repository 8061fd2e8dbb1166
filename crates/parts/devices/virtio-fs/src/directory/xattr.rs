//! Extended attributes.

use rustix::fs::XattrFlags;
use rustix::io::{Errno, Result};

use super::Directory;
use super::wire::{self, Fields, append_u64s_then_u32s};
use crate::Request;

impl Directory {
    /// Handles GETXATTR, which returns the value of one attribute, and LISTXATTR, which returns the
    /// names of all attributes.
    pub(super) fn read_xattr(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (room, _) = (fields.u32()? as usize, fields.u32()?);
        let file = self.nodes.descriptor(request.node)?;
        let value = match request.opcode {
            wire::GETXATTR => self.nodes.export.xattr(&file, fields.string()?)?,
            _ => self.nodes.export.xattr_names(&file)?,
        };
        match room {
            0 => append_u64s_then_u32s(reply, &[], &[value.len() as u64, 0]),
            _ if room < value.len() => return Err(Errno::RANGE),
            _ => reply.extend(value),
        }
        Ok(())
    }

    pub(super) fn set_xattr(&mut self, id: u64, mut fields: Fields<'_>) -> Result<()> {
        let (length, flags) = (fields.u32()?, XattrFlags::from_bits_retain(fields.u32()?));
        let (name, value) = (fields.string()?, fields.bytes(length as usize)?);
        let file = self.nodes.descriptor(id)?;
        self.nodes.export.set_xattr(&file, name, value, flags)
    }

    pub(super) fn remove_xattr(&mut self, id: u64, mut fields: Fields<'_>) -> Result<()> {
        let (name, file) = (fields.string()?, self.nodes.descriptor(id)?);
        self.nodes.export.remove_xattr(&file, name)
    }
}
