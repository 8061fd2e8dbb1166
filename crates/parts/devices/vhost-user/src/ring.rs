//! One ring, from the front end's description to its stop.

use std::error::Error;
use std::fmt::Write;
use std::fs::File;
use std::sync::Arc;

use virtqueue::recovery::Tracking;
use virtqueue::{Config, DeviceQueue, HostRing, Layout, Notify, RingFeatures};
use vm_memory::GuestMemoryMmap;
use vm_memory::bitmap::NewBitmap;

use crate::events::signal;
use crate::inflight::Part;
use crate::memory::Table;

pub(crate) type Queue<L> = DeviceQueue<HostRing<Arc<GuestMemoryMmap<L>>>>;
/// Why a ring stops.
pub(crate) type Failure = Box<dyn Error>;

/// What has happened on a daemon's rings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Kicks that have woken the daemon.
    pub kicks: u64,
    /// Interrupts sent.
    pub interrupts: u64,
    /// How often a ring has stopped with an error, which has been logged.
    pub failures: u64,
}

/// What a pause leaves unchanged in a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    base: u16,
    config: Config,
    /// An unused ring looks the same after a pause and after a reset.
    pub(crate) is_unused: bool,
}

#[derive(Default)]
pub(crate) struct Ring<L: NewBitmap> {
    pub(crate) index: u16,
    pub(crate) size: u32,
    pub(crate) base: u16,
    /// The descriptor, driver and device areas, as addresses in the front end's process.
    pub(crate) areas: [u64; 3],
    pub(crate) inflight: Option<Part>,
    pub(crate) kick: Option<File>,
    pub(crate) error: Option<File>,
    pub(crate) is_enabled: bool,
    pub(crate) is_polled: bool,
    pub(crate) has_failed: bool,
    /// The queue, from the ring's start to its stop.
    pub(crate) queue: Option<Queue<L>>,
    /// How the ring has last stopped.
    pub(crate) stopped: Option<Mark>,
    pub(crate) counters: Counters,
    call: Option<File>,
    /// Whether an interrupt may have been missed, because its file had not arrived.
    awaits_call: bool,
}

impl<L: NewBitmap> Ring<L> {
    /// Starts the queue where the previous daemon has left it, and returns its mark.
    pub(crate) fn start(
        &mut self,
        table: &Table<L>,
        features: u64,
        without_region: Tracking,
    ) -> Result<Mark, Failure> {
        let outside = "the ring is outside the shared memory: share all of the guest's memory";
        let [descriptors, driver, device] = self.areas.map(|area| table.guest_address(area));
        let config = Config {
            layout: Layout::from_features(features),
            size: self.size.try_into().map_err(|_| "the ring is too large")?,
            descriptors: descriptors.ok_or(outside)?,
            driver: driver.ok_or(outside)?,
            device: device.ok_or(outside)?,
            features: RingFeatures::from_features(features),
        };
        let active = config.activate()?;
        let ring = HostRing::new(&active, Arc::clone(&table.map))?;
        let tracking = match self.inflight.clone() {
            Some(part) => Tracking::Inflight(Box::new(part)),
            None => without_region,
        };
        let (mut queue, notify) = DeviceQueue::recover(&active, ring, self.base, tracking)?;
        if self.is_polled {
            queue.set_polled();
        }
        let is_unused = queue.is_unused()?;
        self.queue = Some(queue);
        self.notify(notify);
        // QEMU sends the file for interrupts after the start.
        self.awaits_call = true;
        Ok(Mark {
            base: self.base,
            config,
            is_unused,
        })
    }

    /// Releases the drained queue. Returns its position in the protocol's format.
    pub(crate) fn stop(&mut self, features: u64) -> u32 {
        if let Some(mut queue) = self.queue.take() {
            self.base = queue.release().unwrap_or(self.base);
            self.stopped = Some(Mark {
                base: self.base,
                config: *queue.config().config(),
                is_unused: queue.is_unused().unwrap_or(false),
            });
        }
        self.has_failed = false;
        let available = u32::from(self.base);
        match Layout::from_features(features) {
            Layout::Split => available,
            // The upper half is the used position, which is the same after a drain.
            Layout::Packed => available << 16 | available,
        }
    }

    /// Moves the running queue to a new memory table.
    pub(crate) fn remap(&mut self, table: &Table<L>) -> Result<(), Failure> {
        if let Some(queue) = &mut self.queue {
            queue.set_ring(HostRing::new(queue.config(), Arc::clone(&table.map))?);
        }
        Ok(())
    }

    /// Marks the areas that the queue writes as dirty.
    pub(crate) fn mark_dirty(&self, table: &Table<L>) {
        if let Some(queue) = &self.queue {
            let config = queue.config().config();
            // No area has more than 16 bytes for each descriptor.
            for area in [config.descriptors, config.device] {
                table.log.mark(area, 16 * u64::from(config.size));
            }
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.queue.is_some() && !self.has_failed
    }

    pub(crate) fn outstanding(&self) -> u16 {
        let queue = self.queue.as_ref().filter(|_| !self.has_failed);
        queue.map_or(0, DeviceQueue::outstanding)
    }

    pub(crate) fn set_call(&mut self, call: Option<File>) {
        self.call = call;
        if self.awaits_call && self.queue.is_some() {
            self.awaits_call = false;
            self.notify(Notify::Send);
        }
    }

    #[inline]
    pub(crate) fn notify(&mut self, notify: Notify) {
        if !notify.is_due() {
            return;
        }
        match &self.call {
            Some(call) => {
                signal(call);
                self.counters.interrupts += 1;
            }
            None => self.awaits_call = true,
        }
    }

    /// Stops serving the ring, until the front end starts it again.
    #[cold]
    pub(crate) fn fail(&mut self, error: &dyn Error) {
        if self.has_failed {
            return;
        }
        self.has_failed = true;
        self.counters.failures += 1;
        let mut message = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            _ = write!(message, ": {cause}");
        }
        log::error!("ring {} has stopped: {message}", self.index);
        self.error.iter().for_each(signal);
        // The requests before the error have been published.
        self.notify(Notify::Send);
    }
}
