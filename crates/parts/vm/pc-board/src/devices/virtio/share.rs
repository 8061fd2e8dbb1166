//! A host directory shared through 9P.

use pc_chipset::{Section, StateError};
use virtio_9p::{Folder, FolderState, P9Counters, P9Features, P9State, TagTooLong, Virtio9p};

use super::{Backed, Backend};

/// A shared directory, which Linux mounts by its tag: `mount -t 9p -o
/// trans=virtio,version=9p2000.L,cache=none TAG /mnt`.
pub type VirtioShare = Backed<Virtio9p, Folder>;

impl VirtioShare {
    /// Shares `folder` under the mount tag `tag`.
    ///
    /// # Errors
    ///
    /// If the tag is 64 KiB or longer.
    pub fn new(tag: &str, folder: Folder) -> Result<Self, TagTooLong> {
        let device = Virtio9p::new(tag, P9Features::ALL)?;
        Ok(Self::over("shared folder", device, folder))
    }

    /// Requests and their bytes.
    #[must_use]
    pub fn counters(&self) -> &P9Counters {
        self.device.counts()
    }
}

impl Backend<Virtio9p> for Folder {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &Virtio9p) -> Result<Section, StateError> {
        Ok(match self.lock_state() {
            None => Section::new(1, &(device.state(), self.state())),
            Some(locks) => Section::new(2, &(device.state(), self.state(), locks)),
        })
    }

    fn restore(&mut self, device: &mut Virtio9p, saved: &Section) -> Result<(), StateError> {
        let (state, fids, locks): (P9State, FolderState, _) = match saved.version() {
            1 => saved.get(1).map(|(state, fids)| (state, fids, None))?,
            _ => saved.get(2)?,
        };
        device.restore(state).map_err(StateError::invalid)?;
        self.restore(fids).map_err(StateError::invalid)?;
        self.restore_locks(locks).map_err(StateError::invalid)
    }
}
