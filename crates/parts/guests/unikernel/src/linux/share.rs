//! A 9P2000.L client for directories that the host shares.
//!
//! A fid is the number by which the server knows a file or directory. Dropping a `Fid` releases
//! that number.

mod message;
mod opened;

use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicUsize, Ordering};

use syscalls::Errno;

use super::Result;
use super::contents::FileContents;
use crate::shared::Shared;
use crate::virtio::share::Share;
use message::{Decoder, Message};

pub(super) use opened::HostFile;

/// A handle to a file or directory on the host.
#[derive(Debug)]
pub(super) struct Fid {
    server: Arc<Server>,
    number: u32,
}

#[derive(Debug)]
struct Server {
    device: Shared<Share>,
    /// Released fids, and the lowest fid that was never used.
    free: Shared<(Vec<u32>, u32)>,
    /// The maximum message size that both sides accept.
    msize: AtomicUsize,
}

/// The attributes of a file that `stat` reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attributes {
    pub(super) mode: u32,
    pub(super) owner: [u32; 2],
    pub(super) links: u64,
    pub(super) size: u64,
    pub(super) blocks: u64,
    /// The access, modification and status change times, each as seconds and nanoseconds since the
    /// Unix epoch.
    pub(super) times: [[u64; 2]; 3],
}

/// A change of attributes.
#[derive(Clone, Copy, Debug)]
pub(super) enum SetAttr {
    Mode(u32),
    Size(u64),
    /// Sets the modification time, in seconds since the Unix epoch. `None` means now.
    Modified(Option<u64>),
}

/// An entry of a directory.
pub(super) enum DirEntry {
    /// A symbolic link with this target.
    Link(Vec<u8>),
    /// A file or directory, with its inode number on the host.
    File {
        fid: Fid,
        inode: u64,
        is_directory: bool,
    },
}

/// Attaches to the share with the mount tag `tag`, and returns its root directory.
pub(super) fn attach(tag: &[u8]) -> Result<DirEntry> {
    let device = Share::find(tag).map_err(|_| Errno::ENODEV)?;
    let server = Arc::new(Server {
        device: Shared::new(device),
        free: Shared::default(),
        msize: AtomicUsize::new(MSIZE_MAX),
    });
    let version = Message::new(TVERSION).u32(MSIZE_MAX as u32).string(VERSION);
    let reply = server.request(version, 64)?;
    let mut reply = Decoder(&reply);
    let msize = reply.u32()? as usize;
    if reply.string()? != VERSION || !(MSIZE_MIN..=MSIZE_MAX).contains(&msize) {
        return Err(Errno::EPROTONOSUPPORT);
    }
    server.msize.store(msize, Ordering::Relaxed);
    let (root, reply) = Fid::new(&server, |number| {
        let attach = Message::new(TATTACH).u32(number).u32(NO_ID);
        attach.string(b"root").string(b"").u32(0)
    })?;
    let inode = Decoder(&reply).qid()?.path;
    Ok(DirEntry::File {
        fid: root,
        inode,
        is_directory: true,
    })
}

impl Server {
    /// Sends a request, and returns the reply's body, of at most `capacity` bytes.
    fn request(&self, message: Message, capacity: usize) -> Result<Vec<u8>> {
        let (kind, message) = message.finish()?;
        let mut reply = Vec::new();
        let length = HEADER_SIZE + capacity.max(SMALL_REPLY_SIZE);
        reply.try_reserve_exact(length).map_err(|_| Errno::ENOMEM)?;
        reply.resize(length, 0);
        let received = self
            .device
            .with(|device| device.request(&message, &mut reply));
        reply.truncate(received.map_err(|_| Errno::EIO)?);
        let mut fields = Decoder(&reply);
        let (length, reply_kind, _tag) = (fields.u32()?, fields.u8()?, fields.u16()?);
        if length as usize != reply.len() {
            return Err(Errno::EIO);
        }
        match reply_kind {
            RLERROR => Err(match fields.u32()? {
                error @ 1..=4095 => Errno::new(error.cast_signed()),
                _ => Errno::EIO,
            }),
            _ if reply_kind == kind + 1 => {
                reply.drain(..HEADER_SIZE);
                Ok(reply)
            }
            _ => Err(Errno::EIO),
        }
    }
}

impl Fid {
    /// Allocates a fid number, and sends the message that `request` builds for it. Returns the new
    /// fid and the reply. On an error the server has not bound the number, so it can be reused.
    fn new(server: &Arc<Server>, request: impl FnOnce(u32) -> Message) -> Result<(Self, Vec<u8>)> {
        let number = server.free.with(|(free, next)| {
            free.pop().unwrap_or_else(|| {
                *next += 1;
                *next - 1
            })
        });
        match server.request(request(number), SMALL_REPLY_SIZE) {
            Ok(reply) => {
                let server = Arc::clone(server);
                Ok((Self { server, number }, reply))
            }
            Err(error) => {
                server.free.with(|(free, _)| free.push(number));
                Err(error)
            }
        }
    }

