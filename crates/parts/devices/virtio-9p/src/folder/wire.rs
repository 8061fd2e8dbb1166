//! Fields of 9P messages: little-endian, strings preceded by their length.

use rustix::io::Errno;

/// The fields of a request, in order.
#[derive(Debug)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Errno> {
        let (field, rest) = self.0.split_first_chunk().ok_or(Errno::PROTO)?;
        self.0 = rest;
        Ok(*field)
    }

    pub(super) fn u8(&mut self) -> Result<u8, Errno> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    pub(super) fn u16(&mut self) -> Result<u16, Errno> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, Errno> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, Errno> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub(super) fn bytes(&mut self, count: usize) -> Result<&'a [u8], Errno> {
        let (field, rest) = self.0.split_at_checked(count).ok_or(Errno::PROTO)?;
        self.0 = rest;
        Ok(field)
    }

    /// Reads a string. It may contain any bytes, because names on Linux need not be UTF-8.
    pub(super) fn string(&mut self) -> Result<&'a [u8], Errno> {
        let count = self.u16()?;
        self.bytes(count.into())
    }

    /// A name in a directory, which cannot be a path.
    pub(super) fn name(&mut self) -> Result<&'a [u8], Errno> {
        validate_entry_name(self.string()?)
    }
}

/// Rejects anything that is not the name of a single entry in a directory.
pub(super) fn validate_entry_name(name: &[u8]) -> Result<&[u8], Errno> {
    match host_directory::host::checked(name)? {
        name if name.len() > NAME_MAX => Err(Errno::NAMETOOLONG),
        name => Ok(name),
    }
}

/// Writes the fields of a reply.
pub(super) trait Put {
    fn put_u8(&mut self, value: u8);
    fn put_u16(&mut self, value: u16);
    fn put_u32(&mut self, value: u32);
    fn put_u64(&mut self, value: u64);
    /// Writes a string of at most 64 KiB.
    fn put_string(&mut self, value: &[u8]);
    fn put_qid(&mut self, qid: Qid);
}

impl Put for Vec<u8> {
    fn put_u8(&mut self, value: u8) {
        self.push(value);
    }

    fn put_u16(&mut self, value: u16) {
        self.extend_from_slice(&value.to_le_bytes());
    }

    fn put_u32(&mut self, value: u32) {
        self.extend_from_slice(&value.to_le_bytes());
    }

    fn put_u64(&mut self, value: u64) {
        self.extend_from_slice(&value.to_le_bytes());
    }

    fn put_string(&mut self, value: &[u8]) {
        let length = u16::try_from(value.len()).unwrap_or(u16::MAX);
        self.put_u16(length);
        self.extend_from_slice(&value[..length.into()]);
    }

    fn put_qid(&mut self, qid: Qid) {
        self.put_u8(qid.kind);
        self.put_u32(qid.version);
        self.put_u64(qid.path);
    }
}

/// A unique identifier of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Qid {
    pub(super) kind: u8,
    pub(super) version: u32,
    pub(super) path: u64,
}

/// Maximum length of a name in Linux.
const NAME_MAX: usize = 255;

// Message types. The type of a reply is that of its request plus one.
pub(super) const RLERROR: u8 = 7;
pub(super) const TSTATFS: u8 = 8;
pub(super) const TLOPEN: u8 = 12;
pub(super) const TLCREATE: u8 = 14;
pub(super) const TSYMLINK: u8 = 16;
pub(super) const TMKNOD: u8 = 18;
pub(super) const TREADLINK: u8 = 22;
pub(super) const TGETATTR: u8 = 24;
pub(super) const TSETATTR: u8 = 26;
pub(super) const TXATTRWALK: u8 = 30;
pub(super) const TXATTRCREATE: u8 = 32;
pub(super) const TREADDIR: u8 = 40;
pub(super) const TFSYNC: u8 = 50;
pub(super) const TLOCK: u8 = 52;
pub(super) const TGETLOCK: u8 = 54;
pub(super) const TLINK: u8 = 70;
pub(super) const TMKDIR: u8 = 72;
pub(super) const TRENAMEAT: u8 = 74;
pub(super) const TUNLINKAT: u8 = 76;
pub(super) const TVERSION: u8 = 100;
pub(super) const TATTACH: u8 = 104;
pub(super) const TFLUSH: u8 = 108;
pub(super) const TWALK: u8 = 110;
pub(super) const TREAD: u8 = 116;
pub(super) const TWRITE: u8 = 118;
pub(super) const TCLUNK: u8 = 120;
pub(super) const TREMOVE: u8 = 122;
