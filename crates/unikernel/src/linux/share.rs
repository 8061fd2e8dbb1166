//! Directories of the host: a client of 9P2000.L. A fid is the number of a file or directory at the
//! server; it is released when the value is dropped.

mod message;
mod opened;

use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicUsize, Ordering};

use syscalls::Errno;

use super::Result;
use super::contents::Contents;
use crate::shared::Shared;
use crate::virtio::share::Share;
use message::{Fields, Message};

pub(super) use opened::Opened;

/// A file or directory of the host.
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
    longest: AtomicUsize,
}

/// The attributes of a file that `stat` reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attributes {
    pub(super) mode: u32,
    pub(super) owner: [u32; 2],
    pub(super) links: u64,
    pub(super) size: u64,
    pub(super) blocks: u64,
    /// The times of the last access, of the last modification and of the last status change:
    /// seconds since 1970, and nanoseconds.
    pub(super) times: [[u64; 2]; 3],
}

/// A change of attributes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Mode(u32),
    Size(u64),
    /// The time of the last modification: now, or seconds since 1970.
    Modified(Option<u64>),
}

/// An entry of a directory.
pub(super) enum Found {
    /// A link with this target.
    Link(Vec<u8>),
    /// A file or directory, with its number at the host.
    File {
        fid: Fid,
        number: u64,
        is_folder: bool,
    },
}

/// The directory that the machine shares as `tag`.
pub(super) fn attach(tag: &[u8]) -> Result<Found> {
    let device = Share::find(tag).map_err(|_| Errno::ENODEV)?;
    let server = Arc::new(Server {
        device: Shared::new(device),
        free: Shared::default(),
        longest: AtomicUsize::new(LONGEST),
    });
    let version = Message::new(TVERSION).u32(LONGEST as u32).string(VERSION);
    let reply = server.ask(version, 64)?;
    let mut reply = Fields(&reply);
    let longest = reply.u32()? as usize;
    if reply.string()? != VERSION || !(SHORTEST..=LONGEST).contains(&longest) {
        return Err(Errno::EPROTONOSUPPORT);
    }
    server.longest.store(longest, Ordering::Relaxed);
    let (root, reply) = Fid::new(&server, |number| {
        let attach = Message::new(TATTACH).u32(number).u32(NOBODY);
        attach.string(b"root").string(b"").u32(0)
    })?;
    let number = Fields(&reply).qid()?.path;
    Ok(Found::File {
        fid: root,
        number,
        is_folder: true,
    })
}

impl Server {
    /// Sends a request; returns the answer without its header, which must fit into `room`.
    fn ask(&self, message: Message, room: usize) -> Result<Vec<u8>> {
        let (kind, message) = message.finish()?;
        let mut reply = Vec::new();
        let length = HEADER + room.max(SMALL);
        reply.try_reserve_exact(length).map_err(|_| Errno::ENOMEM)?;
        reply.resize(length, 0);
        let asked = self.device.with(|device| device.ask(&message, &mut reply));
        reply.truncate(asked.map_err(|_| Errno::EIO)?);
        let mut fields = Fields(&reply);
        let (length, answered, _tag) = (fields.u32()?, fields.u8()?, fields.u16()?);
        if length as usize != reply.len() {
            return Err(Errno::EIO);
        }
        match answered {
            RLERROR => Err(match fields.u32()? {
                error @ 1..=4095 => Errno::new(error.cast_signed()),
                _ => Errno::EIO,
            }),
            _ if answered == kind + 1 => {
                reply.drain(..HEADER);
                Ok(reply)
            }
            _ => Err(Errno::EIO),
        }
    }
}

