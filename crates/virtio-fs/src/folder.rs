//! A read-only FUSE server for a directory of the host.

mod nodes;
mod wire;

use std::fs::{File, Metadata};
use std::io::ErrorKind;
use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::buffer::spare_capacity;
use rustix::fs::{
    FileType, Mode, OFlags, RawDir, SeekFrom, fstatvfs, getxattr, listxattr, open, readlinkat, seek,
};
use rustix::io::{Errno, Result, pread};

use crate::device::{Request, Server};
use nodes::{DESCRIPTORS, Nodes};
use wire::{Fields, put};

/// Seconds for which the guest may cache a name and its attributes. They do not expire, as Linux
/// drops the mounts on a name that the host has replaced.
const FOUND_SECONDS: u64 = 1 << 30;
/// Seconds for which the guest may cache a failed lookup: a compiler probes hundreds per file.
const MISSING_SECONDS: u64 = 5;
const READ_MAX: usize = 1 << 20;
/// The longest value of an extended attribute, and the longest list of names.
const XATTR_MAX: usize = 1 << 16;
/// Other attributes, such as capabilities, are meant for the host.
const XATTR_PREFIX: &[u8] = b"user.";

/// A directory of the host that a guest reads and caches: all its content, and nothing outside of
/// it.
#[derive(Debug)]
pub struct ReadOnlyFolder {
    nodes: Nodes,
    /// The file systems that were found in the directory, beginning with its own.
    devices: Vec<u64>,
    /// A host UID and GID, and the IDs that the guest sees instead.
    mapped_owner: [(u32, u32); 2],
}

