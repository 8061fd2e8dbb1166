//! Saving and restoring the function.

use pci_config::{MsixError, MsixState};
use virtqueue::state::{RestoreError, Undrained};
use virtqueue::{ActiveConfig, ConfigError, QueueState, Ring};

use crate::transport::{Programmed, VirtioPci};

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
    /// Causes of interrupts that were not delivered, and kicks that were not processed.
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
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    /// Returns the device's state for a snapshot.
    ///
    /// # Errors
    ///
    /// Returns a queue with chains that the device has not returned.
    pub fn state(&self) -> Result<VirtioPciState, Unsaved> {
        let saved = |(index, queue): (u16, &Programmed)| {
            let running = self.queues.get(index).map(virtqueue::DeviceQueue::state);
            let running = running.transpose();
            Ok(SavedQueue {
                size: queue.size,
                enabled: queue.enabled,
                vector: queue.vector,
                addresses: queue.addresses,
                running: running.map_err(|source| Unsaved {
                    queue: index,
                    source,
                })?,
            })
        };
        let queues: Result<Vec<_>, _> = (0..).zip(&self.programmed).map(saved).collect();
        Ok(VirtioPciState {
            selected: (
                self.queue_select,
                self.device_feature_select,
                self.driver_feature_select,
            ),
            features: self.driver_features,
            status: self.status,
            isr: self.isr,
            config_vector: self.config_vector,
            configuration: (self.generation, self.configuration.clone()),
            pending: (self.due, self.kicked),
            msix: self.msix.as_ref().map(pci_config::MsixTable::state),
            queues: queues?,
        })
    }

    /// Restores a saved state, replacing the current one. The device must be restored separately.
    ///
    /// # Errors
    ///
    /// Returns the first rule that is violated. The function must then be reset before it is used.
    pub fn restore(&mut self, state: &VirtioPciState) -> Result<(), InvalidState> {
        let (given, own) = (state.queues.len(), self.programmed.len());
        if given != own {
            return Err(InvalidState::Queues { given, own });
        }
        let (due, kicked) = state.pending;
        if due >> self.identity.queues > 1 || kicked >> self.identity.queues != 0 {
            return Err(InvalidState::Pending);
        }
        let vectors = state.queues.iter().map(|queue| queue.vector);
        let mut vectors = vectors.chain([state.config_vector]);
        if let Some(vector) = vectors.find(|&vector| self.vector(vector) != vector) {
            return Err(InvalidState::Vector { vector });
        }
        match (&mut self.msix, &state.msix) {
            (Some(table), Some(saved)) => table.restore(saved.clone())?,
            (None, None) => {}
            _ => return Err(InvalidState::Messages),
        }
        self.driver_features = state.features;
        self.queues.reset();
        for (index, saved) in (0..).zip(&state.queues) {
            self.programmed[usize::from(index)] = Programmed {
                size: saved.size,
                enabled: saved.enabled,
                vector: saved.vector,
                addresses: saved.addresses,
            };
            if let Some(running) = &saved.running {
                let make_ring = &self.make_ring;
                let queue = running.restore(|config| make_ring(config));
                let queue = queue.map_err(|source| InvalidState::Queue {
                    queue: index,
                    source,
                })?;
                self.queues.resume(index, queue);
            } else if saved.enabled {
                self.configure(index.into());
            }
        }
        let (queue, device, driver) = state.selected;
        self.queue_select = queue;
        (self.device_feature_select, self.driver_feature_select) = (device, driver);
        self.status = state.status;
        self.isr = state.isr;
        self.config_vector = state.config_vector;
        (self.generation, self.configuration) = state.configuration.clone();
        (self.due, self.kicked) = (due, kicked);
        Ok(())
    }
}
