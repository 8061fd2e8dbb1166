//! A server of 9P2000.L for a directory of the host.

mod attributes;
mod audit;
mod deterministic;
mod fids;
mod files;
mod locks;
mod names;
mod owners;
mod state;
mod wire;
mod write_back;
mod xattr;

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use host_directory::host::DESCRIPTORS;
use host_directory::{Export, View};
use rustix::io::Errno;

use crate::device::{MSIZE_MAX, Server};
use audit::Audit;
use fids::{Fid, Fids, Open, errno};
use locks::Locks;
use wire::{
    Fields, Put, Qid, RLERROR, TATTACH, TCLUNK, TFLUSH, TFSYNC, TGETATTR, TGETLOCK, TLCREATE,
    TLINK, TLOCK, TLOPEN, TMKDIR, TMKNOD, TREAD, TREADDIR, TREADLINK, TREMOVE, TRENAMEAT, TSETATTR,
    TSTATFS, TSYMLINK, TUNLINKAT, TVERSION, TWALK, TWRITE, TXATTRCREATE, TXATTRWALK,
    validate_entry_name,
};
use write_back::WriteBack;

pub use locks::LockState;
pub use owners::Owner;
pub use state::{FidState, FolderState, InvalidFolderState, OpenState};

/// A directory of the host that is shared with a guest: all its content, and nothing outside of it.
///
/// Each name is looked up separately in a directory that is already open, and symbolic links are
/// never followed.
#[derive(Debug)]
pub struct Folder {
    export: Export,
    /// Device number of the root.
    device: u64,
    inode: u64,
    is_deterministic: bool,
    /// The negotiated message length.
    msize: usize,
    fids: Fids,
    /// The locks held on the host, or `None` if the guest may cache and so handles locks itself.
    locks: Option<Locks>,
    write_back: WriteBack,
    audit: Audit,
    /// Device numbers of other file systems below the root, in the order in which they were found.
    devices: Vec<u64>,
}

/// Why a directory cannot be shared.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// The path does not exist.
    #[error("the folder {path:?} does not exist")]
    Missing {
        /// The path that was to be shared.
        path: PathBuf,
    },
    /// The path, or a part of it, is a file.
    #[error("{path:?} is not a folder")]
    NotAFolder {
        /// The path that was to be shared.
        path: PathBuf,
    },
    /// The host denies access.
    #[error("{path:?} cannot be opened")]
    Refused {
        /// The path that was to be shared.
        path: PathBuf,
        /// The host's error.
        source: io::Error,
    },
    /// `/proc` is not mounted, which is needed to open files.
    #[error("{DESCRIPTORS} does not exist: is /proc mounted?")]
    NoProc,
}

impl Folder {
    /// Shares `path`, read-only if `read_only`.
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the directory.
    pub fn open(path: impl AsRef<Path>, read_only: bool) -> Result<Self, FolderError> {
        let path = path.as_ref();
        let explain = |source: io::Error| {
            let path = path.to_owned();
            match source.kind() {
                io::ErrorKind::Unsupported => FolderError::NoProc,
                io::ErrorKind::NotFound => FolderError::Missing { path },
                io::ErrorKind::NotADirectory => FolderError::NotAFolder { path },
                _ => FolderError::Refused { path, source },
            }
        };
        let export = Export::open(path, read_only).map_err(explain)?;
        let metadata = export.root().metadata().map_err(explain)?;
        Ok(Self {
            export,
            device: metadata.dev(),
            inode: metadata.ino(),
            is_deterministic: false,
            msize: MSIZE_MAX,
            fids: Fids::default(),
            locks: None,
            write_back: WriteBack::default(),
            audit: Audit::default(),
            devices: Vec::new(),
        })
    }

