//! Saving and restoring a queue.

use crate::device::{DeviceQueue, DeviceSide};
use crate::packed_event::Position;
use crate::{ActiveConfig, Config, ConfigError, Layout, Ring};

/// Saved state of a device queue with no chains in flight. It is treated as untrusted input, and
/// [`restore`](Self::restore) validates it.
///
/// The rings themselves are part of guest memory. Counters are not saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct QueueState {
    /// The configuration as written by the driver.
    pub config: Config,
    /// Position of the next chain to pop. For a split queue this is a free-running 16-bit index.
    /// For a packed queue it is a slot number with the wrap counter in bit 15.
    pub next_avail: u16,
    /// The next used-ring position to write, in the same format as `next_avail`.
    pub next_used: u16,
    /// Records when the device last checked whether to interrupt. For a split queue this is the
    /// value of `used.idx` at that check. For a packed queue it is `Some` if no descriptors have
    /// been used since. If it is `None`, the next check ignores the driver's event index.
    pub signalled: Option<u16>,
    /// Whether kicks are enabled.
    pub kicks_enabled: bool,
}

/// The error returned when a queue cannot be saved because chains are still in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{count} chains or descriptors were not returned to the driver")]
pub struct Undrained {
    /// Number of chains (split queue) or slots (packed queue) that have been popped but not yet
    /// returned to the driver.
    pub count: u16,
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The configuration is invalid.
    #[error("the configuration is not allowed")]
    Config(#[from] ConfigError),
    /// The difference between `next_avail` and `next_used` does not match the in-flight chains in
    /// the saved state.
    #[error("next_avail {next_avail} and next_used {next_used} differ")]
    InFlight {
        /// The next chain to pop.
        next_avail: u16,
        /// The next used-ring position to write.
        next_used: u16,
    },
    /// A saved position is outside the packed ring.
    #[error("position {position:#x} is not in the ring")]
    OutOfRange {
        /// The out-of-range ring position.
        position: u16,
    },
}

impl<R: Ring> DeviceQueue<R> {
    /// Returns the queue's state for a snapshot.
    ///
    /// # Errors
    ///
    /// Fails while chains are in flight or not flushed.
    pub fn state(&self) -> Result<QueueState, Undrained> {
        let count = self.outstanding().max(self.is_abandoned.into());
        if count > 0 {
            return Err(Undrained { count });
        }
        Ok(self.state_with_chains_in_flight())
    }

    pub(crate) fn state_with_chains_in_flight(&self) -> QueueState {
        let config = *self.config().config();
        match &self.side {
            DeviceSide::Split(side) => {
                let [next_avail, next_used] = side.positions();
                QueueState {
                    config,
                    next_avail,
                    next_used,
                    signalled: side.signalled(),
                    kicks_enabled: side.kicks_enabled,
                }
            }
            DeviceSide::Packed(side) => QueueState {
                config,
                next_avail: side.next_avail.encode(),
                next_used: side.next_used.encode(),
                signalled: side
                    .unsignalled
                    .filter(|&slots| slots == 0)
                    .map(|_| side.next_used.encode()),
                kicks_enabled: side.kicks_enabled,
            },
        }
    }
}

impl QueueState {
    /// Validates the state and returns the configuration needed to create a ring.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, or the indexes differ or are outside the ring.
    pub fn activate(&self) -> Result<ActiveConfig, RestoreError> {
        let config = self.config.activate()?;
        if self.next_avail != self.next_used {
            return Err(RestoreError::InFlight {
                next_avail: self.next_avail,
                next_used: self.next_used,
            });
        }
        let position = self.next_used;
        let outside = self.config.layout == Layout::Packed
            && Position::decode(position).slot() >= self.config.size;
        if outside {
            return Err(RestoreError::OutOfRange { position });
        }
        Ok(config)
    }

