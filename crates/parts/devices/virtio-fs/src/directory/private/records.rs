//! Decodes the stream in which the agent sends an overlay's upper layer. The README has the format.

use host_directory::host::Time;
use rustix::fs::FileType;
use rustix::io::{Errno, Result};

use super::metadata::{Metadata, Xattrs, is_overlays};
use crate::directory::wire::Fields;

const HEADER_SIZE: usize = 24;
const ENTRY_SIZE_MAX: usize = 1 << 20;
/// The maximum size of all entries together, which bounds the host's memory.
const ENTRIES_SIZE_MAX: usize = 1 << 30;

const ENTRY: u64 = 1;
const DATA: u64 = 2;
const LEAVE: u64 = 3;
const FAILURE: u64 = 4;
// The flags of an entry.
const IN_INDEX: u64 = 1 << 0;
const NO_USER_XATTRS: u64 = 1 << 1;
const NO_DUMP: u64 = 1 << 2;

pub(super) enum Record<'a> {
    Entry(Entry),
    /// An offset in the latest entry's file, and the bytes there.
    Data(u64, &'a [u8]),
    /// The end of the innermost directory.
    Leave,
}

#[derive(Debug)]
pub(super) struct Entry {
    /// `None` for a file of the overlay's index, whose names may all be in the lower layer.
    pub(super) name: Option<Box<[u8]>>,
    pub(super) kind: FileType,
    /// The inode number in the upper layer, if the file has several links there or is in the index.
    pub(super) shared_inode: Option<u64>,
    pub(super) device: u64,
    pub(super) size: u64,
    /// The bytes that the file occupies in the guest.
    pub(super) allocated: u64,
    /// Whether `chattr` has given it flags.
    pub(super) has_flags: bool,
    pub(super) target: Box<[u8]>,
    pub(super) metadata: Metadata,
    pub(super) ctime: Time,
    /// The node of which this is a copy.
    pub(super) origin: Option<u64>,
    /// Whether the upper layer cannot store `user` attributes, and has dropped those of the origin.
    pub(super) lacks_user_xattrs: bool,
}

#[derive(Debug, Default)]
pub(super) struct Decoder {
    pub(super) position: u64,
    /// The beginning of a record.
    partial: Vec<u8>,
    /// The file offset and the length of the data that is still to come.
    data: (u64, usize),
    entries_size: usize,
}

impl Decoder {
    /// Decodes the stream's `bytes` at `position`. Records may be split anywhere.
    pub(super) fn feed(
        &mut self,
        position: u64,
        mut bytes: &[u8],
        receive: &mut dyn FnMut(Record<'_>) -> Result<()>,
    ) -> Result<()> {
        if position != self.position {
            return Err(Errno::PROTO);
        }
        let end = position + bytes.len() as u64;
        while !bytes.is_empty() {
            if let (offset, length @ 1..) = self.data {
                let data;
                (data, bytes) = bytes.split_at(length.min(bytes.len()));
                receive(Record::Data(offset, data))?;
                self.data = (
                    offset.saturating_add(data.len() as u64),
                    length - data.len(),
                );
                continue;
            }
            if !self.fill(HEADER_SIZE, &mut bytes) {
                break;
            }
            let mut header = Fields(&self.partial);
            let (kind, length, argument) = (header.u64()?, header.u64()?, header.u64()?);
            let length = usize::try_from(length).map_err(|_| Errno::PROTO)?;
            match kind {
                ENTRY if length > ENTRY_SIZE_MAX || self.entries_size > ENTRIES_SIZE_MAX => {
                    return Err(Errno::NOMEM);
                }
                ENTRY if !self.fill(HEADER_SIZE + length, &mut bytes) => break,
                ENTRY => {
                    self.entries_size += length;
                    let fields = Fields(&self.partial[HEADER_SIZE..]);
                    receive(Record::Entry(decode_entry(fields, argument)?))?;
                }
                DATA if length > 0 => self.data = (argument, length),
                LEAVE => receive(Record::Leave)?,
                FAILURE => {
                    let code = u8::try_from(argument).ok().filter(|&code| code != 0);
                    return Err(Errno::from_raw_os_error(code.ok_or(Errno::PROTO)?.into()));
                }
                _ => return Err(Errno::PROTO),
            }
            self.partial.clear();
        }
        self.position = end;
        Ok(())
    }

    /// Extends the partial record to `length`, and returns whether `bytes` sufficed.
    fn fill(&mut self, length: usize, bytes: &mut &[u8]) -> bool {
        let missing = length.saturating_sub(self.partial.len());
        let (taken, rest) = bytes.split_at(missing.min(bytes.len()));
        self.partial.extend(taken);
        *bytes = rest;
        taken.len() == missing
    }
}

fn decode_entry(mut fields: Fields<'_>, flags: u64) -> Result<Entry> {
    // `struct stat` of x86-64.
    let mut stat = Fields(fields.bytes(144)?);
    let (_, inode, links) = (stat.u64()?, stat.u64()?, stat.u64()?);
    let (mode, owner, _) = (stat.u32()?, (stat.u32()?, stat.u32()?), stat.u32()?);
    let (device, size, _) = (stat.u64()?, stat.u64()?, stat.u64()?);
    let blocks = stat.u64()?;
    let (atime, _) = ((stat.u64()?.cast_signed(), stat.u32()?), stat.u32()?);
    let (mtime, _) = ((stat.u64()?.cast_signed(), stat.u32()?), stat.u32()?);
    let ctime = (stat.u64()?.cast_signed(), stat.u32()?);
    let (name, target) = (fields.name()?, fields.string()?);
    let (mut xattrs, mut origin) = (Xattrs::new(), None);
    let mut has_flags = flags & NO_DUMP != 0;
    while !fields.0.is_empty() {
        let (name, length) = (fields.string()?, fields.u32()?);
        match (name, fields.bytes(length as usize)?) {
            (b"trusted.overlay.origin", handle) => origin = Some(decode_origin(handle)?),
            (b"trusted.overlay.metacopy", _) => return Err(Errno::PROTO),
            (b"trusted.overlay.protattr", _) => has_flags = true,
            _ if is_overlays(name) => {}
            (_, value) => _ = xattrs.insert(name.into(), value.into()),
        }
    }
    let is_in_index = flags & IN_INDEX != 0;
    Ok(Entry {
        name: (!is_in_index).then(|| name.into()),
        kind: FileType::from_raw_mode(mode),
        shared_inode: (links > 1 || is_in_index).then_some(inode),
        device,
        size,
        allocated: blocks.saturating_mul(512),
        has_flags,
        target: target.into(),
        metadata: Metadata {
            mode: mode & 0o7777,
            owner,
            atime,
            mtime,
            xattrs,
        },
        ctime,
        origin,
        lacks_user_xattrs: flags & NO_USER_XATTRS != 0,
    })
}

/// Returns the node ID in a `struct ovl_fb`. FUSE's file handle follows a header of 21 bytes.
fn decode_origin(handle: &[u8]) -> Result<u64> {
    let mut fields = Fields(handle);
    match fields.bytes(21)? {
        [0, 0xfb, ..] => Ok(fields.u64()?.rotate_left(32)),
        _ => Err(Errno::PROTO),
    }
}
