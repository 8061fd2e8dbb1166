//! File operations for in-memory files and directories, and for devices.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;
use core::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use linux_raw_sys::general::{
    DT_CHR, DT_DIR, DT_LNK, DT_REG, O_APPEND, POLLIN, POLLOUT, SEEK_CUR, SEEK_DATA, SEEK_END,
    SEEK_HOLE, SEEK_SET,
};
use syscalls::Errno;

use super::contents::FileContents;
use super::open::FileOps;
use super::tree::{Device, Kind, Node};
use super::{Result, random};
use crate::Console;
use crate::shared::Shared;

/// An open file or directory, with its position.
pub(super) struct RegularFile {
    node: Arc<Node>,
    path: Vec<u8>,
    position: AtomicUsize,
    appends: AtomicBool,
    /// The last name that `getdents64` returned.
    last_name: Shared<Vec<u8>>,
}

impl RegularFile {
    pub(super) fn new(node: Arc<Node>, path: Vec<u8>, flags: u32) -> Self {
        Self {
            node,
            path,
            position: AtomicUsize::new(0),
            appends: AtomicBool::new(flags & O_APPEND != 0),
            last_name: Shared::default(),
        }
    }

    /// Returns where a write at `offset` actually goes. With `O_APPEND` that is the end of the
    /// file, as on Linux.
    fn write_offset(&self, offset: usize) -> Result {
        match self.appends.load(Ordering::Relaxed) {
            true => Ok(self.contents()?.size()),
            false => Ok(offset),
        }
    }

    fn contents(&self) -> Result<&Arc<FileContents>> {
        match &self.node.kind {
            Kind::File(contents) => Ok(contents),
            Kind::Directory(_) => Err(Errno::EISDIR),
            _ => Err(Errno::EINVAL),
        }
    }
}

impl FileOps for RegularFile {
    /// Fills `into` with as many directory entries as fit. Resumes after the last name returned, so
    /// that removing entries between calls skips nothing.
    fn read_dir(&self, into: &mut [u8]) -> Result {
        let Kind::Directory(entries) = &self.node.kind else {
            return Err(Errno::ENOTDIR);
        };
        let first = self.position.load(Ordering::Relaxed);
        let dot_entries = [(&b"."[..], self.node.inode, DT_DIR), (b"..", 1, DT_DIR)];
        // Buffer the records: writing to the program's memory under the lock could fault.
        let mut records = Vec::new();
        let (count, is_at_end) = self.last_name.with(|last_name| {
            let after = match first {
                0..=2 => Bound::Unbounded,
                _ => Bound::Excluded(&last_name[..]),
            };
            let mut last = None;
            let info = entries.with(|entries| {
                let rest = entries.range::<[u8], _>((after, Bound::Unbounded));
                let rest = rest.map(|(name, node)| (&name[..], node.inode, dirent_type(node)));
                let mut rest = dot_entries.into_iter().skip(first).chain(rest);
                let mut count = 0;
                let is_at_end = !rest.any(|(name, number, kind)| {
                    // A `linux_dirent64` has a 19-byte header and a NUL-terminated name.
                    let length = (19 + name.len() + 1).next_multiple_of(8);
                    if records.len() + length > into.len() {
                        return true;
                    }
                    count += 1;
                    let end = records.len() + length;
                    records.extend(number.to_le_bytes());
                    records.extend(((first + count) as u64).to_le_bytes());
                    records.extend((length as u16).to_le_bytes());
                    records.push(kind as u8);
                    records.extend(name);
                    records.resize(end, 0);
                    last = Some(name.to_vec());
                    false
                });
                (count, is_at_end)
            });
            if let Some(last) = last {
                *last_name = last;
            }
            info
        });
        if count == 0 && !is_at_end {
            return Err(Errno::EINVAL);
        }
        into[..records.len()].copy_from_slice(&records);
        self.position.store(first + count, Ordering::Relaxed);
        Ok(records.len())
    }

    fn read(&self, into: &mut [u8]) -> Result {
        let position = self.position.load(Ordering::Relaxed);
        let count = self.contents()?.read(position, into);
        self.position.store(position + count, Ordering::Relaxed);
        Ok(count)
    }

    fn write(&self, from: &[u8]) -> Result {
        let contents = self.contents()?;
        let position = self.write_offset(self.position.load(Ordering::Relaxed))?;
        let count = contents.write(position, from)?;
        self.position.store(position + count, Ordering::Relaxed);
        self.node.touch();
        Ok(count)
    }

    fn read_at(&self, offset: usize, into: &mut [u8]) -> Result {
        Ok(self.contents()?.read(offset, into))
    }

    fn write_at(&self, offset: usize, from: &[u8]) -> Result {
        self.node.touch();
        self.contents()?.write(self.write_offset(offset)?, from)
    }

    fn set_append_mode(&self, appends: bool) {
        self.appends.store(appends, Ordering::Relaxed);
    }

    fn seek(&self, offset: i64, from: u32) -> Result {
        let size = self.node.size().cast_signed() as i64;
        let base = match from {
            SEEK_SET => 0,
            SEEK_CUR => self.position.load(Ordering::Relaxed).cast_signed() as i64,
            SEEK_END => size,
            SEEK_DATA | SEEK_HOLE if !(0..size).contains(&offset) => return Err(Errno::ENXIO),
            // Treat the whole file as data, without holes.
            SEEK_DATA => 0,
            SEEK_HOLE => size - offset,
            _ => return Err(Errno::EINVAL),
        };
        let position = usize::try_from(base + offset).map_err(|_| Errno::EINVAL)?;
        self.position.store(position, Ordering::Relaxed);
        Ok(position)
    }

    fn readable_bytes(&self) -> Result {
        let position = self.position.load(Ordering::Relaxed);
        Ok(self.node.size().saturating_sub(position))
    }

    fn node(&self) -> Option<(&Arc<Node>, &[u8])> {
        Some((&self.node, &self.path))
    }
}

fn dirent_type(node: &Node) -> u32 {
    match node.kind {
        Kind::Directory(_) => DT_DIR,
        Kind::File(_) => DT_REG,
        Kind::Link(_) => DT_LNK,
        Kind::Device(_) => DT_CHR,
        Kind::Host { .. } if node.is_directory() => DT_DIR,
        Kind::Host { .. } => DT_REG,
    }
}

/// An open device.
pub(super) struct OpenDevice {
    pub(super) device: Device,
    pub(super) node: Arc<Node>,
}

impl FileOps for OpenDevice {
    fn read(&self, into: &mut [u8]) -> Result {
        match self.device {
            Device::Null | Device::Console => return Ok(0),
            Device::Zero | Device::Full => into.fill(0),
            Device::Random => random::fill(into),
        }
        Ok(into.len())
    }

    fn write(&self, from: &[u8]) -> Result {
        if self.device == Device::Full {
            return Err(Errno::ENOSPC);
        }
        if self.device == Device::Console {
            Console.write(from);
        }
        Ok(from.len())
    }

    fn read_at(&self, _: usize, into: &mut [u8]) -> Result {
        self.read(into)
    }

    fn write_at(&self, _: usize, from: &[u8]) -> Result {
        self.write(from)
    }

    fn seek(&self, _: i64, _: u32) -> Result {
        Ok(0)
    }

    fn ready_events(&self) -> u32 {
        POLLIN | POLLOUT
    }

    fn node(&self) -> Option<(&Arc<Node>, &[u8])> {
        Some((&self.node, b""))
    }
}