    /// Restores the queue like [`restore`](Self::restore) and then calls `kick`. The callback must
    /// simulate a kick from the driver, for example by signalling the queue's ioeventfd.
    ///
    /// ```
    /// use virtqueue::{HostRing, features, testing};
    ///
    /// let memory = testing::memory(0x1_0000);
    /// let (mut driver, queue) =
    ///     testing::driver_and_device(&memory, features::EVENT_IDX, 8, 0x1000);
    /// driver.add(&[testing::segment(0x8000, 4)], &[])?;
    /// let _kick_that_the_snapshot_misses = driver.publish()?;
    /// let state = queue.state()?;
    ///
    /// let mut kicked = false;
    /// let mut queue = state.resume(|config| HostRing::new(config, &memory), || kicked = true)?;
    /// if kicked {
    ///     assert!(testing::serve(&mut queue, |_| 0)?.is_due());
    /// }
    /// assert!(driver.take_used()?.is_some());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`restore`](Self::restore). `kick` is not called on failure.
    pub fn resume<R: Ring>(
        &self,
        make_ring: impl FnOnce(&ActiveConfig) -> Result<R, ConfigError>,
        kick: impl FnOnce(),
    ) -> Result<DeviceQueue<R>, RestoreError> {
        self.restore(make_ring).inspect(|_| kick())
    }

    /// Restores the queue. Guest memory must be restored too. `make_ring` creates the ring from the
    /// validated configuration.
    ///
    /// **Serve the queue once before waiting for a kick.** The driver does not repeat a kick that
    /// was pending or suppressed when the queue was saved. With `VIRTIO_F_EVENT_IDX`, it does not
    /// kick for later chains either. Use [`resume`](Self::resume) unless the transport saves
    /// pending kicks.
    ///
    /// # Errors
    ///
    /// Fails if the queue's configuration or state is invalid, or if `make_ring` fails.
    pub fn restore<R: Ring>(
        &self,
        make_ring: impl FnOnce(&ActiveConfig) -> Result<R, ConfigError>,
    ) -> Result<DeviceQueue<R>, RestoreError> {
        let config = self.activate()?;
        let ring = make_ring(&config)?;
        let mut queue = DeviceQueue::new(&config, ring);
        match &mut queue.side {
            DeviceSide::Split(side) => {
                side.resume(self.next_used, self.signalled);
                side.kicks_enabled = self.kicks_enabled;
            }
            DeviceSide::Packed(side) => {
                let position = Position::decode(self.next_used);
                side.resume(position, self.signalled.is_some());
                side.kicks_enabled = self.kicks_enabled;
            }
        }
        Ok(queue)
    }
}

impl Position {
    pub(crate) fn encode(self) -> u16 {
        self.slot() | u16::from(self.wrap()) << 15
    }

    pub(crate) fn decode(position: u16) -> Self {
        Self::new(position & 0x7fff, position & 0x8000 != 0)
    }
}

/// Converts the state of a `virtio_queue::Queue`. It can only be restored if no chain is in flight.
/// A queue that is not ready gets the size 0, so that it cannot be restored either.
#[cfg(feature = "virtio-queue")]
impl From<&virtio_queue::QueueState> for QueueState {
    fn from(state: &virtio_queue::QueueState) -> Self {
        Self {
            config: Config {
                layout: Layout::Split,
                size: if state.ready { state.size } else { 0 },
                descriptors: state.desc_table,
                driver: state.avail_ring,
                device: state.used_ring,
                features: crate::RingFeatures {
                    event_idx: state.event_idx_enabled,
                    // `virtio-queue` accepts indirect descriptors even if they were not negotiated.
                    indirect: true,
                    in_order: false,
                },
            },
            next_avail: state.next_avail,
            next_used: state.next_used,
            signalled: None,
            kicks_enabled: true,
        }
    }
}

/// The `virtio-queue` crate does not support packed queues.
#[cfg(feature = "virtio-queue")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("virtio-queue has no packed queues")]
pub struct NoPackedQueues;

#[cfg(feature = "virtio-queue")]
impl TryFrom<&QueueState> for virtio_queue::QueueState {
    type Error = NoPackedQueues;

    fn try_from(state: &QueueState) -> Result<Self, NoPackedQueues> {
        if state.config.layout == Layout::Packed {
            return Err(NoPackedQueues);
        }
        Ok(Self {
            max_size: state.config.size,
            next_avail: state.next_avail,
            next_used: state.next_used,
            event_idx_enabled: state.config.features.event_idx,
            size: state.config.size,
            ready: true,
            desc_table: state.config.descriptors,
            avail_ring: state.config.driver,
            used_ring: state.config.device,
        })
    }
}
