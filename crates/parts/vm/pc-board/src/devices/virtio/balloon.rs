//! The virtio balloon, through which the guest returns memory to the host.

use std::fmt;
use std::sync::Arc;

use pc_chipset::memory::PageReclaimer;
use pc_chipset::{BusMemory, Section, StateError};
use virtio_balloon::virtqueue::vm_memory::GuestAddress;
use virtio_balloon::{BalloonFeatures, BalloonState, MemoryOwner, VirtioBalloon};

use super::{Backed, Backend};

/// A balloon in the guest's memory. [`Board::add_balloon`](crate::Board::add_balloon) puts one on
/// the board.
pub type MemoryBalloon = Backed<VirtioBalloon, GuestPages>;

/// The balloon's backend, which releases guest pages to the host.
pub struct GuestPages {
    memory: Arc<BusMemory>,
    reclaimer: PageReclaimer,
}

impl MemoryBalloon {
    pub(crate) fn new(offered: BalloonFeatures, memory: Arc<BusMemory>) -> Self {
        let reclaimer = PageReclaimer::default();
        let pages = GuestPages { memory, reclaimer };
        Self::over("memory balloon", VirtioBalloon::new(offered), pages)
    }

    /// Mutable access to the device model.
    pub fn device_mut(&mut self) -> &mut VirtioBalloon {
        &mut self.device
    }
}

impl MemoryOwner for GuestPages {
    fn give_back(&mut self, start: GuestAddress, length: u64) {
        self.memory.give_back(&mut self.reclaimer, start.0, length);
    }
}

impl Backend<VirtioBalloon> for GuestPages {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioBalloon) -> Result<Section, StateError> {
        Ok(Section::new(1, &device.state()))
    }

    fn restore(&mut self, device: &mut VirtioBalloon, saved: &Section) -> Result<(), StateError> {
        let state: BalloonState = saved.get(1)?;
        device.restore(state).map_err(StateError::invalid)
    }
}

impl fmt::Debug for GuestPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuestPages").finish_non_exhaustive()
    }
}
