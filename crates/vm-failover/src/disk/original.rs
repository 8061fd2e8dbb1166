//! The original content of a disk, for hosts whose guest may have to start again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};
use machine::disk_image::{BLOCK, DiskImage};

use super::{SECTORS, bytes_within_disk};

/// The original content of every block written since, in an unnamed file.
#[derive(Debug)]
pub(super) struct OriginalContent {
    file: File,
    /// The position of each block in the file.
    offsets: BTreeMap<u64, u64>,
}

impl OriginalContent {
    /// Starts with no blocks written.
    pub(super) fn new(folder: &Path) -> Result<Self> {
        let file = tempfile::tempfile_in(folder);
        let named = || format!("cannot create a file in {}", folder.display());
        Ok(Self {
            file: file.with_context(named)?,
            offsets: BTreeMap::new(),
        })
    }

    /// Saves the content of blocks that are about to be written.
    pub(super) fn keep(&mut self, image: &DiskImage, blocks: Range<u64>) -> io::Result<()> {
        let end = image.sectors().div_ceil(SECTORS);
        for block in blocks.start..blocks.end.min(end) {
            let next = self.offsets.len() as u64;
            if !self.offsets.contains_key(&block) {
                let mut bytes = [0; BLOCK];
                let length = bytes_within_disk(image, block, BLOCK);
                image.read(block * SECTORS, &mut bytes[..length])?;
                self.file.write_all_at(&bytes, next * BLOCK as u64)?;
                self.offsets.insert(block, next);
            }
        }
        Ok(())
    }

    /// Restores the disk's original content.
    pub(super) fn put_back(&mut self, image: &mut DiskImage) -> io::Result<()> {
        for (&block, place) in &self.offsets {
            let mut bytes = [0; BLOCK];
            self.file.read_exact_at(&mut bytes, place * BLOCK as u64)?;
            let length = bytes_within_disk(image, block, BLOCK);
            image.write(block * SECTORS, &bytes[..length])?;
        }
        self.offsets.clear();
        Ok(())
    }

    /// The blocks that were written.
    pub(super) fn written(&self) -> impl Iterator<Item = u64> {
        self.offsets.keys().copied()
    }
}
