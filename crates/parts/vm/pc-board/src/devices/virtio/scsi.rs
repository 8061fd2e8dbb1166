//! Disks on a SCSI host.

use std::io;

use disk_image::{Access, MovableImage};
use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use virtio_scsi::{ScsiDisk, ScsiState, VirtioScsi};

use super::{Backed, Backend};
use crate::devices::image;

/// Disks that Linux calls `/dev/sda` and so on.
pub type VirtioScsiDisks = Backed<VirtioScsi, Vec<MovableImage>>;

#[derive(Serialize, Deserialize)]
struct Saved {
    device: ScsiState,
    /// Each disk's copy-on-write overlay.
    written: Vec<image::Written>,
}

impl VirtioScsiDisks {
    /// Creates a SCSI host with up to [`VirtioScsi::DISKS_MAX`] disks, each with a serial number
    /// that may be empty. An image that is only read is a read-only disk.
    #[must_use]
    pub fn new(disks: Vec<(MovableImage, String)>) -> Self {
        let described = disks.into_iter().map(|(image, serial)| {
            let disk = ScsiDisk::new(image.sectors()).with_serial(&serial);
            (image, disk)
        });
        Self::described(described.collect())
    }

    /// Like `new`, with a full description of each disk.
    #[must_use]
    pub fn described(disks: Vec<(MovableImage, ScsiDisk)>) -> Self {
        let described = disks.iter().map(|(image, disk)| match image.access() {
            Access::Read => disk.clone().read_only(),
            _ => disk.clone(),
        });
        let device = VirtioScsi::new(described.collect());
        let images = disks.into_iter().map(|(image, _)| image).collect();
        Self::over("virtio SCSI host", device, images)
    }
}

impl Backend<VirtioScsi> for Vec<MovableImage> {
    const NEEDS_RETRIES: bool = false;

    fn take_error(&mut self, device: &mut VirtioScsi) -> Option<io::Error> {
        device.take_error()
    }

    fn finish(&mut self) -> io::Result<()> {
        self.iter().try_for_each(image::finish)
    }

    fn contents(&mut self) -> Option<u64> {
        let hashes = self.iter().filter_map(image::base_image_hash);
        hashes.reduce(|all, hash| all.rotate_left(1) ^ hash)
    }

    fn save(&mut self, device: &VirtioScsi) -> Result<Section, StateError> {
        let written: Result<_, _> = self.iter().map(image::save).collect();
        let state = Saved {
            device: device.state(),
            written: written?,
        };
        Ok(Section::new(1, &state))
    }

    fn restore(&mut self, device: &mut VirtioScsi, saved: &Section) -> Result<(), StateError> {
        let state: Saved = saved.get(1)?;
        device.restore(&state.device).map_err(StateError::invalid)?;
        if state.written.len() != self.len() {
            return Err(StateError::invalid("the number of disks differs"));
        }
        let mut disks = self.iter().zip(&state.written);
        disks.try_for_each(|(image, written)| image::restore(image, written))
    }
}
