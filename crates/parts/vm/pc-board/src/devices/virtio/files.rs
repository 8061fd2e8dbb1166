//! Host directories shared through virtio-fs.

use std::io;

use pc_chipset::{Section, StateError};
use virtio_fs::{Directory, DirectoryState, InvalidTag, ReadOnlyFolder, VirtioFs, VirtioFsState};
use virtio_pci::VirtioDevice;

use super::{Backed, Backend};

/// A directory that Linux mounts by its tag: `mount -t virtiofs TAG /mnt`. It cannot be saved while
/// the guest waits for a lock.
pub type VirtioDirectory = Backed<VirtioFs, Directory>;

impl VirtioDirectory {
    /// The device's name in statistics, failures and snapshots.
    pub const NAME: &str = "shared directory";

    /// Shares `directory` under the mount tag `tag`.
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
    const NEEDS_RETRIES: bool = false;

    fn take_error(&mut self, _: &mut VirtioFs) -> Option<io::Error> {
        self.take_write_back_error()
    }

    fn save(&mut self, device: &VirtioFs) -> Result<Section, StateError> {
        save(device, self.state())
    }

    fn restore(&mut self, device: &mut VirtioFs, saved: &Section) -> Result<(), StateError> {
        restore(device, saved, |state| self.restore(state))
    }
}

/// Like [`VirtioDirectory`], for a read-only directory that rarely changes.
pub type VirtioFiles = Backed<VirtioFs, ReadOnlyFolder>;

impl VirtioFiles {
    /// Shares `folder` under the mount tag `tag`.
    ///
    /// # Errors
    ///
    /// If the tag is invalid.
    pub fn new(tag: &str, folder: ReadOnlyFolder) -> Result<Self, InvalidTag> {
        let device = match folder.is_static() {
            true => VirtioFs::new(tag)?,
            false => VirtioFs::new(tag)?.with_batched_forgets(),
        };
        Ok(Self::over("cached folder", device, folder))
    }
}

impl Backend<VirtioFs> for ReadOnlyFolder {
    const NEEDS_RETRIES: bool = false;

    fn take_error(&mut self, _: &mut VirtioFs) -> Option<io::Error> {
        self.take_error()
    }

    fn save(&mut self, device: &VirtioFs) -> Result<Section, StateError> {
        save(device, self.state())
    }

    fn restore(&mut self, device: &mut VirtioFs, saved: &Section) -> Result<(), StateError> {
        restore(device, saved, |state| self.restore(state))
    }
}

fn save(device: &VirtioFs, state: io::Result<DirectoryState>) -> Result<Section, StateError> {
    Ok(Section::new(
        2,
        &(device.state(), state.map_err(StateError::busy)?),
    ))
}

fn restore(
    device: &mut VirtioFs,
    saved: &Section,
    restore_server: impl FnOnce(&DirectoryState) -> io::Result<()>,
) -> Result<(), StateError> {
    // A version 1 state contains only the negotiated features, and describes a device that is not
    // mounted.
    let is_accepted = if saved.version() == 1 {
        let features: u64 = saved.get(1)?;
        device.reset();
        features == 0 || device.negotiate(features)
    } else {
        let (own, server): (VirtioFsState, DirectoryState) = saved.get_long(2)?;
        restore_server(&server).map_err(StateError::invalid)?;
        device.restore(own)
    };
    is_accepted
        .then_some(())
        .ok_or_else(|| StateError::invalid("virtio-fs does not offer these features"))
}
