//! The lifecycle of a device's queues: configuration, activation and reset.

use crate::{ActiveConfig, Config, ConfigError, DeviceQueue, Ring};

/// All queues of one device. Each is either being configured or running.
///
/// A kick for a queue that is not running is ignored. The configuration of a running queue cannot
/// be changed.
#[derive(Debug)]
pub(crate) struct QueueSet<R> {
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
    pub(crate) fn new(count: u16) -> Self {
        Self {
            slots: (0..count).map(|_| Slot::Configuring(None)).collect(),
        }
    }

    /// Configures queue `index`. Returns `false`, without effect, if there is no such queue or it
    /// is already running.
    #[must_use]
    pub(crate) fn configure(&mut self, index: u16, config: Config) -> bool {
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
    pub(crate) fn start(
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
    pub(crate) fn running(&mut self, index: u32) -> Option<&mut DeviceQueue<R>> {
        match self.slots.get_mut(usize::try_from(index).ok()?)? {
            Slot::Running(queue) => Some(queue),
            Slot::Configuring(_) => None,
        }
    }

    /// Returns a running queue for inspection.
    #[must_use]
    pub(crate) fn get(&self, index: u16) -> Option<&DeviceQueue<R>> {
        match self.slots.get(usize::from(index))? {
            Slot::Running(queue) => Some(queue),
            Slot::Configuring(_) => None,
        }
    }

    /// Installs a restored queue at `index`. Does nothing if `index` is out of range. Process the
    /// queue once before waiting for a kick, as [`QueueState::restore`](crate::QueueState::restore)
    /// explains.
    pub(crate) fn resume(&mut self, index: u16, queue: DeviceQueue<R>) {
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

    /// Resets a single queue, as the [`RING_RESET`](crate::features::RING_RESET) feature allows
    /// (virtio 1.3, 2.6.1). Does nothing if `index` is out of range.
    ///
    /// The device must drop the queue's [`Head`](crate::Head)s. To enable the queue again, with any
    /// configuration, call [`configure`](Self::configure) and [`start`](Self::start).
    pub(crate) fn reset_queue(&mut self, index: u16) {
        if let Some(slot) = self.slots.get_mut(usize::from(index)) {
            *slot = Slot::Configuring(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{GuestAddress, GuestMemoryMmap};

    use super::*;
    use crate::{HostRing, testing};

    fn memory() -> GuestMemoryMmap {
        GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x1_0000)]).unwrap()
    }

    fn config(size: u16) -> Config {
        let valid = *testing::config(0, 4, 0x1000).config();
        Config { size, ..valid }
    }

    #[test]
    fn running_queue_keeps_its_config_until_it_is_reset() {
        let memory = memory();
        let ring = |config: &_| HostRing::new(config, &memory);
        let mut set = QueueSet::new(2);
        assert!(
            set.configure(0, config(0)),
            "the driver may change its mind"
        );
        assert!(set.configure(0, config(4)) && set.configure(1, config(4)));
        set.start(ring).unwrap();
        assert!(!set.configure(0, config(2)), "until it sets DRIVER_OK");
        set.start(ring).unwrap();
        assert_eq!(*set.get(0).unwrap().config().config(), config(4));

        // The other queues keep running (virtio 1.3, 2.6.1).
        set.reset_queue(0);
        set.reset_queue(2);
        assert!(set.running(0).is_none() && set.running(1).is_some());
        assert!(set.configure(0, config(2)));
        set.start(ring).unwrap();
        assert_eq!(*set.get(0).unwrap().config().config(), config(2));
    }

    #[test]
    fn only_configured_and_started_queues_run() {
        let memory = memory();
        let mut set = QueueSet::new(2);
        assert!(set.configure(0, config(4)));
        assert!(!set.configure(2, config(4)), "there is no such queue");
        assert!(set.running(0).is_none(), "DRIVER_OK did not come");
        set.start(|config| HostRing::new(config, &memory)).unwrap();
        assert!(set.running(0).is_some());
        for index in [1, 2, 65535, 65536, u32::MAX] {
            assert!(set.running(index).is_none());
        }
    }

    #[test]
    fn invalid_queue_does_not_activate() {
        let memory = memory();
        let mut set = QueueSet::new(1);
        assert!(set.configure(0, config(3)));
        let started = set.start(|config| HostRing::new(config, &memory));
        assert_eq!(started, Err((0, ConfigError::Size { size: 3 })));
        assert!(set.running(0).is_none());
    }
}
