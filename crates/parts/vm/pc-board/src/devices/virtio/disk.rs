//! A virtio disk over a disk image.

use std::io;

use disk_image::{Access, DiskImage, MovableImage};
use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use virtio_blk::{BlkConfig, BlkCounters, BlkFeatures, BlkState, InvalidState, VirtioBlk};

use super::{Backed, Backend};
use crate::devices::image;

/// A disk that Linux calls `/dev/vda`, or the next letter.
pub type VirtioDisk = Backed<VirtioBlk, MovableImage>;

#[derive(Serialize, Deserialize)]
struct Saved {
    device: BlkState,
    /// The copy-on-write overlay.
    written: image::Written,
}

impl VirtioDisk {
    /// A disk backed by `image`, read-only if the image is.
    #[must_use]
    pub fn new(image: DiskImage) -> Self {
        Self::movable(image.into())
    }

    /// Like `new`, for a VM that may migrate. An image written in place is not part of
    /// the saved state: the destination must open the same image after the source has closed it.
    #[must_use]
    pub fn movable(image: MovableImage) -> Self {
        Self::with_serial(image, "")
    }

    /// Like `movable`, with a serial number for `/dev/disk/by-id`. Only its first
    /// 20 bytes are used.
    #[must_use]
    pub fn with_serial(image: MovableImage, serial: &str) -> Self {
        let mut config = BlkConfig::new(image.sectors());
        config.read_only = image.access() == Access::Read;
        serial.clone_into(&mut config.serial);
        Self::over("virtio disk", VirtioBlk::new(config), image)
    }

    /// Requests by kind, and their bytes.
    #[must_use]
    pub fn counters(&self) -> &BlkCounters {
        self.device.counts()
    }

    /// Takes the last host I/O error.
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.device.take_error()
    }
}

impl Backend<VirtioBlk> for MovableImage {
    const NEEDS_RETRIES: bool = false;

    fn take_error(&mut self, device: &mut VirtioBlk) -> Option<io::Error> {
        device.take_error()
    }

    fn finish(&mut self) -> io::Result<()> {
        image::finish(self)
    }

    fn contents(&mut self) -> Option<u64> {
        image::base_image_hash(self)
    }

    fn save(&mut self, device: &VirtioBlk) -> Result<Section, StateError> {
        let (device, written) = (device.state(), image::save(self)?);
        Ok(Section::new(1, &Saved { device, written }))
    }

    fn restore(&mut self, device: &mut VirtioBlk, saved: &Section) -> Result<(), StateError> {
        let state: Saved = saved.get(1)?;
        let restored = device.restore(&state.device);
        restored.map_err(|error| explain_restore_error(&state, self.access(), &error))?;
        image::restore(self, &state.written)
    }
}

/// Explains a restore failure, in particular a mismatch between read-only and writable images.
fn explain_restore_error(state: &Saved, access: Access, error: &InvalidState) -> StateError {
    let was_read_only = state.device.features.contains(BlkFeatures::RO);
    match (error, access) {
        (InvalidState::Features { .. }, Access::Read) if !was_read_only => StateError::invalid(
            "the guest writes to this disk, and its image is read-only: open it as a snapshot",
        ),
        (InvalidState::Features { .. }, Access::Write | Access::Snapshot) if was_read_only => {
            StateError::invalid("the guest only reads it, and this image can be written")
        }
        _ => StateError::invalid(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pc_chipset::VirtioFunction;

    #[test]
    fn snapshot_omits_contents_of_disk_written_in_place() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        std::fs::write(&path, [7; 4096]).unwrap();
        let here = MovableImage::new(DiskImage::open(&path, Access::Write).unwrap());
        let saved = VirtioDisk::movable(here).save().unwrap();
        let mut twin = VirtioDisk::movable(MovableImage::detached(8));
        twin.restore(&saved).unwrap();
    }

    #[test]
    fn overlay_writes_survive_restore() {
        let image = || MovableImage::new(DiskImage::from(vec![7; 8192]));
        let (here, there) = (image(), image());
        here.with(|image| image.write(3, &[1; 512])).unwrap();
        let saved = VirtioDisk::movable(here).save().unwrap();
        VirtioDisk::movable(there.clone()).restore(&saved).unwrap();
        let mut sectors = [0; 1024];
        there.with(|image| image.read(3, &mut sectors)).unwrap();
        assert_eq!((sectors[0], sectors[512]), (1, 7));
    }
}