    /// Returns whether the directory is shared read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.export.is_read_only()
    }

    /// Keeps the guest from changing the host's directory `path`: see [`Export::protect`].
    ///
    /// # Errors
    ///
    /// Returns the errors of `Export::protect`.
    pub fn with_protected(mut self, path: &Path) -> io::Result<Self> {
        self.export.protect(path)?;
        Ok(self)
    }

    /// Restricts the guest to `view`, and makes the directory read-only.
    #[must_use]
    pub fn with_view(mut self, view: View) -> Self {
        self.export.set_view(view);
        self
    }

    fn look_up(&self, directory: &Fid, name: &[u8]) -> Result<Fid, Errno> {
        Ok(Fid::new(
            self.export.look_up(&directory.path, name)?,
            directory.user,
        ))
    }

    fn handle_request(
        &mut self,
        kind: u8,
        mut fields: Fields<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<(), Errno> {
        let fields = &mut fields;
        if self.is_read_only() && !READ_ONLY_REQUESTS.contains(&kind) {
            return Err(Errno::ROFS);
        }
        self.audit.has_changed |= !READ_ONLY_REQUESTS.contains(&kind);
        if matches!(kind, TREADDIR | TFSYNC) {
            self.audit.unlisted.remove(&Fields(fields.0).u32()?);
        }
        match kind {
            TVERSION => self.version(fields, reply),
            TATTACH => self.attach(fields, reply),
            // Requests are processed one by one, so there is nothing to flush.
            TFLUSH => Ok(()),
            TWALK => self.walk(fields, reply),
            TCLUNK => self.clunk(fields),
            TREMOVE => self.remove(fields),
            TLOPEN => self.lopen(fields, reply),
            TLCREATE => self.lcreate(fields, reply),
            TREAD => self.read(fields, reply),
            TWRITE => self.write(fields, reply),
            TREADDIR => self.readdir(fields, reply),
            TFSYNC => self.fsync(fields),
            TLOCK => self.lock(fields, reply),
            TGETLOCK => self.getlock(fields, reply),
            TGETATTR => self.getattr(fields, reply),
            TSETATTR => {
                let file = self.fids.get(Fields(fields.0).u32()?)?.path.clone();
                self.setattr(fields)
                    .map(|()| self.audit.note_truncation(&file))
            }
            TSTATFS => self.statfs(fields, reply),
            TREADLINK => self.readlink(fields, reply),
            TSYMLINK => self.symlink(fields, reply),
            TMKNOD => self.mknod(fields, reply),
            TMKDIR => self.mkdir(fields, reply),
            TLINK => self.link(fields),
            TRENAMEAT => self.renameat(fields),
            TUNLINKAT => self.unlinkat(fields),
            TXATTRWALK => self.xattrwalk(fields, reply),
            TXATTRCREATE => self.xattrcreate(fields),
            // Reject all other requests. For `Tauth`, the error means that no authentication is
            // needed. For `Trename`, it makes Linux fall back to `Trenameat`.
            _ => Err(Errno::OPNOTSUPP),
        }
    }

    /// Handles `Tversion`, which starts a new session and drops all fids.
    fn version(&mut self, fields: &mut Fields<'_>, reply: &mut Vec<u8>) -> Result<(), Errno> {
        let msize = usize::try_from(fields.u32()?).unwrap_or(usize::MAX);
        let version = fields.string()?;
        if msize < MSIZE_MIN {
            return Err(Errno::INVAL);
        }
        self.reset();
        self.audit.is_new_mount = true;
        self.msize = msize.min(MSIZE_MAX);
        reply.put_u32(u32::try_from(self.msize).unwrap_or(0));
        let known = version == VERSION;
        reply.put_string(if known { VERSION } else { b"unknown" });
        Ok(())
    }

    fn attach(&mut self, fields: &mut Fields<'_>, reply: &mut Vec<u8>) -> Result<(), Errno> {
        let (number, _authentication) = (fields.u32()?, fields.u32()?);
        let (_user, tree, user) = (fields.string()?, fields.string()?, fields.u32()?);
        self.fids.check_free(number)?;
        let path = self.export.root().clone();
        let mut fid = Fid::new(path, (user != u32::MAX).then_some(user));
        for part in tree
            .split(|&byte| byte == b'/')
            .filter(|part| !part.is_empty())
        {
            fid = self.look_up(&fid, validate_entry_name(part)?)?;
        }
        reply.put_qid(self.qid(&fid.path)?);
        self.fids.set(number, fid);
        Ok(())
    }

    /// Handles `Twalk`. Returns the qids of the names found; the new fid is created only if all
    /// were found.
    fn walk(&mut self, fields: &mut Fields<'_>, reply: &mut Vec<u8>) -> Result<(), Errno> {
        let (from, to, count) = (fields.u32()?, fields.u32()?, fields.u16()?);
        if count > WALK_MAX {
            return Err(Errno::INVAL);
        }
        if from != to {
            self.fids.check_free(to)?;
        }
        let mut fid = self.fids.get(from)?.clone();
        fid.open = Open::No;
        let mut qids = Vec::new();
        for _ in 0..count {
            let next = fields.name().and_then(|name| self.look_up(&fid, name));
            match next {
                Ok(next) => fid = next,
                Err(error) if qids.is_empty() => return Err(error),
                Err(_) => break,
            }
            qids.push(self.qid(&fid.path)?);
        }
        let walked = u16::try_from(qids.len()).unwrap_or(0);
        reply.put_u16(walked);
        for qid in qids {
            reply.put_qid(qid);
        }
        if walked == count {
            self.write_back.close(to);
            self.release_lock(to);
            self.audit.note_close(to);
            self.fids.set(to, fid);
        }
        Ok(())
    }

    fn clunk(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        let fid = self.remove_fid(fields.u32()?)?;
        self.finish_xattr(fid)
    }

    fn remove_fid(&mut self, number: u32) -> Result<Fid, Errno> {
        self.write_back.close(number);
        self.release_lock(number);
        self.audit.note_close(number);
        self.fids.remove(number)
    }

    /// Handles `Tremove`. The fid is removed even if this fails. Linux removes files by name, which
    /// a fid does not have.
    fn remove(&mut self, fields: &mut Fields<'_>) -> Result<(), Errno> {
        self.remove_fid(fields.u32()?)?;
        Err(if self.is_read_only() {
            Errno::ROFS
        } else {
            Errno::OPNOTSUPP
        })
    }

    fn qid(&mut self, file: &File) -> Result<Qid, Errno> {
        let metadata = file.metadata().map_err(errno)?;
        let kind = attributes::qid_kind(rustix::fs::FileType::from_raw_mode(metadata.mode()));
        Ok(Qid {
            kind,
            version: attributes::version(&metadata),
            path: match self.is_deterministic {
                true => deterministic::inode(file)?,
                false => metadata.ino() ^ self.device_bits(metadata.dev()),
            },
        })
    }

    /// Returns the bits that identify a host file system in qids. Inode numbers are unique only
    /// within one file system, so each nested file system gets a number in the top bits, which
    /// inode numbers rarely use.
    fn device_bits(&mut self, device: u64) -> u64 {
        if device == self.device {
            return 0;
        }
        let known = self.devices.iter().position(|&other| other == device);
        let index = known.unwrap_or_else(|| {
            if self.devices.len() < DEVICES_MAX {
                self.devices.push(device);
            }
            self.devices.len() - 1
        });
        (index as u64 + 1) << 56
    }
}