    fn message(&self, kind: u8) -> Message {
        Message::new(kind).u32(self.number)
    }

    fn request(&self, message: Message) -> Result<Vec<u8>> {
        self.server.request(message, SMALL_REPLY_SIZE)
    }

    /// Clones the fid with an empty `Twalk`.
    fn clone_fid(&self) -> Result<Self> {
        let walk = |number| self.message(TWALK).u32(number).u16(0);
        Ok(Self::new(&self.server, walk)?.0)
    }

    /// Looks up `name` in this directory.
    pub(super) fn look_up(&self, name: &[u8]) -> Result<Option<DirEntry>> {
        let walk = |number| self.message(TWALK).u32(number).u16(1).string(name);
        let (found, reply) = match Self::new(&self.server, walk) {
            Err(Errno::ENOENT) => return Ok(None),
            found => found?,
        };
        let mut reply = Decoder(&reply);
        if reply.u16()? != 1 {
            return Ok(None);
        }
        let qid = reply.qid()?;
        if qid.kind & QTSYMLINK == 0 {
            return Ok(Some(DirEntry::File {
                fid: found,
                inode: qid.path,
                is_directory: qid.kind & QTDIR != 0,
            }));
        }
        let target = self.server.request(found.message(TREADLINK), PATH_MAX)?;
        Ok(Some(DirEntry::Link(Decoder(&target).string()?.to_vec())))
    }

    /// Opens the file or directory, with the flags of `open`.
    pub(super) fn open(&self, flags: u32) -> Result<Self> {
        let opened = self.clone_fid()?;
        self.request(opened.message(TLOPEN).u32(flags & OPEN_FLAGS))?;
        Ok(opened)
    }

    /// Creates a file in a directory, and opens it.
    pub(super) fn create(&self, name: &[u8], flags: u32, mode: u32) -> Result<Self> {
        let created = self.clone_fid()?;
        let create = created.message(TLCREATE).string(name);
        self.request(create.u32(flags & OPEN_FLAGS).u32(mode & 0o7777).u32(0))?;
        Ok(created)
    }

    pub(super) fn mkdir(&self, name: &[u8], mode: u32) -> Result {
        let make = self.message(TMKDIR).string(name);
        self.request(make.u32(mode & 0o7777).u32(0)).map(|_| 0)
    }

    pub(super) fn symlink(&self, name: &[u8], target: &[u8]) -> Result {
        let make = self.message(TSYMLINK).string(name).string(target);
        self.request(make.u32(0)).map(|_| 0)
    }

    /// Creates a hard link to `file` in this directory.
    pub(super) fn link(&self, file: &Self, name: &[u8]) -> Result {
        self.check_same_share(file)?;
        let link = self.message(TLINK).u32(file.number).string(name);
        self.request(link).map(|_| 0)
    }

    pub(super) fn unlink(&self, name: &[u8], flags: u32) -> Result {
        let unlink = self.message(TUNLINKAT).string(name).u32(flags);
        self.request(unlink).map(|_| 0)
    }

    pub(super) fn rename(&self, name: &[u8], to: &Self, new: &[u8]) -> Result {
        self.check_same_share(to)?;
        let rename = self.message(TRENAMEAT).string(name);
        self.request(rename.u32(to.number).string(new)).map(|_| 0)
    }

    fn check_same_share(&self, other: &Self) -> Result<()> {
        let is_same = Arc::ptr_eq(&self.server, &other.server);
        is_same.then_some(()).ok_or(Errno::EXDEV)
    }

    pub(super) fn attributes(&self) -> Result<Attributes> {
        let reply = self.request(self.message(TGETATTR).u64(GETATTR_BASIC))?;
        let mut reply = Decoder(&reply);
        let (_valid, _qid) = (reply.u64()?, reply.qid()?);
        let (mode, owner) = (reply.u32()?, [reply.u32()?, reply.u32()?]);
        let (links, _device, size) = (reply.u64()?, reply.u64()?, reply.u64()?);
        let (_block, blocks) = (reply.u64()?, reply.u64()?);
        let mut time = || -> Result<_> { Ok([reply.u64()?, reply.u64()?]) };
        Ok(Attributes {
            mode,
            owner,
            links,
            size,
            blocks,
            times: [time()?, time()?, time()?],
        })
    }