impl ReadOnlyFolder {
    /// Shares `path`.
    ///
    /// # Errors
    ///
    /// The host's error if `path` is not a directory that this process can reach. `Unsupported` if
    /// `/proc`, through which files are opened, is not mounted.
    pub fn open(path: impl AsRef<Path>) -> std::io::Result<Self> {
        if !Path::new(DESCRIPTORS).is_dir() {
            let message = format!("{DESCRIPTORS} does not exist: mount /proc");
            return Err(std::io::Error::new(ErrorKind::Unsupported, message));
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = File::from(open(path.as_ref(), flags, Mode::empty())?);
        Ok(Self {
            devices: vec![root.metadata()?.dev()],
            nodes: Nodes::new(root),
            mapped_owner: [(0, 0); 2],
        })
    }

    /// Shows the user and group `host` as those of `guest`. Both are `(UID, GID)`.
    #[must_use]
    pub fn with_mapped_owner(mut self, host: (u32, u32), guest: (u32, u32)) -> Self {
        self.mapped_owner = [host, guest];
        self
    }

    fn handle_request(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let (node, mut fields) = (request.node, Fields(request.arguments));
        match request.opcode {
            wire::INIT => {
                self.nodes.clear();
                init(fields, reply)?;
            }
            wire::DESTROY => self.nodes.clear(),
            wire::LOOKUP => self.look_up(node, fields.name()?, reply)?,
            wire::FORGET => self.nodes.forget(node, fields.u64()?),
            wire::BATCH_FORGET => {
                for _ in 0..fields.u64()? & 0xffff_ffff {
                    self.nodes.forget(fields.u64()?, fields.u64()?);
                }
            }
            wire::GETATTR => {
                let found = self.nodes.find(node)?.metadata;
                put(reply, &[FOUND_SECONDS, 0], &[]);
                self.put_attributes(&found, reply);
            }
            wire::READLINK => {
                let target = readlinkat(self.nodes.find(node)?.file, "", [])?;
                reply.extend(target.as_bytes());
            }
            wire::READ => read(self.nodes.file(node)?, read_range(fields)?, reply)?,
            // Directory handles are stateless: each READDIR carries its offset.
            wire::OPENDIR => {
                self.nodes.find(node)?.reopen(Metadata::is_dir)?;
                put(reply, &[0, 0], &[]);
            }
            wire::READDIR => self.list(node, read_range(fields)?, reply)?,
            wire::RELEASEDIR => {}
            wire::STATFS => {
                let of = fstatvfs(self.nodes.find(node)?.file)?;
                let counts = [of.f_blocks, of.f_bfree, of.f_bavail, of.f_files, of.f_ffree];
                put(reply, &counts, &[of.f_bsize, of.f_namemax, of.f_frsize]);
                put(reply, &[], &[0; 7]);
            }
            wire::GETXATTR | wire::LISTXATTR => {
                let room = fields.u64()? & 0xffff_ffff;
                let name = (request.opcode == wire::GETXATTR).then(|| fields.name());
                let value = self.xattr(node, name.transpose()?)?;
                match room {
                    0 => put(reply, &[], &[value.len() as u64, 0]),
                    _ if room < value.len() as u64 => return Err(Errno::RANGE),
                    _ => reply.extend(value),
                }
            }
            wire::IOCTL => return Err(Errno::NOTTY),
            opcode if wire::CHANGES.contains(&opcode) => return Err(Errno::ROFS),
            // After ENOSYS, Linux stops sending the request: OPEN, FLUSH and FSYNC among others.
            _ => return Err(Errno::NOSYS),
        }
        Ok(())
    }

    fn look_up(&mut self, parent: u64, name: &[u8], reply: &mut Vec<u8>) -> Result<()> {
        match self.nodes.look_up(parent, name) {
            Ok((node, found)) => {
                put(reply, &[node, 0, FOUND_SECONDS, FOUND_SECONDS, 0], &[]);
                self.put_attributes(&found, reply);
            }
            // Node 0 also says that the name is missing, and unlike the error it is cached.
            Err(Errno::NOENT) => {
                put(reply, &[0, 0, MISSING_SECONDS], &[]);
                put(reply, &[0; 13], &[]);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// `struct fuse_attr`.
    fn put_attributes(&mut self, of: &Metadata, reply: &mut Vec<u8>) {
        let inode = self.inode(of.dev(), of.ino());
        put(reply, &[inode, of.size(), of.blocks()], &[]);
        let seconds = [of.atime(), of.mtime(), of.ctime()].map(i64::cast_unsigned);
        let fractions = [of.atime_nsec(), of.mtime_nsec(), of.ctime_nsec()];
        put(reply, &seconds, &fractions.map(i64::cast_unsigned));
        let [host, guest] = self.mapped_owner;
        let map = |id, from, to| if id == from { to } else { id };
        let user = map(of.uid(), host.0, guest.0);
        let group = map(of.gid(), host.1, guest.1);
        let [mode, user, group] = [of.mode(), user, group].map(u64::from);
        let rest = [mode, of.nlink(), user, group, of.rdev(), of.blksize(), 0];
        put(reply, &[], &rest);
    }

    /// The guest sees one file system, so inode numbers from different host file systems must not
    /// collide.
    fn inode(&mut self, device: u64, inode: u64) -> u64 {
        let known = self.devices.iter().position(|&known| known == device);
        let number = known.unwrap_or_else(|| {
            self.devices.push(device);
            self.devices.len() - 1
        });
        inode ^ (number as u64).reverse_bits()
    }

    /// As many entries of a directory as fit, from `offset` on.
    fn list(&mut self, node: u64, (offset, room): (u64, usize), reply: &mut Vec<u8>) -> Result<()> {
        const BEFORE_NAME: usize = 24;
        let found = self.nodes.find(node)?;
        let (folder, device) = (found.reopen(Metadata::is_dir)?, found.metadata.dev());
        seek(&folder, SeekFrom::Start(offset))?;
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut entries = RawDir::new(&folder, &mut buffer);
        while let Some(entry) = entries.next().transpose()? {
            let name = entry.file_name().to_bytes();
            let end = (reply.len() + BEFORE_NAME + name.len()).next_multiple_of(8);
            if end > room {
                break;
            }
            let kind = match entry.file_type() {
                FileType::Unknown => 0,
                kind => kind.as_raw_mode() >> 12,
            };
            let place = [self.inode(device, entry.ino()), entry.next_entry_cookie()];
            put(reply, &place, &[name.len() as u64, kind.into()]);
            reply.extend(name);
            reply.resize(end, 0);
        }
        Ok(())
    }

    /// The value of the extended attribute `name`, or without one the names of all.
    fn xattr(&self, node: u64, name: Option<&[u8]>) -> Result<Vec<u8>> {
        if name.is_some_and(|name| !name.starts_with(XATTR_PREFIX)) {
            return Err(Errno::OPNOTSUPP);
        }
        let (found, mut value) = (self.nodes.find(node)?, Vec::with_capacity(XATTR_MAX));
        if let Some(name) = name {
            getxattr(found.link(), name, spare_capacity(&mut value))?;
            return Ok(value);
        }
        listxattr(found.link(), spare_capacity(&mut value))?;
        let names = value.split_inclusive(|&byte| byte == 0);
        let visible = names.filter(|name| name.starts_with(XATTR_PREFIX));
        Ok(visible.flatten().copied().collect())
    }
}

impl Server for ReadOnlyFolder {
    fn handle(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> core::result::Result<(), u16> {
        let answered = self.handle_request(request, reply);
        answered.map_err(|error| u16::try_from(error.raw_os_error()).unwrap_or(u16::MAX))
    }
}

fn init(mut fields: Fields<'_>, reply: &mut Vec<u8>) -> Result<()> {
    const WRITE_MAX: u32 = 4096;
    const TIME_GRANULARITY: u32 = 1;
    let (major, minor) = (fields.u32()?, fields.u32()?);
    if (major, minor) < (wire::MAJOR, wire::MINOR) {
        return Err(Errno::PROTO);
    }
    let readahead = fields.u32()?;
    let flags = fields.u32()? & (wire::ASYNC_READ | wire::PARALLEL_DIROPS | wire::CACHE_SYMLINKS);
    let agreed = [wire::MAJOR, wire::MINOR, readahead, flags];
    put(reply, &[], &agreed.map(u64::from));
    put(reply, &[], &[0, WRITE_MAX, TIME_GRANULARITY].map(u64::from));
    put(reply, &[], &[0; 9]);
    Ok(())
}

/// The offset and the length of `struct fuse_read_in`.
fn read_range(mut fields: Fields<'_>) -> Result<(u64, usize)> {
    let (_handle, offset, length) = (fields.u64()?, fields.u64()?, fields.u32()?);
    let length = usize::try_from(length).ok().filter(|&it| it <= READ_MAX);
    Ok((offset, length.ok_or(Errno::INVAL)?))
}

/// Retries short reads, because Linux treats a short reply as end of file.
fn read(file: &File, (offset, length): (u64, usize), reply: &mut Vec<u8>) -> Result<()> {
    reply.resize(length, 0);
    let mut done = 0;
    while done < length {
        match pread(file, &mut reply[done..], offset.saturating_add(done as u64)) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    reply.truncate(done);
    Ok(())
}
