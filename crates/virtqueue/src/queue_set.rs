//! The lifecycle of a device's queues: configuration, activation and reset.

use crate::{ActiveConfig, Config, ConfigError, DeviceQueue, Ring};

/// All queues of one device. Each is either being configured or running.
///
/// A kick for a queue that is not running is ignored. The configuration of a running queue cannot
/// be changed.
///
/// ```
/// use virtqueue::{HostRing, QueueSet, testing};
///
/// let memory = testing::memory(0x1_0000);
/// let mut queues = QueueSet::new(2);
/// assert!(queues.configure(0, *testing::config(0, 8, 0x1000).config()));
/// assert!(queues.running(0).is_none());
///
/// // The driver sets DRIVER_OK.
/// queues.start(|config| HostRing::new(config, &memory)).unwrap();
/// assert!(queues.running(0).is_some() && queues.running(1).is_none());
/// ```
#[derive(Debug)]
pub struct QueueSet<R> {
    slots: Vec<Slot<R>>,
}

#[derive(Debug)]
enum Slot<R> {
    Configuring(Option<Config>),
    Running(DeviceQueue<R>),
}

impl<R: Ring> QueueSet<R> {
    /// Creates `count` queues in the reset state.
    #[must_use]
    pub fn new(count: u16) -> Self {
        Self {
            slots: (0..count).map(|_| Slot::Configuring(None)).collect(),
        }
    }

    /// Configures queue `index`. Returns `false`, without effect, if there is no such queue or it
    /// is already running.
    #[must_use]
    pub fn configure(&mut self, index: u16, config: Config) -> bool {
        match self.slots.get_mut(usize::from(index)) {
            Some(Slot::Configuring(slot)) => {
                *slot = Some(config);
                true
            }
            _ => false,
        }
    }

    /// Starts all configured queues. Call this when the driver sets `DRIVER_OK`. Queues that are
    /// already running are not affected.
    ///
    /// # Errors
    ///
    /// Returns the index and error of the first invalid queue. Earlier queues stay running.
    pub fn start(
        &mut self,
        mut make_ring: impl FnMut(&ActiveConfig) -> Result<R, ConfigError>,
    ) -> Result<(), (u16, ConfigError)> {
        for (index, slot) in (0..).zip(&mut self.slots) {
            let Slot::Configuring(Some(config)) = slot else {
                continue;
            };
            let started = config.activate().and_then(|config| {
                let ring = make_ring(&config)?;
                Ok(DeviceQueue::new(&config, ring))
            });
            *slot = Slot::Running(started.map_err(|error| (index, error))?);
        }
        Ok(())
    }

    /// Returns queue `index` if it exists and is running. The index can be taken directly from a
    /// driver's kick, without validation.
    pub fn running(&mut self, index: u32) -> Option<&mut DeviceQueue<R>> {
        match self.slots.get_mut(usize::try_from(index).ok()?)? {
            Slot::Running(queue) => Some(queue),
            Slot::Configuring(_) => None,
        }
    }

    /// Returns a running queue for inspection.
    #[must_use]
    pub fn get(&self, index: u16) -> Option<&DeviceQueue<R>> {
        match self.slots.get(usize::from(index))? {
            Slot::Running(queue) => Some(queue),
            Slot::Configuring(_) => None,
        }
    }

    /// Installs a restored queue at `index`. Does nothing if `index` is out of range. Process the
    /// queue once before waiting for a kick, as [`QueueState::restore`](crate::QueueState::restore)
    /// explains.
    pub fn resume(&mut self, index: u16, queue: DeviceQueue<R>) {
        if let Some(slot) = self.slots.get_mut(usize::from(index)) {
            *slot = Slot::Running(queue);
        }
    }

    /// Removes queue `index` if it is running, which leaves it in the reset state.
    pub(crate) fn take(&mut self, index: u16) -> Option<DeviceQueue<R>> {
        let slot = self.slots.get_mut(usize::from(index))?;
        match std::mem::replace(slot, Slot::Configuring(None)) {
            Slot::Running(queue) => Some(queue),
            configuring => {
                *slot = configuring;
                None
            }
        }
    }

    /// Returns the number of queues.
    #[must_use]
    pub fn count(&self) -> usize {
        self.slots.len()
    }

    /// Resets a single queue, as the [`RING_RESET`](crate::features::RING_RESET) feature allows
    /// (virtio 1.3, 2.6.1). Does nothing if `index` is out of range.
    ///
    /// The device must drop the queue's [`Head`](crate::Head)s. To enable the queue again, with any
    /// configuration, call [`configure`](Self::configure) and [`start`](Self::start).
    pub fn reset_queue(&mut self, index: u16) {
        if let Some(slot) = self.slots.get_mut(usize::from(index)) {
            *slot = Slot::Configuring(None);
        }
    }

    /// Resets all queues. Call this when the device is reset.
    pub fn reset(&mut self) {
        for slot in &mut self.slots {
            *slot = Slot::Configuring(None);
        }
    }
}
