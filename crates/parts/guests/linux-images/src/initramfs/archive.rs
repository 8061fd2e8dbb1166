//! The cpio archive that the kernel unpacks.

use std::collections::HashSet;
use std::io::{self, Write};

use cpio::newc;

#[derive(Default)]
pub(super) struct Archive {
    bytes: Vec<u8>,
    inode: u32,
    dirs: HashSet<String>,
}

impl Archive {
    pub(super) fn add(&mut self, name: &str, mode: u32, contents: &[u8]) -> io::Result<()> {
        if mode & KIND == DIRECTORY & KIND {
            self.dirs.insert(name.to_owned());
        }
        self.inode += 1;
        let size = u32::try_from(contents.len()).map_err(io::Error::other)?;
        let entry = newc::Builder::new(name).ino(self.inode).mode(mode).nlink(1);
        let mut writer = entry.write(std::mem::take(&mut self.bytes), size);
        writer.write_all(contents)?;
        self.bytes = writer.finish()?;
        Ok(())
    }

    /// Like [`add`](Self::add), but creates missing parent directories.
    pub(super) fn add_with_parents(
        &mut self,
        path: &str,
        mode: u32,
        contents: &[u8],
    ) -> io::Result<()> {
        let path = path.trim_start_matches('/');
        self.add_parents(path)?;
        self.add(path, mode, contents)
    }

    pub(super) fn add_character_device(
        &mut self,
        path: &str,
        permissions: u32,
        major: u32,
        minor: u32,
    ) -> io::Result<()> {
        self.add_parents(path)?;
        self.inode += 1;
        let entry = newc::Builder::new(path).ino(self.inode).nlink(1);
        let entry = entry.mode(CHARACTER_DEVICE | permissions);
        let entry = entry.rdev_major(major).rdev_minor(minor);
        self.bytes = entry.write(std::mem::take(&mut self.bytes), 0).finish()?;
        Ok(())
    }

    fn add_parents(&mut self, path: &str) -> io::Result<()> {
        for (end, _) in path.match_indices('/') {
            if !self.dirs.contains(&path[..end]) {
                self.add(&path[..end], DIRECTORY, b"")?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        newc::trailer(self.bytes)
    }
}

const KIND: u32 = 0o170_000;
const CHARACTER_DEVICE: u32 = 0o020_000;
pub(super) const DIRECTORY: u32 = 0o040_755;
pub(super) const STICKY_DIRECTORY: u32 = 0o041_777;
pub(super) const EXECUTABLE: u32 = 0o100_755;
pub(super) const FILE: u32 = 0o100_644;
pub(super) const LINK: u32 = 0o120_777;
pub(super) const PIPE: u32 = 0o010_600;
