//! File operations for open files and directories in a 9P share.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use linux_raw_sys::general::{O_APPEND, SEEK_CUR, SEEK_DATA, SEEK_END, SEEK_HOLE, SEEK_SET};
use syscalls::Errno;

use super::super::Result;
use super::super::open::FileOps;
use super::super::tree::Node;
use super::message::Decoder;
use super::{Fid, TFSYNC, TREADDIR};

/// An open file or directory, with its position.
pub(in crate::linux) struct HostFile {
    node: Arc<Node>,
    path: Vec<u8>,
    fid: Fid,
    position: AtomicUsize,
    appends: AtomicBool,
}

impl HostFile {
    /// Creates an open file. `fid` must be an opened fid for `node`.
    pub(in crate::linux) fn new(node: Arc<Node>, path: Vec<u8>, fid: Fid, flags: u32) -> Self {
        Self {
            node,
            path,
            fid,
            position: AtomicUsize::new(0),
            appends: AtomicBool::new(flags & O_APPEND != 0),
        }
    }

    /// Returns where a write at `offset` actually goes. With `O_APPEND` that is the end of the
    /// file.
    fn write_offset(&self, offset: usize) -> Result {
        match self.appends.load(Ordering::Relaxed) {
            true => self.size(),
            false => Ok(offset),
        }
    }

    fn size(&self) -> Result {
        let size = self.fid.attributes()?.size;
        usize::try_from(size).map_err(|_| Errno::EOVERFLOW)
    }
}

impl FileOps for HostFile {
    fn read(&self, into: &mut [u8]) -> Result {
        let position = self.position.load(Ordering::Relaxed);
        let count = self.fid.read(position, into)?;
        self.position.store(position + count, Ordering::Relaxed);
        Ok(count)
    }

    fn write(&self, from: &[u8]) -> Result {
        let position = self.write_offset(self.position.load(Ordering::Relaxed))?;
        let count = self.fid.write(position, from)?;
        self.position.store(position + count, Ordering::Relaxed);
        Ok(count)
    }

    fn read_at(&self, offset: usize, into: &mut [u8]) -> Result {
        self.fid.read(offset, into)
    }

    fn write_at(&self, offset: usize, from: &[u8]) -> Result {
        self.fid.write(self.write_offset(offset)?, from)
    }

    fn set_append_mode(&self, appends: bool) {
        self.appends.store(appends, Ordering::Relaxed);
    }

    fn seek(&self, offset: i64, from: u32) -> Result {
        let signed = |value: usize| value.cast_signed() as i64;
        let base = match from {
            SEEK_SET => 0,
            SEEK_CUR => signed(self.position.load(Ordering::Relaxed)),
            SEEK_END => signed(self.size()?),
            SEEK_DATA | SEEK_HOLE => {
                let size = signed(self.size()?);
                match (0..size).contains(&offset) {
                    false => return Err(Errno::ENXIO),
                    // Treat the whole file as data, without holes.
                    true if from == SEEK_DATA => 0,
                    true => size - offset,
                }
            }
            _ => return Err(Errno::EINVAL),
        };
        let position = base.checked_add(offset).ok_or(Errno::EOVERFLOW)?;
        let position = usize::try_from(position).map_err(|_| Errno::EINVAL)?;
        self.position.store(position, Ordering::Relaxed);
        Ok(position)
    }

    fn readable_bytes(&self) -> Result {
        let position = self.position.load(Ordering::Relaxed);
        Ok(self.size()?.saturating_sub(position))
    }

    fn sync(&self) -> Result {
        let sync = self.fid.message(TFSYNC).u32(0);
        self.fid.request(sync).map(|_| 0)
    }

    fn node(&self) -> Option<(&Arc<Node>, &[u8])> {
        Some((&self.node, &self.path))
    }

    /// Converts 9P directory entries to `linux_dirent64`. The file position is the server's offset
    /// of the next entry.
    fn read_dir(&self, into: &mut [u8]) -> Result {
        let mut position = self.position.load(Ordering::Relaxed);
        let capacity = into.len().min(READDIR_SIZE);
        let request = self.fid.message(TREADDIR).u64(position as u64);
        let reply = self
            .fid
            .server
            .request(request.u32(capacity as u32), 4 + capacity)?;
        let mut entries = Decoder(Decoder(&reply).data()?);
        let mut done = 0;
        while !entries.0.is_empty() {
            let (qid, next) = (entries.qid()?, entries.u64()?);
            let (kind, name) = (entries.u8()?, entries.string()?);
            let length = (19 + name.len() + 1).next_multiple_of(8);
            let Some(record) = into.get_mut(done..done + length) else {
                break;
            };
            record.fill(0);
            record[..8].copy_from_slice(&qid.path.to_le_bytes());
            record[8..16].copy_from_slice(&next.to_le_bytes());
            record[16..18].copy_from_slice(&(length as u16).to_le_bytes());
            record[18] = kind;
            record[19..19 + name.len()].copy_from_slice(name);
            done += length;
            position = next as usize;
        }
        if done == 0 && reply.len() > 4 {
            return Err(Errno::EINVAL);
        }
        self.position.store(position, Ordering::Relaxed);
        Ok(done)
    }
}

/// Maximum number of bytes requested by one `Treaddir`.
const READDIR_SIZE: usize = 16 << 10;
