//! A read-only folder of the host that the guest caches.

use virtio_fs::{InvalidTag, ReadOnlyFolder, VirtioFs};

use super::{Backed, Backend};

/// A folder that Linux mounts by its tag: `mount -t virtiofs -o ro TAG /mnt`. It takes far fewer
/// requests than a [`VirtioShare`](super::VirtioShare), but a machine with it cannot be saved.
pub type VirtioFiles = Backed<VirtioFs, ReadOnlyFolder>;

impl VirtioFiles {
    /// Shares `folder` by the name `tag`.
    ///
    /// # Errors
    ///
    /// For a tag that the device cannot have.
    pub fn new(tag: &str, folder: ReadOnlyFolder) -> Result<Self, InvalidTag> {
        Ok(Self::over("cached folder", VirtioFs::new(tag)?, folder))
    }
}

impl Backend<VirtioFs> for ReadOnlyFolder {}
