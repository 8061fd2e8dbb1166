//! Snapshot support for disk images, shared by all disk controllers.

use std::collections::HashSet;
use std::io;

use disk_image::{Access, BLOCK, Block, DiskImage, MovableImage, SECTOR};
use pc_chipset::StateError;
use serde_bytes::ByteBuf;

use super::fingerprint;

/// A hash of the base image, excluding sectors for which `is_written` holds. `None` for an image
/// that is written in place.
pub(super) fn hash_unwritten_sectors(
    image: &MovableImage,
    is_written: impl Fn(u64) -> bool,
) -> Option<u64> {
    if image.access() == Access::Write {
        return None;
    }
    let hashed = image.with(|image| {
        let read = |sector, into: &mut [u8]| image.read(sector, into);
        Ok(fingerprint::hash(image.sectors(), is_written, read))
    });
    hashed.ok().flatten()
}

/// Whether a snapshot includes the guest's writes to this image.
pub(super) fn is_saved(image: &MovableImage) -> Result<bool, StateError> {
    let in_place = image.access() == Access::Write;
    if in_place && !image.is_migratable() {
        return Err(StateError::busy(
            "its image is written in place; only a disk whose changes stay in memory can be saved",
        ));
    }
    Ok(!in_place)
}

/// Whether a snapshot's writes must be applied. An image written in place already contains them.
pub(super) fn should_restore_writes(
    image: &MovableImage,
    overlay_is_empty: bool,
) -> Result<bool, StateError> {
    match (image.access(), overlay_is_empty) {
        (Access::Write, true) => Ok(false),
        (Access::Write, false) => Err(StateError::invalid(
            "the guest's writes were kept in memory, and this image is written in place: open it as a snapshot",
        )),
        _ => Ok(true),
    }
}

/// Flushes the image, unless it is closed because another VM owns it.
pub(super) fn finish(image: &MovableImage) -> io::Result<()> {
    if image.is_open() {
        image.flush()
    } else {
        Ok(())
    }
}

/// The blocks of a copy-on-write overlay, keyed by first sector.
pub(super) type Written = Vec<(u64, ByteBuf)>;

/// Returns the overlay blocks to store in a snapshot.
pub(super) fn save(image: &MovableImage) -> Result<Written, StateError> {
    if !is_saved(image)? {
        return Ok(Vec::new());
    }
    let blocks = |image: &mut DiskImage| {
        let written = image.overlay_blocks();
        Ok(written
            .map(|(sector, block)| (sector, ByteBuf::from(block.to_vec())))
            .collect())
    };
    image.with(blocks).map_err(StateError::busy)
}

/// Restores the guest's writes from a snapshot.
pub(super) fn restore(image: &MovableImage, written: &Written) -> Result<(), StateError> {
    let blocks: Result<Vec<(u64, Block)>, _> = written
        .iter()
        .map(|(sector, block)| Ok((*sector, <[u8; BLOCK]>::try_from(&block[..])?)))
        .collect();
    let blocks =
        blocks.map_err(|_: std::array::TryFromSliceError| StateError::invalid("blocks"))?;
    if !should_restore_writes(image, blocks.is_empty())? {
        return Ok(());
    }
    let blocks = blocks.iter().map(|(sector, block)| (*sector, block));
    let restored = image.with(|image| image.restore(blocks).map_err(io::Error::other));
    restored.map_err(StateError::invalid)
}

/// A hash of the base image, excluding overwritten sectors.
pub(super) fn base_image_hash(image: &MovableImage) -> Option<u64> {
    let blocks =
        |image: &mut DiskImage| Ok(image.overlay_blocks().map(|(sector, _)| sector).collect());
    let written: HashSet<u64> = image.with(blocks).ok()?;
    let block = |sector| sector - sector % (BLOCK / SECTOR) as u64;
    hash_unwritten_sectors(image, |sector| written.contains(&block(sector)))
}