impl Fid {
    /// Creates a fid with a free number, by sending `request`, and returns it with the answer. If
    /// the server reports an error, it has not assigned the number.
    fn new(server: &Arc<Server>, request: impl FnOnce(u32) -> Message) -> Result<(Self, Vec<u8>)> {
        let number = server.free.with(|(free, next)| {
            free.pop().unwrap_or_else(|| {
                *next += 1;
                *next - 1
            })
        });
        match server.ask(request(number), SMALL) {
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

    fn ask(&self, message: Message) -> Result<Vec<u8>> {
        self.server.ask(message, SMALL)
    }

    /// Another fid for the same file, which can be opened.
    fn again(&self) -> Result<Self> {
        let walk = |number| self.message(TWALK).u32(number).u16(0);
        Ok(Self::new(&self.server, walk)?.0)
    }

    /// The entry of a directory with this name.
    pub(super) fn find(&self, name: &[u8]) -> Result<Option<Found>> {
        let walk = |number| self.message(TWALK).u32(number).u16(1).string(name);
        let (found, reply) = match Self::new(&self.server, walk) {
            Err(Errno::ENOENT) => return Ok(None),
            found => found?,
        };
        let mut reply = Fields(&reply);
        if reply.u16()? != 1 {
            return Ok(None);
        }
        let qid = reply.qid()?;
        if qid.kind & LINK == 0 {
            return Ok(Some(Found::File {
                fid: found,
                number: qid.path,
                is_folder: qid.kind & FOLDER != 0,
            }));
        }
        let target = self.server.ask(found.message(TREADLINK), PATH_MAX)?;
        Ok(Some(Found::Link(Fields(&target).string()?.to_vec())))
    }

    /// Opens the file or directory, with the flags of `open`.
    pub(super) fn open(&self, flags: u32) -> Result<Self> {
        let opened = self.again()?;
        self.ask(opened.message(TLOPEN).u32(flags & OPEN_FLAGS))?;
        Ok(opened)
    }

    /// Creates a file in a directory, and opens it.
    pub(super) fn create(&self, name: &[u8], flags: u32, mode: u32) -> Result<Self> {
        let made = self.again()?;
        let create = made.message(TLCREATE).string(name);
        self.ask(create.u32(flags & OPEN_FLAGS).u32(mode & 0o7777).u32(0))?;
        Ok(made)
    }

    pub(super) fn make_folder(&self, name: &[u8], mode: u32) -> Result {
        let make = self.message(TMKDIR).string(name);
        self.ask(make.u32(mode & 0o7777).u32(0)).map(|_| 0)
    }

    pub(super) fn make_link(&self, name: &[u8], target: &[u8]) -> Result {
        let make = self.message(TSYMLINK).string(name).string(target);
        self.ask(make.u32(0)).map(|_| 0)
    }

    /// Adds a name for a file in this directory.
    pub(super) fn link(&self, file: &Self, name: &[u8]) -> Result {
        self.same_share(file)?;
        let link = self.message(TLINK).u32(file.number).string(name);
        self.ask(link).map(|_| 0)
    }

    pub(super) fn unlink(&self, name: &[u8], flags: u32) -> Result {
        let unlink = self.message(TUNLINKAT).string(name).u32(flags);
        self.ask(unlink).map(|_| 0)
    }

    pub(super) fn rename(&self, name: &[u8], to: &Self, new: &[u8]) -> Result {
        self.same_share(to)?;
        let rename = self.message(TRENAMEAT).string(name);
        self.ask(rename.u32(to.number).string(new)).map(|_| 0)
    }

    fn same_share(&self, other: &Self) -> Result<()> {
        let is_same = Arc::ptr_eq(&self.server, &other.server);
        is_same.then_some(()).ok_or(Errno::EXDEV)
    }

    pub(super) fn attributes(&self) -> Result<Attributes> {
        let reply = self.ask(self.message(TGETATTR).u64(BASIC))?;
        let mut reply = Fields(&reply);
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

    pub(super) fn change(&self, change: Change) -> Result {
        let (valid, mode, size, modified) = match change {
            Change::Mode(mode) => (1 << 0, mode, 0, 0),
            Change::Size(size) => (1 << 3, 0, size, 0),
            Change::Modified(None) => (1 << 5, 0, 0, 0),
            Change::Modified(Some(seconds)) => (1 << 5 | 1 << 8, 0, 0, seconds),
        };
        let change = self.message(TSETATTR).u32(valid).u32(mode & 0o7777);
        let change = change.u32(NOBODY).u32(NOBODY).u64(size);
        let change = change.u64(0).u64(0).u64(modified).u64(0);
        self.ask(change).map(|_| 0)
    }

    /// A copy of the file's present contents, for programs that map it.
    pub(super) fn contents(&self) -> Result<Arc<Contents>> {
        let opened = self.open(0)?;
        let contents = Contents::default();
        let mut piece = vec![0; LONGEST / 2];
        let mut at = 0;
        loop {
            let count = opened.read(at, &mut piece)?;
            if count == 0 {
                return Ok(Arc::new(contents));
            }
            let kept = contents.write(at, &piece[..count]);
            if kept.map_err(|_| Errno::ENOMEM)? < count {
                return Err(Errno::ENOMEM);
            }
            at += count;
        }
    }

    /// Reads an open file from `offset` on, up to its end.
    fn read(&self, offset: usize, into: &mut [u8]) -> Result {
        let longest = self.server.longest.load(Ordering::Relaxed) - FRAME;
        let mut done = 0;
        while done < into.len() {
            let count = (into.len() - done).min(longest);
            let read = self.message(TREAD).u64((offset + done) as u64);
            let reply = self.server.ask(read.u32(count as u32), 4 + count)?;
            let bytes = Fields(&reply).data()?;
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
        let longest = self.server.longest.load(Ordering::Relaxed) - FRAME;
        let mut done = 0;
        while done < from.len() {
            let part = &from[done..][..(from.len() - done).min(longest)];
            let write = self.message(TWRITE).u64((offset + done) as u64).data(part);
            let count = match self.ask(write).and_then(|reply| Fields(&reply).u32()) {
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
        // The fid is free after any reply.
        let _ = self.ask(self.message(TCLUNK));
        self.server.free.with(|(free, _)| free.push(self.number));
    }
}

const VERSION: &[u8] = b"9P2000.L";
/// The message size that this client offers; the server may lower it.
const LONGEST: usize = 64 << 10;
const SHORTEST: usize = 4096;
/// The size of a message without the data of a file.
const FRAME: usize = 24;
const HEADER: usize = 7;
/// Enough space for all answers except data and strings.
const SMALL: usize = 256;
const PATH_MAX: usize = 4096;
const NOBODY: u32 = u32::MAX;
/// The attribute mask `P9_GETATTR_BASIC`.
const BASIC: u64 = 0x7ff;
/// The flags of `open` that the server supports: access mode, truncate, append, synchronous writes,
/// a directory.
const OPEN_FLAGS: u32 = 0o3 | 0o1000 | 0o2000 | 0o10000 | 0o200_000 | 0o4_000_000;
// The types in a qid.
const FOLDER: u8 = 0x80;
const LINK: u8 = 0x02;
// Requests; the number of an answer is one higher.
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
