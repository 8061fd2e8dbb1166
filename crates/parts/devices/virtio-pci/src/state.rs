//! Saving and restoring the function.

use pci_config::{MsixError, MsixState};
use virtqueue::state::{RestoreError, Undrained};
use virtqueue::transport::{self, QueueSettings, TransportState};
use virtqueue::{ActiveConfig, ConfigError, QueueState, Ring};

use crate::transport::VirtioPci;

/// The bit among the saved kicks that no queue uses, and that stands for blocked DMA. A field of
/// its own would change the stored format.
const DMA_BLOCKED: u64 = 1 << 63;

/// Saved registers and queues; untrusted until [`VirtioPci::restore`] accepts them. Counters are
/// not saved, and configuration space has its own state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct VirtioPciState {
    /// The driver's selectors: queue, device features, driver features.
    pub selected: (u16, u32, u32),
    /// The features accepted by the driver.
    pub features: u64,
    /// Device status.
    pub status: u8,
    /// The ISR register.
    pub isr: u8,
    /// The interrupt vector for configuration changes.
    pub config_vector: u16,
    /// The configuration generation, and the device configuration to which it applies.
    pub configuration: (u8, Vec<u8>),
    /// Causes of interrupts that were not delivered, and kicks that were not processed. Bit 63 of
    /// the kicks is set while DMA waits for Bus Master Enable.
    pub pending: (u64, u64),
    /// The MSI-X table.
    pub msix: Option<MsixState>,
    /// The saved state of each virtqueue.
    pub queues: Vec<SavedQueue>,
}

/// The saved state of one virtqueue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct SavedQueue {
    /// Number of entries.
    pub size: u16,
    /// Whether the driver enabled the queue.
    pub enabled: bool,
    /// The queue's MSI-X vector.
    pub vector: u16,
    /// The addresses of the queue's descriptor, driver and device areas.
    pub addresses: [u64; 3],
    /// The queue's state, if it was running.
    pub running: Option<QueueState>,
}

/// A queue that cannot be saved at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("queue {queue} cannot be saved: the device has not completed all of its requests")]
pub struct Unsaved {
    /// The queue's index.
    pub queue: u16,
    /// Why the queue cannot be saved.
    #[source]
    pub source: Undrained,
}

/// Why a saved state was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidState {
    /// The state is from another device.
    #[error("the saved device has {given} queues, this one has {own}")]
    Queues {
        /// Number of queues in the state.
        given: usize,
        /// Number of queues of the device.
        own: usize,
    },
    /// The saved state and the device disagree about whether there is an MSI-X table.
    #[error("only one of the state and the device has an MSI-X table")]
    Messages,
    /// The MSI-X table is invalid.
    #[error("the saved MSI-X table is invalid")]
    Msix(#[from] MsixError),
    /// A pending interrupt or kick refers to a queue that does not exist.
    #[error("pending work for queues that do not exist")]
    Pending,
    /// An interrupt vector does not exist, so the driver cannot have set it.
    #[error("interrupt vector {vector} does not exist")]
    Vector {
        /// The nonexistent MSI-X vector.
        vector: u16,
    },
    /// A queue cannot be restored.
    #[error("queue {queue} cannot be restored")]
    Queue {
        /// The queue's index.
        queue: u16,
        /// Why the queue cannot be restored.
        source: RestoreError,
    },
    /// The driver has negotiated queue reset, which this function does not offer.
    #[error("the saved driver uses queue reset: create the function with `with_queue_reset`")]
    QueueReset,
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    /// Returns the device's state for a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a queue with chains that the device has not returned, or whose reset was pending at
    /// the last register access or [`poll_resets`](transport::Transport::poll_resets).
    pub fn state(&self) -> Result<VirtioPciState, Unsaved> {
        let shared = (self.transport.state())
            .map_err(|transport::Unsaved { queue, source }| Unsaved { queue, source })?;
        let queues = shared.queues.iter().zip(&self.queue_vectors);
        let queues = queues.map(|(queue, &vector)| SavedQueue {
            size: queue.settings.size,
            enabled: queue.is_enabled,
            vector,
            addresses: queue.settings.addresses,
            running: queue.running,
        });
        let blocked = DMA_BLOCKED * u64::from(self.transport.is_dma_blocked());
        Ok(VirtioPciState {
            selected: shared.selected,
            features: shared.features,
            status: shared.status,
            isr: self.isr,
            config_vector: self.config_vector,
            configuration: shared.configuration,
            pending: (shared.notifications, shared.kicked | blocked),
            msix: self.msix.as_ref().map(pci_config::MsixTable::state),
            queues: queues.collect(),
        })
    }

    /// Restores a saved state, replacing the current one. The device must be restored separately.
    ///
    /// # Errors
    ///
    /// Returns the first rule that is violated. The function must then be reset before it is used.
    pub fn restore(&mut self, state: &VirtioPciState) -> Result<(), InvalidState> {
        self.transport.restore(&state.shared()).map_err(convert)?;
        let queue_vectors: Vec<_> = state.queues.iter().map(|queue| queue.vector).collect();
        let mut vectors = queue_vectors.iter().copied().chain([state.config_vector]);
        if let Some(vector) = vectors.find(|&vector| self.vector(vector) != vector) {
            return Err(InvalidState::Vector { vector });
        }
        match (&mut self.msix, &state.msix) {
            (Some(table), Some(saved)) => table.restore(saved.clone())?,
            (None, None) => {}
            _ => return Err(InvalidState::Messages),
        }
        (self.queue_vectors, self.config_vector) = (queue_vectors, state.config_vector);
        self.isr = state.isr;
        (self.transport).set_dma_blocked(state.pending.1 & DMA_BLOCKED != 0);
        Ok(())
    }
}

impl VirtioPciState {
    /// Returns the part that does not depend on PCI.
    fn shared(&self) -> TransportState {
        let queues = self.queues.iter().map(|queue| transport::SavedQueue {
            settings: QueueSettings {
                size: queue.size,
                addresses: queue.addresses,
            },
            is_enabled: queue.enabled,
            running: queue.running,
        });
        TransportState {
            selected: self.selected,
            features: self.features,
            status: self.status,
            configuration: self.configuration.clone(),
            notifications: self.pending.0,
            kicked: self.pending.1 & !DMA_BLOCKED,
            queues: queues.collect(),
        }
    }
}

fn convert(error: transport::InvalidState) -> InvalidState {
    match error {
        transport::InvalidState::Queues { given, own } => InvalidState::Queues { given, own },
        transport::InvalidState::Pending => InvalidState::Pending,
        transport::InvalidState::QueueReset => InvalidState::QueueReset,
        transport::InvalidState::Queue { queue, source } => InvalidState::Queue { queue, source },
    }
}
