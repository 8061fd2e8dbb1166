//! Saving and restoring the registers and queues.

use virtqueue::features::ACCESS_PLATFORM;
use virtqueue::transport::{self, DRIVER_OK, FEATURES_OK, SavedQueue, TransportState, Unsaved};
use virtqueue::{ActiveConfig, ConfigError, Layout, Ring, RingFeatures};

use crate::transport::{INTERRUPT_CONFIG, INTERRUPT_USED, VirtioMmio};

/// The saved registers and queues. They are untrusted until [`VirtioMmio::restore`] accepts them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct VirtioMmioState {
    /// The status, the features and the queues.
    pub transport: TransportState,
    /// The register `InterruptStatus`.
    pub interrupt_status: u32,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidState {
    /// The part that all transports share is invalid.
    #[error(transparent)]
    Transport(#[from] transport::InvalidState),
    /// `InterruptStatus` has a bit that stands for no event.
    #[error("interrupt_status {0:#x} has undefined bits")]
    InterruptStatus(u32),
    /// The driver and this transport disagree about `VIRTIO_F_ACCESS_PLATFORM`.
    #[error("only one of the saved device and this one is behind an IOMMU")]
    AccessPlatform,
    /// The queue with this index is running, but the registers do not describe it so.
    #[error("queue {0} is running, but does not match the status, the features or its settings")]
    Running(usize),
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioMmio<R, F> {
    /// Returns the state for a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a queue with chains that the device has not returned, or whose reset was pending at
    /// the last register access or [`poll_resets`](transport::Transport::poll_resets).
    pub fn state(&self) -> Result<VirtioMmioState, Unsaved> {
        Ok(VirtioMmioState {
            transport: self.transport.state()?,
            interrupt_status: self.interrupt_status,
        })
    }

    /// Replaces the current state with a saved one. The device must be restored separately.
    ///
    /// Every running queue then counts as kicked, and a pending interrupt is signalled again,
    /// because a snapshot does not include the VMM's eventfds.
    ///
    /// # Errors
    ///
    /// Returns the first rule that is violated, and changes nothing.
    pub fn restore(&mut self, state: &VirtioMmioState) -> Result<(), InvalidState> {
        let saved = &state.transport;
        if state.interrupt_status & !(INTERRUPT_USED | INTERRUPT_CONFIG) != 0 {
            return Err(InvalidState::InterruptStatus(state.interrupt_status));
        }
        let differences = saved.features ^ self.transport.own_features();
        if saved.status & FEATURES_OK != 0 && differences & ACCESS_PLATFORM != 0 {
            return Err(InvalidState::AccessPlatform);
        }
        let mut queues = saved.queues.iter();
        if let Some(index) = queues.position(|queue| !matches_registers(queue, saved)) {
            return Err(InvalidState::Running(index));
        }
        self.transport.restore(saved)?;
        self.interrupt_status = state.interrupt_status;
        self.has_new_event = true;
        Ok(())
    }
}

fn matches_registers(queue: &SavedQueue, saved: &TransportState) -> bool {
    queue.running.is_none_or(|running| {
        let config = running.config;
        queue.is_enabled
            && !saved.status & (DRIVER_OK | FEATURES_OK) == 0
            && config.size == queue.settings.size
            && [config.descriptors, config.driver, config.device] == queue.settings.addresses
            && config.layout == Layout::from_features(saved.features)
            && config.features == RingFeatures::from_features(saved.features)
    })
}
