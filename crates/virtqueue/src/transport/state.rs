//! Saving and restoring a transport.

use super::{FEATURES_OK, Queue, QueueBits, QueueSettings, Transport};
use crate::features::RING_RESET;
use crate::queue_set::QueueSet;
use crate::state::{RestoreError, Undrained};
use crate::{ActiveConfig, ConfigError, DeviceQueue, QueueState, Ring};

/// The number of bits for queues in a saved bitmask. The stored formats use the remaining bit.
const SAVED_BITS: u16 = 63;

/// The saved state of a [`Transport`]. It is untrusted until [`Transport::restore`] accepts it.
///
/// In its bitmasks, the queues from 62 on share bit 62. A restore may therefore add a kick or an
/// interrupt for these queues, which virtio permits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TransportState {
    /// The driver's selectors for the queue, the device's features and the driver's features.
    pub selected: (u16, u32, u32),
    /// The features that the driver has written.
    pub features: u64,
    /// The device status.
    pub status: u8,
    /// The configuration generation, and the device configuration to which it applies.
    pub configuration: (u8, Vec<u8>),
    /// A bitmask of the queues with an undelivered notification. The next higher bit stands for
    /// the configuration.
    pub notifications: u64,
    /// A bitmask of the queues with an unprocessed kick.
    pub kicked: u64,
    /// The state of each queue.
    pub queues: Vec<SavedQueue>,
}

/// The saved state of one of a transport's queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedQueue {
    /// The driver's settings.
    pub settings: QueueSettings,
    /// Whether the driver has enabled the queue.
    pub is_enabled: bool,
    /// The queue's state, if it was running.
    pub running: Option<QueueState>,
}

/// A queue that cannot be saved at the moment, because the device still uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("queue {queue} cannot be saved: wait until the device has returned its requests")]
pub struct Unsaved {
    /// The queue's index.
    pub queue: u16,
    /// The outstanding chains. For a pending reset, these are the chains at its start. The count is
    /// 1 if it is not known.
    #[source]
    pub source: Undrained,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidState {
    /// The state is from a device with another number of queues.
    #[error("the saved device has {given} queues, this one has {own}")]
    Queues {
        /// The number of queues in the state.
        given: usize,
        /// The number of queues of the device.
        own: usize,
    },
    /// A pending notification or kick refers to a queue that does not exist.
    #[error("pending work for queues that do not exist")]
    Pending,
    /// The driver has negotiated queue reset, which this transport does not offer.
    #[error("the saved driver uses queue reset: create the transport with it")]
    QueueReset,
    /// A queue cannot be restored.
    #[error("queue {queue} cannot be restored")]
    Queue {
        /// The queue's index.
        queue: u16,
        /// Why the queue cannot be restored.
        source: RestoreError,
    },
}

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> Transport<R, F> {
    /// Returns the state for a snapshot.
    ///
    /// # Errors
    ///
    /// Fails if a queue is taken or has outstanding chains, or if a reset was pending at the last
    /// [`poll_resets`](Self::poll_resets).
    pub fn state(&self) -> Result<TransportState, Unsaved> {
        let save = |(index, queue): (u16, &Queue)| {
            // The positions of such a queue are meaningless, so it is saved as disabled.
            let is_abandoned = self
                .running
                .get(index)
                .is_some_and(|queue| queue.is_abandoned);
            let running = match (self.resetting.contains(index), self.taken.contains(index)) {
                (false, false) if is_abandoned => Ok(None),
                (false, false) => self.running.get(index).map(DeviceQueue::state).transpose(),
                (false, true) => Err(Undrained { count: 1 }),
                _ => Err(Undrained {
                    count: queue.cancelled.max(1),
                }),
            };
            Ok(SavedQueue {
                settings: queue.settings,
                is_enabled: queue.is_enabled && !is_abandoned,
                running: running.map_err(|source| Unsaved {
                    queue: index,
                    source,
                })?,
            })
        };
        let queues: Result<_, _> = (0..).zip(&self.queues).map(save).collect();
        let configuration_bit = u64::from(self.is_configuration_due) << self.saved_bits();
        Ok(TransportState {
            selected: (
                self.queue_select,
                self.device_feature_select,
                self.driver_feature_select,
            ),
            features: self.driver_features,
            status: self.status,
            configuration: (self.generation, self.configuration.clone()),
            notifications: self.save_mask(&self.due) | configuration_bit,
            kicked: self.save_mask(&self.kicked),
            queues: queues?,
        })
    }

    /// Replaces the current state with a saved one. The device must be restored separately, and
    /// must have returned its requests. Every running queue then counts as kicked, because a
    /// snapshot does not include the VMM's eventfds.
    ///
    /// # Errors
    ///
    /// Returns the first rule that is violated, and changes nothing.
    ///
    /// # Panics
    ///
    /// Panics if a queue is [taken](Self::take_queue).
    pub fn restore(&mut self, state: &TransportState) -> Result<(), InvalidState> {
        assert!(
            self.taken.is_empty(),
            "all queues are returned before a restore"
        );
        let (given, own) = (state.queues.len(), self.queues.len());
        if given != own {
            return Err(InvalidState::Queues { given, own });
        }
        let bits = self.saved_bits();
        if state.notifications >> bits > 1 || state.kicked >> bits != 0 {
            return Err(InvalidState::Pending);
        }
        if state.status & FEATURES_OK != 0 && state.features & RING_RESET & !self.own_features != 0
        {
            return Err(InvalidState::QueueReset);
        }
        let mut running = QueueSet::new(self.identity.queues);
        let mut kicked = QueueBits::default();
        for (queue, saved) in (0..).zip(&state.queues) {
            if let Some(saved) = &saved.running {
                let restored = saved.restore(&self.make_ring);
                let restored = restored.map_err(|source| InvalidState::Queue { queue, source })?;
                running.resume(queue, restored);
                kicked.insert(queue);
            }
        }
        (self.running, self.restored) = (running, kicked);
        for (queue, saved) in self.queues.iter_mut().zip(&state.queues) {
            *queue = Queue {
                settings: saved.settings,
                is_enabled: saved.is_enabled,
                ..Queue::new(0)
            };
        }
        let (queue, device, driver) = state.selected;
        self.queue_select = queue;
        (self.device_feature_select, self.driver_feature_select) = (device, driver);
        (self.driver_features, self.status) = (state.features, state.status);
        (self.generation, self.configuration) = state.configuration.clone();
        self.due = self.restore_mask(state.notifications);
        self.is_configuration_due = state.notifications >> bits != 0;
        self.kicked = self.restore_mask(state.kicked);
        self.resetting = QueueBits::default();
        self.is_device_resetting = false;
        (self.has_read_change, self.is_dma_blocked) = (false, false);
        Ok(())
    }

    fn saved_bits(&self) -> u16 {
        self.identity.queues.min(SAVED_BITS)
    }

    fn save_mask(&self, set: &QueueBits) -> u64 {
        let members = (0..self.identity.queues).filter(|&index| set.contains(index));
        members.fold(0, |mask, index| mask | saved_bit(index))
    }

    fn restore_mask(&self, mask: u64) -> QueueBits {
        let mut set = QueueBits::default();
        for index in (0..self.identity.queues).filter(|&index| mask & saved_bit(index) != 0) {
            set.insert(index);
        }
        set
    }
}

fn saved_bit(index: u16) -> u64 {
    1 << index.min(SAVED_BITS - 1)
}
