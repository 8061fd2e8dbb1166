//! Preserves a disk's original content, so that the guest can restart from the beginning.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};
use machine::devices::disk_image::{BLOCK, DiskImage};

use super::{SECTORS_PER_BLOCK, bytes_within_disk};

/// An undo log: the original content of each modified block, in a temporary file.
#[derive(Debug)]
pub(super) struct UndoLog {
    file: File,
    /// Maps each saved block's number to its position in the file, counted in blocks.
    offsets: BTreeMap<u64, u64>,
}

impl UndoLog {
    /// Creates an empty undo log in `directory`.
    pub(super) fn new(directory: &Path) -> Result<Self> {
        let file = tempfile::tempfile_in(directory);
        let context = || format!("cannot create a file in {}", directory.display());
        Ok(Self {
            file: file.with_context(context)?,
            offsets: BTreeMap::new(),
        })
    }

    /// Saves the content of blocks that are about to be written.
    pub(super) fn save_blocks(&mut self, image: &DiskImage, blocks: Range<u64>) -> io::Result<()> {
        let end = image.sectors().div_ceil(SECTORS_PER_BLOCK);
        for block in blocks.start..blocks.end.min(end) {
            let next = self.offsets.len() as u64;
            // Only the first write to a block overwrites original content.
            if !self.offsets.contains_key(&block) {
                let mut bytes = [0; BLOCK];
                let length = bytes_within_disk(image, block, BLOCK);
                image.read(block * SECTORS_PER_BLOCK, &mut bytes[..length])?;
                self.file.write_all_at(&bytes, next * BLOCK as u64)?;
                self.offsets.insert(block, next);
            }
        }
        Ok(())
    }

    /// Restores the disk's original content.
    pub(super) fn roll_back(&mut self, image: &mut DiskImage) -> io::Result<()> {
        for (&block, slot) in &self.offsets {
            let mut bytes = [0; BLOCK];
            self.file.read_exact_at(&mut bytes, slot * BLOCK as u64)?;
            let length = bytes_within_disk(image, block, BLOCK);
            image.write(block * SECTORS_PER_BLOCK, &bytes[..length])?;
        }
        self.offsets.clear();
        Ok(())
    }

    /// Returns the numbers of the blocks that have been written.
    pub(super) fn modified_blocks(&self) -> impl Iterator<Item = u64> {
        self.offsets.keys().copied()
    }
}