    pub(super) fn set_attr(&self, change: SetAttr) -> Result {
        let (valid, mode, size, modified) = match change {
            SetAttr::Mode(mode) => (1 << 0, mode, 0, 0),
            SetAttr::Size(size) => (1 << 3, 0, size, 0),
            SetAttr::Modified(None) => (1 << 5, 0, 0, 0),
            SetAttr::Modified(Some(seconds)) => (1 << 5 | 1 << 8, 0, 0, seconds),
        };
        let change = self.message(TSETATTR).u32(valid).u32(mode & 0o7777);
        let change = change.u32(NO_ID).u32(NO_ID).u64(size);
        let change = change.u64(0).u64(0).u64(modified).u64(0);
        self.request(change).map(|_| 0)
    }

    /// Returns a copy of the file's current contents, for a program that maps the file.
    pub(super) fn contents(&self) -> Result<Arc<FileContents>> {
        let opened = self.open(0)?;
        let contents = FileContents::default();
        let mut chunk = vec![0; MSIZE_MAX / 2];
        let mut at = 0;
        loop {
            let count = opened.read(at, &mut chunk)?;
            if count == 0 {
                return Ok(Arc::new(contents));
            }
            let written = contents.write(at, &chunk[..count]);
            if written.map_err(|_| Errno::ENOMEM)? < count {
                return Err(Errno::ENOMEM);
            }
            at += count;
        }
    }

    /// Reads from an open file at `offset`, stopping at the end of the file.
    fn read(&self, offset: usize, into: &mut [u8]) -> Result {
        let msize = self.server.msize.load(Ordering::Relaxed) - IO_HEADER_SIZE;
        let mut done = 0;
        while done < into.len() {
            let count = (into.len() - done).min(msize);
            let read = self.message(TREAD).u64((offset + done) as u64);
            let reply = self.server.request(read.u32(count as u32), 4 + count)?;
            let bytes = Decoder(&reply).data()?;
            let part = into[done..].get_mut(..bytes.len()).ok_or(Errno::EIO)?;
            part.copy_from_slice(bytes);
            done += bytes.len();
            if bytes.len() < count {
                break;
            }
        }
        Ok(done)
    }

    /// Writes to an open file at `offset`.
    fn write(&self, offset: usize, from: &[u8]) -> Result {
        let msize = self.server.msize.load(Ordering::Relaxed) - IO_HEADER_SIZE;
        let mut done = 0;
        while done < from.len() {
            let part = &from[done..][..(from.len() - done).min(msize)];
            let write = self.message(TWRITE).u64((offset + done) as u64).data(part);
            let count = match self.request(write).and_then(|reply| Decoder(&reply).u32()) {
                Ok(count) => (count as usize).min(part.len()),
                Err(error) if done == 0 => return Err(error),
                Err(_) => break,
            };
            done += count;
            if count < part.len() {
                break;
            }
        }
        Ok(done)
    }
}

impl Drop for Fid {
    fn drop(&mut self) {
        // `Tclunk` releases the fid even if it fails.
        let _ = self.request(self.message(TCLUNK));
        self.server.free.with(|(free, _)| free.push(self.number));
    }
}

const VERSION: &[u8] = b"9P2000.L";
/// The message size that this client offers; the server may lower it.
const MSIZE_MAX: usize = 64 << 10;
const MSIZE_MIN: usize = 4096;
/// Bytes reserved for the header of a read or write message.
const IO_HEADER_SIZE: usize = 24;
const HEADER_SIZE: usize = 7;
/// A buffer size that fits any reply without file data or strings.
const SMALL_REPLY_SIZE: usize = 256;
const PATH_MAX: usize = 4096;
const NO_ID: u32 = u32::MAX;
/// The attribute mask `P9_GETATTR_BASIC`.
const GETATTR_BASIC: u64 = 0x7ff;
/// The `open` flags that are passed to the server. These are the access mode, `O_TRUNC`,
/// `O_APPEND`, `O_DSYNC`, `O_DIRECTORY` and `O_SYNC`.
const OPEN_FLAGS: u32 = 0o3 | 0o1000 | 0o2000 | 0o10000 | 0o200_000 | 0o4_000_000;
// File type bits of a qid.
const QTDIR: u8 = 0x80;
const QTSYMLINK: u8 = 0x02;
// Message types. A reply's type is the request's type plus one.
const RLERROR: u8 = 7;
const TLOPEN: u8 = 12;
const TLCREATE: u8 = 14;
const TSYMLINK: u8 = 16;
const TREADLINK: u8 = 22;
const TGETATTR: u8 = 24;
const TSETATTR: u8 = 26;
const TREADDIR: u8 = 40;
const TFSYNC: u8 = 50;
const TLINK: u8 = 70;
const TMKDIR: u8 = 72;
const TRENAMEAT: u8 = 74;
const TUNLINKAT: u8 = 76;
const TVERSION: u8 = 100;
const TATTACH: u8 = 104;
const TWALK: u8 = 110;
const TREAD: u8 = 116;
const TWRITE: u8 = 118;
const TCLUNK: u8 = 120;
