//! Extended attributes in the `user` namespace. Others, such as capabilities, affect the host.

use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, getxattr, listxattr, removexattr, setxattr};
use rustix::io::{Errno, Result};

use super::wire::{self, Fields, put};
use super::{Directory, host, owners};
use crate::Request;

/// The longest value, and the longest list of names.
const XATTR_MAX: usize = 1 << 16;

impl Directory {
    /// Replies with one value, or with all names.
    pub(super) fn read_xattr(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let mut fields = Fields(request.arguments);
        let (room, _) = (fields.u32()? as usize, fields.u32()?);
        let name = (request.opcode == wire::GETXATTR)
            .then(|| visible(fields.string()?))
            .transpose()?;
        let file = self.nodes.descriptor(request.node)?;
        let mut value = Vec::with_capacity(XATTR_MAX);
        if let Some(name) = name {
            getxattr(host::path(&file), name, spare_capacity(&mut value))?;
        } else {
            listxattr(host::path(&file), spare_capacity(&mut value))?;
            let names = value.split(|&byte| byte == 0).flat_map(visible);
            value = names.flat_map(|name| [name, b"\0"].concat()).collect();
        }
        match room {
            0 => put(reply, &[], &[value.len() as u64, 0]),
            _ if room < value.len() => return Err(Errno::RANGE),
            _ => reply.extend(value),
        }
        Ok(())
    }

    pub(super) fn set_xattr(&mut self, id: u64, mut fields: Fields<'_>) -> Result<()> {
        let (length, flags) = (fields.u32()?, XattrFlags::from_bits_retain(fields.u32()?));
        let (name, value) = (visible(fields.string()?)?, fields.bytes(length as usize)?);
        let file = self.nodes.descriptor(id)?;
        setxattr(host::path(&file), name, value, flags)
    }

    pub(super) fn remove_xattr(&mut self, id: u64, mut fields: Fields<'_>) -> Result<()> {
        let (name, file) = (visible(fields.string()?)?, self.nodes.descriptor(id)?);
        removexattr(host::path(&file), name)
    }
}

fn visible(name: &[u8]) -> Result<&[u8]> {
    let is_visible = name.starts_with(b"user.") && name != owners::ATTRIBUTE;
    is_visible.then_some(name).ok_or(Errno::OPNOTSUPP)
}
