//! A read-only host directory shared through virtio-fs, which the guest caches.

use virtio_fs::{InvalidTag, ReadOnlyFolder, VirtioFs};

use super::{Backed, Backend};

/// A directory that Linux mounts by its tag: `mount -t virtiofs -o ro TAG /mnt`. It takes far fewer
/// requests than a [`VirtioShare`](super::VirtioShare), but a VM with it cannot be saved.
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

impl Backend<VirtioFs> for ReadOnlyFolder {}
