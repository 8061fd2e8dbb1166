//! Host directories shared through virtio-fs, which the guest caches.

use std::io;

use virtio_fs::{Directory, InvalidTag, ReadOnlyFolder, VirtioFs};
use virtio_pci::VirtioDevice;

use super::{Backed, Backend};
use crate::section::{Section, StateError};

/// A directory that Linux mounts by its tag: `mount -t virtiofs TAG /mnt`. It takes far fewer
/// requests than a [`VirtioShare`](super::VirtioShare), but cannot be saved while it is mounted.
pub type VirtioDirectory = Backed<VirtioFs, Directory>;

impl VirtioDirectory {
    /// The device's name in statistics, failures and snapshots.
    pub const NAME: &str = "shared directory";

    /// Shares `directory` by the name `tag`.
    ///
    /// # Errors
    ///
    /// If the tag is invalid.
    pub fn new(tag: &str, directory: Directory) -> Result<Self, InvalidTag> {
        let device = VirtioFs::new(tag)?.with_batched_forgets();
        Ok(Self::over(Self::NAME, device, directory))
    }
}

impl Backend<VirtioFs> for Directory {
    fn take_error(&mut self, _: &mut VirtioFs) -> Option<io::Error> {
        self.take_write_back_error()
    }

    fn save(&mut self, device: &VirtioFs) -> Result<Section, StateError> {
        save(device, self.is_mounted())
    }

    fn restore(&mut self, device: &mut VirtioFs, saved: &Section) -> Result<(), StateError> {
        restore(device, saved)
    }
}

/// Like [`VirtioDirectory`], for a read-only directory that rarely changes.
pub type VirtioFiles = Backed<VirtioFs, ReadOnlyFolder>;

impl VirtioFiles {
    /// Shares `folder` by the name `tag`.
    ///
    /// # Errors
    ///
    /// If the tag is invalid.
    pub fn new(tag: &str, folder: ReadOnlyFolder) -> Result<Self, InvalidTag> {
        Ok(Self::over("cached folder", VirtioFs::new(tag)?, folder))
    }
}

impl Backend<VirtioFs> for ReadOnlyFolder {
    fn save(&mut self, device: &VirtioFs) -> Result<Section, StateError> {
        save(device, self.is_mounted())
    }

    fn restore(&mut self, device: &mut VirtioFs, saved: &Section) -> Result<(), StateError> {
        restore(device, saved)
    }
}

fn save(device: &VirtioFs, is_mounted: bool) -> Result<Section, StateError> {
    match is_mounted {
        true => Err(StateError::Unsupported),
        false => Ok(Section::new(1, &device.accepted_features())),
    }
}

fn restore(device: &mut VirtioFs, saved: &Section) -> Result<(), StateError> {
    let features: u64 = saved.get(1)?;
    device.reset();
    match features == 0 || device.negotiate(features) {
        true => Ok(()),
        false => Err(StateError::invalid(
            "virtio-fs does not offer these features",
        )),
    }
}
