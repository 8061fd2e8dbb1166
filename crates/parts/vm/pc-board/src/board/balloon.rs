//! Access to the memory balloon.

use std::sync::Arc;

use pc_chipset::memory::Ram;
use pc_chipset::{PlugError, VirtioSlot};
use virtio_balloon::{BalloonFeatures, VirtioBalloon};

use super::Board;
use crate::devices::MemoryBalloon;

impl Board {
    /// Adds a virtio balloon with the `offered` features. The guest returns memory on
    /// [request](Self::with_balloon) and through free page reporting. Returned pages are zeroed and
    /// released to the host.
    ///
    /// # Errors
    ///
    /// As [`plug`](Self::plug).
    pub fn add_balloon(&mut self, ram: &Ram, offered: BalloonFeatures) -> Result<(), PlugError> {
        self.plug(|socket| {
            // The driver passes guest-physical page numbers, which no IOMMU translates.
            let memory = Arc::new(socket.untranslated_memory(ram));
            VirtioSlot::with_memory(MemoryBalloon::new(offered, Arc::clone(&memory)), memory)
        })
    }

    /// The balloon, if there is one.
    #[must_use]
    pub fn balloon(&self) -> Option<&VirtioBalloon> {
        let slot: &VirtioSlot<MemoryBalloon> = self.device()?;
        Some(slot.device().device())
    }

    /// Calls `action` with the balloon, for example to [set its target](VirtioBalloon::set_target).
    /// Returns `None` if there is no balloon.
    pub fn with_balloon<A>(&mut self, action: impl FnOnce(&mut VirtioBalloon) -> A) -> Option<A> {
        self.with_device(|slot: &mut VirtioSlot<MemoryBalloon>| {
            action(slot.device_mut().device_mut())
        })
    }
}
