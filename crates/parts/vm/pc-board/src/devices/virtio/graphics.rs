//! The virtio-gpu device.

use std::fmt;

use pc_chipset::{Section, StateError};
use virtio_gpu::{GpuState, VirtioGpu, Watcher};

use super::{Backed, Backend};

/// A card that Linux calls `/dev/dri/card0`. [`Board::add_graphics`](crate::Board::add_graphics)
/// puts one on the board.
pub type GraphicsCard = Backed<VirtioGpu, Monitor>;

/// The graphics backend. It displays nothing; read the framebuffer through
/// [`Board::graphics`](crate::Board::graphics).
#[derive(Default)]
pub struct Monitor {
    watcher: Option<Watch>,
}

type Watch = Box<dyn FnMut(&VirtioGpu) + Send>;

impl GraphicsCard {
    pub(crate) fn new(device: VirtioGpu) -> Self {
        Self::over("graphics card", device, Monitor::default())
    }

    /// Mutable access to the device model.
    pub fn device_mut(&mut self) -> &mut VirtioGpu {
        &mut self.device
    }

    pub(crate) fn watch(&mut self, watcher: Watch) {
        self.behind.watcher = Some(watcher);
    }
}

impl Watcher for Monitor {
    fn before_requests(&mut self, card: &VirtioGpu) {
        if let Some(watcher) = &mut self.watcher {
            watcher(card);
        }
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}

impl Backend<VirtioGpu> for Monitor {
    const NEEDS_RETRIES: bool = false;

    fn save(&mut self, device: &VirtioGpu) -> Result<Section, StateError> {
        Ok(Section::new(1, &device.state()))
    }

    fn restore(&mut self, device: &mut VirtioGpu, saved: &Section) -> Result<(), StateError> {
        let state: GpuState = saved.get(1)?;
        device.restore(state).map_err(StateError::invalid)
    }
}
