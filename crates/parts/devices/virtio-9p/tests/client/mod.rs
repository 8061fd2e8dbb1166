//! A small 9P client for a directory created by the test.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use tempfile::TempDir;
use virtio_9p::{Folder, Server};

/// The fid of the root.
pub(crate) const ROOT: u32 = 0;
pub(crate) const EXIST: u32 = 17;
pub(crate) const INVAL: u32 = 22;
pub(crate) const NOENT: u32 = 2;
pub(crate) const PERM: u32 = 1;
pub(crate) const ACCES: u32 = 13;
pub(crate) const BADF: u32 = 9;
pub(crate) const NOTDIR: u32 = 20;
pub(crate) const ROFS: u32 = 30;
pub(crate) const PROTO: u32 = 71;
pub(crate) const OPNOTSUPP: u32 = 95;

pub(crate) struct Client {
    pub(crate) server: Folder,
    pub(crate) folder: TempDir,
    next: u32,
}

/// A field of a message.
pub(crate) enum Field<'a> {
    Byte(u8),
    Short(u16),
    Word(u32),
    Long(u64),
    Name(&'a [u8]),
    Data(&'a [u8]),
}

use Field::{Data, Long, Name, Short, Word};

pub(crate) fn message(kind: u8, fields: &[Field<'_>]) -> Vec<u8> {
    let mut bytes = vec![0, 0, 0, 0, kind, 0x34, 0x12];
    for field in fields {
        match field {
            Field::Byte(value) => bytes.push(*value),
            Short(value) => bytes.extend(value.to_le_bytes()),
            Word(value) => bytes.extend(value.to_le_bytes()),
            Long(value) => bytes.extend(value.to_le_bytes()),
            Name(name) => {
                bytes.extend(u16::try_from(name.len()).unwrap().to_le_bytes());
                bytes.extend(*name);
            }
            Data(data) => {
                bytes.extend(u32::try_from(data.len()).unwrap().to_le_bytes());
                bytes.extend(*data);
            }
        }
    }
    let length = u32::try_from(bytes.len()).unwrap();
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    bytes
}

/// Checks the header of a reply, and returns the data after it, or the error number of an
/// `Rlerror`.
pub(crate) fn outcome(kind: u8, reply: &[u8]) -> Result<Vec<u8>, u32> {
    let length = u32::from_le_bytes(reply[..4].try_into().unwrap());
    assert_eq!(usize::try_from(length).unwrap(), reply.len());
    assert_eq!(reply[5..7], [0x34, 0x12], "the tag");
    if reply[4] == 7 {
        assert_eq!(length, 11);
        return Err(u32::from_le_bytes(reply[7..].try_into().unwrap()));
    }
    assert_eq!(reply[4], kind + 1);
    Ok(reply[7..].to_vec())
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

/// An entry of a listing: name, inode number, type.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry(pub(crate) Vec<u8>, pub(crate) u64, pub(crate) u8);

impl Client {
    pub(crate) fn new() -> Self {
        Self::open(tempfile::tempdir().unwrap(), false)
    }

    pub(crate) fn open(folder: TempDir, read_only: bool) -> Self {
        let server = Folder::open(folder.path(), read_only).unwrap();
        let mut client = Self {
            server,
            folder,
            next: 1,
        };
        client.version(8192);
        client.attach(ROOT, b"").unwrap();
        client
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn call(&mut self, kind: u8, fields: &[Field<'_>]) -> Result<Vec<u8>, u32> {
        let mut reply = Vec::new();
        self.server.handle(&message(kind, fields), &mut reply);
        outcome(kind, &reply)
    }

    pub(crate) fn version(&mut self, msize: u32) -> u32 {
        let reply = self.call(100, &[Word(msize), Name(b"9P2000.L")]).unwrap();
        assert_eq!(reply[4..], *b"\x08\x009P2000.L");
        u32_at(&reply, 0)
    }

    pub(crate) fn attach(&mut self, fid: u32, tree: &[u8]) -> Result<Vec<u8>, u32> {
        // Attaches as the guest's root, without authentication.
        let fields = [
            Word(fid),
            Word(u32::MAX),
            Name(b"root"),
            Name(tree),
            Word(0),
        ];
        self.call(104, &fields)
    }

    /// Returns a new fid, and the qids of the path.
    pub(crate) fn walk(&mut self, from: u32, names: &[&[u8]]) -> Result<(u32, Vec<u8>), u32> {
        let fid = self.next;
        self.next += 1;
        let count = u16::try_from(names.len()).unwrap();
        let mut fields = vec![Word(from), Word(fid), Short(count)];
        fields.extend(names.iter().map(|name| Name(name)));
        Ok((fid, self.call(110, &fields)?))
    }

    pub(crate) fn fid(&mut self, name: &str) -> u32 {
        let names: Vec<_> = name.split('/').map(str::as_bytes).collect();
        let (fid, qids) = self.walk(ROOT, &names).unwrap();
        assert_eq!(qids.len(), 2 + 13 * names.len(), "{name}");
        fid
    }

    pub(crate) fn clunk(&mut self, fid: u32) -> Result<Vec<u8>, u32> {
        self.call(120, &[Word(fid)])
    }

    pub(crate) fn lopen(&mut self, fid: u32, flags: u32) -> Result<Vec<u8>, u32> {
        self.call(12, &[Word(fid), Word(flags)])
    }

    /// Returns a fid of the new file, open for reading and writing.
    pub(crate) fn create(&mut self, folder: u32, name: &[u8], mode: u32) -> Result<u32, u32> {
        let (fid, _) = self.walk(folder, &[])?;
        let fields = [Word(fid), Name(name), Word(2), Word(mode), Word(u32::MAX)];
        self.call(14, &fields).map(|_| fid)
    }

    pub(crate) fn write(&mut self, fid: u32, offset: u64, data: &[u8]) -> Result<u32, u32> {
        let reply = self.call(118, &[Word(fid), Long(offset), Data(data)])?;
        Ok(u32_at(&reply, 0))
    }

    pub(crate) fn read(&mut self, fid: u32, offset: u64, count: u32) -> Result<Vec<u8>, u32> {
        let reply = self.call(116, &[Word(fid), Long(offset), Word(count)])?;
        let length = usize::try_from(u32_at(&reply, 0)).unwrap();
        assert_eq!(reply.len(), 4 + length);
        Ok(reply[4..].to_vec())
    }

    /// Returns the sorted entries of an open directory, without `.` and `..`, with as many calls as
    /// necessary.
    pub(crate) fn list(&mut self, fid: u32) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut offset = 0;
        loop {
            let reply = self
                .call(40, &[Word(fid), Long(offset), Word(8000)])
                .unwrap();
            let mut rest = &reply[4..];
            if rest.is_empty() {
                break;
            }
            while !rest.is_empty() {
                offset = u64_at(rest, 13);
                let length = usize::from(u16::from_le_bytes([rest[22], rest[23]]));
                let name = rest[24..24 + length].to_vec();
                entries.push(Entry(name, u64_at(rest, 5), rest[21]));
                rest = &rest[24 + length..];
            }
        }
        entries.retain(|entry| ![&b"."[..], b".."].contains(&entry.0.as_slice()));
        entries.sort();
        entries
    }

    pub(crate) fn mkdir(&mut self, folder: u32, name: &[u8], mode: u32) -> Result<Vec<u8>, u32> {
        let fields = [Word(folder), Name(name), Word(mode), Word(u32::MAX)];
        self.call(72, &fields)
    }

    pub(crate) fn symlink(
        &mut self,
        folder: u32,
        name: &[u8],
        target: &[u8],
    ) -> Result<Vec<u8>, u32> {
        let fields = [Word(folder), Name(name), Name(target), Word(u32::MAX)];
        self.call(16, &fields)
    }

    pub(crate) fn rename(&mut self, from: (u32, &[u8]), to: (u32, &[u8])) -> Result<Vec<u8>, u32> {
        let fields = [Word(from.0), Name(from.1), Word(to.0), Name(to.1)];
        self.call(74, &fields)
    }

    pub(crate) fn unlink(&mut self, folder: u32, name: &[u8], flags: u32) -> Result<Vec<u8>, u32> {
        self.call(76, &[Word(folder), Name(name), Word(flags)])
    }

    pub(crate) fn getattr(&mut self, fid: u32) -> Result<Vec<u8>, u32> {
        self.call(24, &[Word(fid), Long(0x7ff)])
    }

    /// Sends a `Tsetattr`. `times` holds the seconds and nanoseconds of the access time, and then
    /// those of the modification time.
    pub(crate) fn setattr(
        &mut self,
        fid: u32,
        [valid, mode, uid, gid]: [u32; 4],
        size: u64,
        times: [u64; 4],
    ) -> Result<Vec<u8>, u32> {
        let mut fields = vec![
            Word(fid),
            Word(valid),
            Word(mode),
            Word(uid),
            Word(gid),
            Long(size),
        ];
        fields.extend(times.map(Long));
        self.call(26, &fields)
    }
}

/// The permissions of a file on the host.
pub(crate) fn host_file_mode(path: PathBuf) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}
