//! Sector access and snapshots for an ATA disk's image.

use std::collections::BTreeSet;
use std::io;
use std::iter;

use disk_image::{Access, Disk, DiskImage, MovableImage};
use pc_chipset::StateError;
use pc_devices::{SECTOR, Sectors};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::devices::image;

#[derive(Debug)]
pub(super) struct Medium {
    pub(super) image: MovableImage,
    /// The sectors in the copy-on-write overlay of a file, which snapshots store. `None` for other
    /// images; an in-memory disk is saved in full.
    written: Option<BTreeSet<u64>>,
    /// The last host I/O error.
    pub(super) error: Option<io::Error>,
}

/// Saved disk data: an entire in-memory disk, or the overlay sectors of a file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Writes {
    Memory(#[serde(with = "serde_bytes")] Vec<u8>),
    File(Vec<(u64, ByteBuf)>),
}

impl Medium {
    pub(super) fn new(image: MovableImage) -> Self {
        let is_over_file = image.access() == Access::Snapshot && !is_in_memory(&image);
        Self {
            image,
            written: is_over_file.then(BTreeSet::new),
            error: None,
        }
    }

    /// A hash of the base image, excluding overwritten sectors.
    pub(super) fn base_image_hash(&self) -> Option<u64> {
        if is_in_memory(&self.image) {
            return None;
        }
        let written = self.written.as_ref();
        let is_written = |sector| written.is_some_and(|written| written.contains(&sector));
        image::hash_unwritten_sectors(&self.image, is_written)
    }

    pub(super) fn save_writes(&self) -> Result<Writes, StateError> {
        if !image::is_saved(&self.image)? {
            return Ok(Writes::File(Vec::new()));
        }
        let writes = self.image.with(|image| {
            if image.is_in_memory() {
                let mut bytes = vec![0; sectors_to_bytes(image.sectors())];
                image.read(0, &mut bytes)?;
                return Ok(Writes::Memory(bytes));
            }
            let written = self.written.iter().flatten().map(|&sector| {
                let mut data = vec![0; SECTOR];
                image.read(sector, &mut data)?;
                Ok((sector, ByteBuf::from(data)))
            });
            written.collect::<io::Result<_>>().map(Writes::File)
        });
        writes.map_err(StateError::busy)
    }

    /// Restores the guest's writes from a snapshot.
    pub(super) fn restore_writes(&mut self, writes: Writes) -> Result<(), StateError> {
        let image = &self.image;
        match (writes, is_in_memory(&self.image)) {
            (Writes::Memory(mut saved), true) => {
                let own = sectors_to_bytes(image.sectors());
                // Earlier releases also saved a trailing partial sector.
                if saved.len().abs_diff(own) < SECTOR {
                    saved.resize(own, 0);
                }
                image.open(saved.into()).map_err(StateError::invalid)
            }
            (Writes::File(saved), false) => {
                if !image::should_restore_writes(image, saved.is_empty())? {
                    return Ok(());
                }
                if let Some(written) = &mut self.written {
                    *written = saved.iter().map(|&(sector, _)| sector).collect();
                }
                image
                    .with(|image| replace_overlay(image, &saved))
                    .map_err(StateError::invalid)
            }
            _ => Err(StateError::invalid("it belongs to a different disk")),
        }
    }
}

impl Sectors for Medium {
    fn count(&self) -> u64 {
        self.image.sectors()
    }

    fn read(&mut self, lba: u64, data: &mut [u8; SECTOR]) -> bool {
        let read = self.image.read(lba, data);
        self.record_result(read)
    }

    fn write(&mut self, lba: u64, data: &[u8; SECTOR]) -> bool {
        let written = self.image.write(lba, data);
        if let (Some(sectors), Ok(())) = (&mut self.written, &written) {
            sectors.insert(lba);
        }
        self.record_result(written)
    }

    fn flush(&mut self) -> bool {
        let flushed = self.image.flush();
        self.record_result(flushed)
    }
}

impl Medium {
    fn record_result(&mut self, result: io::Result<()>) -> bool {
        result.map_err(|error| self.error = Some(error)).is_ok()
    }
}

fn is_in_memory(image: &MovableImage) -> bool {
    let asked = image.with(|image| Ok(image.is_in_memory()));
    asked.unwrap_or(false)
}

/// Replaces the image's overlay with `sectors`.
fn replace_overlay(image: &mut DiskImage, sectors: &[(u64, ByteBuf)]) -> io::Result<()> {
    image.restore(iter::empty()).map_err(io::Error::other)?;
    for (sector, data) in sectors {
        if data.len() != SECTOR {
            return Err(io::Error::other(format!(
                "sector {sector} has {} bytes",
                data.len()
            )));
        }
        image.write(*sector, data)?;
    }
    Ok(())
}

/// The size in bytes of an in-memory disk with this many sectors.
fn sectors_to_bytes(sectors: u64) -> usize {
    usize::try_from(sectors).map_or(usize::MAX, |sectors| sectors * SECTOR)
}