impl Server for Folder {
    fn handle(&mut self, request: &[u8], reply: &mut Vec<u8>) {
        reply.clear();
        let Some((&[a, b, c, d, kind, low, high], body)) = request.split_first_chunk() else {
            return;
        };
        // Bytes beyond the size in the message do not belong to it.
        let length = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let body = body.get(..length.saturating_sub(HEADER)).unwrap_or(body);
        let head = [0, 0, 0, 0, kind.wrapping_add(1), low, high];
        reply.extend_from_slice(&head);
        if let Err(error) = self.handle_request(kind, Fields(body), reply) {
            reply.truncate(HEADER);
            reply[4] = RLERROR;
            reply.put_u32(error.raw_os_error().unsigned_abs());
        }
        let length = u32::try_from(reply.len()).unwrap_or(0);
        reply[..4].copy_from_slice(&length.to_le_bytes());
    }

    fn reset(&mut self) {
        self.fids.clear();
        self.audit.appenders.clear();
        self.audit.unlisted.clear();
        self.locks.iter_mut().for_each(Locks::clear);
        self.write_back = self.write_back.without_open_files();
        self.msize = MSIZE_MAX;
    }
}

/// The requests that a read-only share allows, because they change nothing. `Tlopen` is included
/// because it checks its own flags, and `Tremove` because it must release its fid even if it fails.
const READ_ONLY_REQUESTS: [u8; 16] = [
    TVERSION, TATTACH, TFLUSH, TWALK, TCLUNK, TREMOVE, TLOPEN, TREAD, TREADDIR, TFSYNC, TLOCK,
    TGETLOCK, TGETATTR, TSTATFS, TREADLINK, TXATTRWALK,
];
const VERSION: &[u8] = b"9P2000.L";
const HEADER: usize = 7;
/// The minimum `msize`, which fits the longest fixed-length reply.
const MSIZE_MIN: usize = 256;
/// Maximum number of names in one walk: `P9_MAXWELEM`.
const WALK_MAX: u16 = 16;
const DEVICES_MAX: usize = 255;
