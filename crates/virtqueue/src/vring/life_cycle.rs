//! The state of a vring, from its set-up by the front end until it is stopped.

use std::error::Error;
use std::fs::File;
use std::mem;
use std::sync::Arc;

use vm_memory::{GuestAddress, GuestAddressSpace, GuestMemoryBackend};

use super::dirty_log::remove_placeholder;
use super::missing_memory::MissingMemory;
use super::{Map, Memory, VringBitmap, VringError, signal};
use crate::kept::Returns;
use crate::recovery::{Tracking, maps_same_bytes};
use crate::request_memory::mark_dirty;
use crate::ring::Area;
use crate::state::RestoreError;
use crate::{
    ActiveConfig, Config, ConfigError, DeviceQueue, HostRing, Layout, Notify, QueueError,
    QueueState, RingFeatures, Segment,
};

type Queue<B> = DeviceQueue<HostRing<Map<B>>>;

/// `VHOST_F_LOG_ALL`, which is set during a migration.
const LOG_ALL: u64 = 1 << 26;

/// The front end's settings and the running queue.
pub(super) struct LifeCycle<B: VringBitmap> {
    pub(super) memory: Memory<B>,
    /// The most recent memory map whose regions have been connected to the dirty log.
    pub(super) map: Map<B>,
    requests: Arc<Returns>,
    pub(super) missing_memory: Arc<MissingMemory<B>>,
    config: Config,
    has_addresses: bool,
    /// The features, once the backend has passed them on.
    features: Option<u64>,
    /// Whether `map` has a region that the dirty log does not cover.
    is_log_too_small: bool,
    pub(super) allows_overtaking: bool,
    /// Whether this ring has stopped at `base`.
    was_released: bool,
    /// Whether the ring has kicked itself, and the framework has not read that kick yet.
    pub(super) is_kick_pending: bool,
    /// The count of popped chains when the ring has last kicked itself.
    pub(super) chains_at_kick: Option<u64>,
    /// The position that the front end has sent, or at which the queue has stopped.
    base: u16,
    /// Whether the queue has ended while the device held requests. The ring will yield them again,
    /// so it must not start until the device has dropped them.
    has_orphans: bool,
    pub(super) is_ready: bool,
    pub(super) is_enabled: bool,
    pub(super) is_disconnected: bool,
    /// Whether the framework is stopping the ring, which ends with the removal of its kick eventfd.
    is_being_stopped: bool,
    /// Whether the ring has been disabled without waiting for all requests.
    pub(super) has_late_requests: bool,
    /// The buffers of popped requests that a new map has lost, each with the map that had them.
    removed: Vec<(Map<B>, Segment)>,
    /// Why the running queue's areas are not in the current map, if they are not.
    ring_error: Option<ConfigError>,
    /// Whether the front end still waits for the answer to its removal of memory.
    pub(super) is_removal_pending: bool,
    pub(super) running: Option<Queue<B>>,
    call: Option<File>,
    /// Whether an interrupt was due while there was no eventfd for it.
    is_call_due: bool,
    pub(super) error_eventfd: Option<File>,
    pub(super) error: Option<VringError>,
}

impl<B: VringBitmap> LifeCycle<B> {
    pub(super) fn new(
        memory: Memory<B>,
        requests: Arc<Returns>,
        missing_memory: Arc<MissingMemory<B>>,
        size: u16,
    ) -> Self {
        let config = Config {
            layout: Layout::Split,
            size,
            descriptors: 0,
            driver: 0,
            device: 0,
            features: RingFeatures::default(),
        };
        Self {
            map: Arc::default(),
            memory,
            requests,
            missing_memory,
            config,
            has_addresses: false,
            base: 0,
            has_orphans: false,
            is_ready: false,
            is_enabled: false,
            features: None,
            is_log_too_small: false,
            allows_overtaking: false,
            was_released: false,
            is_kick_pending: false,
            chains_at_kick: None,
            is_disconnected: false,
            is_being_stopped: false,
            has_late_requests: false,
            removed: Vec::new(),
            ring_error: None,
            is_removal_pending: false,
            running: None,
            call: None,
            is_call_due: false,
            error_eventfd: None,
            error: None,
        }
    }

    /// Changes the configuration. Repeating a setting does not disturb the running queue, because
    /// QEMU repeats the features and addresses when it switches the dirty log on or off.
    pub(super) fn configure(&mut self, change: impl FnOnce(&mut Config)) {
        let mut config = self.config;
        change(&mut config);
        if config != self.config {
            self.reset();
            self.config = config;
        }
    }

    pub(super) fn set_features(&mut self, features: u64) {
        self.features = Some(features);
        (self.error).take_if(|error| *error == VringError::UnknownFeatures);
        self.configure(|config| {
            config.layout = Layout::from_features(features);
            config.features = RingFeatures::from_features(features);
        });
    }

    pub(super) fn set_addresses(&mut self, addresses: [u64; 3]) {
        self.configure(|config| [config.descriptors, config.driver, config.device] = addresses);
        self.has_addresses = true;
        remove_placeholder(&self.memory);
    }

    pub(super) fn set_base(&mut self, base: u16) {
        self.was_released &= base == self.base;
        self.leave_ring();
        self.base = base;
    }

    /// Ends a drained ring, and returns the position at which it resumes.
    pub(super) fn stop(&mut self) -> u16 {
        let can_access = self.prepare_access(false);
        let running = self.running.as_mut().filter(|_| can_access);
        let released = running.and_then(|queue| queue.release().ok());
        let base = released.unwrap_or_else(|| self.next_avail());
        self.set_base(base);
        self.was_released |= released.is_some();
        base
    }

    pub(super) fn set_kick(&mut self, has_eventfd: bool) {
        let is_being_stopped = mem::take(&mut self.is_being_stopped);
        if has_eventfd {
            self.is_disconnected = false;
            (self.error).take_if(|error| *error == VringError::NoKick);
        } else if !is_being_stopped {
            self.fail(VringError::NoKick);
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.is_disconnected = true;
        self.drain();
        if self.requests.in_flight() > 0 {
            // The device must learn that the ring is stopping.
            self.missing_memory.kick();
        }
    }

    /// Handles a request that the device has returned while the ring is not active.
    pub(super) fn note_inactive_return(&mut self) {
        if self.is_disconnected {
            self.drain();
        } else if self.has_late_requests && self.is_ready {
            self.fail(VringError::LateRequest);
        }
    }

    /// Returns whether requests have used removed memory, for a caller that will wait for them.
    pub(super) fn take_removed_memory(&mut self) -> bool {
        self.follow_memory_map();
        !mem::take(&mut self.removed).is_empty()
    }

    /// Cancels all requests, and forgets the ring after the driver has reset the device.
    pub(super) fn forget_ring(&mut self) {
        self.reset();
        self.base = 0;
        self.has_addresses = false;
    }

    /// Returns the position of the next chain that the device has not popped.
    pub(super) fn next_avail(&mut self) -> u16 {
        match &self.running {
            Some(queue) => queue.state_with_chains_in_flight().next_avail,
            None => self.base,
        }
    }

    pub(super) fn set_ready(&mut self, is_ready: bool) {
        self.is_ready = is_ready;
        self.is_being_stopped = !is_ready;
    }

    /// Returns whether the front end lets the device take requests.
    pub(super) fn is_active(&self) -> bool {
        self.is_ready && self.is_enabled && !self.is_disconnected
    }

    pub(super) fn is_stopping(&self) -> bool {
        !self.is_active() || self.has_orphans && self.requests.has_cancelled()
    }

    /// Returns the address of the device area, once the front end has sent it.
    pub(super) fn device_area(&self) -> Option<u64> {
        self.has_addresses.then_some(self.config.device)
    }

    /// Starts the queue if necessary. Returns it if the device may take its requests.
    pub(super) fn prepare_queue(&mut self) -> Option<&mut Queue<B>> {
        if !self.is_active() || !self.has_addresses || self.error.is_some() {
            return None;
        }
        self.has_orphans = self.has_orphans && self.requests.has_cancelled();
        if self.has_orphans {
            return None;
        }
        if !self.removed.is_empty() || self.ring_error.is_some() {
            // Completions have waited for the memory to come back.
            self.publish();
        }
        if self.error.is_some() || !self.prepare_access(true) {
            return None;
        }
        if self.running.is_none() {
            match self.start() {
                Ok((mut queue, notify)) => {
                    queue.attach(&self.requests);
                    self.running = Some(queue);
                    self.was_released = false;
                    self.missing_memory.note_progress();
                    // A previous daemon may have been killed between a store and its log entry.
                    self.mark_ring_dirty();
                    self.report(Ok(notify));
                }
                Err(_)
                    if self.is_ring_missing() && self.missing_memory.schedule_retry(&self.map) => {}
                Err(error) => self.fail(error),
            }
        }
        self.running.as_mut()
    }

    /// Returns the completed requests to the driver, and interrupts it if it has asked for that.
    pub(super) fn publish(&mut self) {
        if self.has_orphans && !self.requests.has_cancelled() {
            self.missing_memory.kick();
        }
        if self.prepare_access(true)
            && let Some(queue) = &mut self.running
        {
            let mut serving = queue.take_serving();
            serving.flight.collect(queue);
            let notify = queue.publish_flight(&mut serving.flight);
            queue.serving = Some(serving);
            let has_requests = queue.has_pending;
            self.report(Ok(notify));
            if has_requests && notify != Notify::Idle && !self.is_kick_pending {
                self.kick_if_left_behind(true);
            }
        }
    }

    /// Does one step of a drain. Returns whether the device held no request before it, so that
    /// nothing is left to publish.
    pub(super) fn drain(&mut self) -> bool {
        self.requests.await_next_return();
        let is_drained = self.requests.in_flight() == 0;
        if self.prepare_access(false)
            && let Some(queue) = &mut self.running
        {
            let published = queue.drain();
            self.report(published);
        }
        is_drained
    }

    /// Precedes every access to the ring, and returns whether it may happen. `can_wait` tells
    /// whether there is time for removed memory to be added again.
    fn prepare_access(&mut self, can_wait: bool) -> bool {
        self.follow_memory_map();
        if self.is_disconnected {
            self.leave_ring();
            return false;
        }
        let error = match self.missing_memory_error() {
            Some(_) if can_wait && self.missing_memory.schedule_retry(&self.map) => return false,
            Some(error) => error,
            None if self.misses_writes() => VringError::LogTooSmall,
            None => match self.running.as_ref().map(Queue::check_position) {
                Some(Err(error)) => error.into(),
                _ => return true,
            },
        };
        self.leave_ring();
        self.fail(error);
        false
    }

    /// The framework does not tell when a migration has ended, so its last log outlives it.
    fn misses_writes(&mut self) -> bool {
        let is_migrating = self
            .features
            .is_some_and(|features| features & LOG_ALL != 0);
        if is_migrating && self.is_log_too_small {
            self.connect_log();
        }
        is_migrating && self.is_log_too_small
    }

    fn connect_log(&mut self) {
        let uncovered = self.map.iter().filter(|region| !B::connect(region));
        self.is_log_too_small = uncovered.count() > 0;
    }

    fn missing_memory_error(&self) -> Option<VringError> {
        match self.ring_error.filter(|_| !self.is_removal_pending) {
            Some(error) => Some(RestoreError::from(error).into()),
            None => (!self.removed.is_empty()).then_some(VringError::MemoryRemoved),
        }
    }

    /// Cancels the requests without writing to the ring, which yields them again at its next start.
    fn leave_ring(&mut self) {
        let count = self.requests.in_flight();
        if self.running.is_some() && count > 0 {
            log::warn!(
                "a vring has cancelled {count} requests, and restarts only when the device has \
                 dropped them: end their I/O before another daemon serves the ring"
            );
            self.has_orphans = true;
        }
        self.base = self.next_avail();
        self.reset();
    }

    /// Passes the result of an access to the queue on to the driver and the front end.
    pub(super) fn report(&mut self, published: Result<Notify, QueueError>) {
        let Some(queue) = &mut self.running else {
            return;
        };
        queue.undo_table_fault_if(|| self.missing_memory.schedule_retry(&self.map));
        let error = queue.error();
        // A failed round may have published requests.
        if published.is_err() || published.is_ok_and(Notify::is_due) {
            self.interrupt();
        }
        if let Some(error) = error {
            self.fail(error.into());
        }
    }

    pub(super) fn set_call(&mut self, call: Option<File>) {
        self.call = call;
        if self.is_call_due {
            self.interrupt();
        }
    }

    fn start(&self) -> Result<(Queue<B>, Notify), VringError> {
        let requested = QueueState {
            config: self.config,
            next_avail: self.base,
            next_used: self.base,
            signalled: None,
            kicks_enabled: true,
        };
        if self.features.is_none() {
            return Err(VringError::UnknownFeatures);
        }
        let config = requested.activate()?;
        let ring = self.ring(&config).map_err(RestoreError::from)?;
        let was_released = self.was_released;
        let tracking = match self.allows_overtaking {
            true => Tracking::Untracked { was_released },
            false => Tracking::InOrder,
        };
        Ok(DeviceQueue::recover(&config, ring, self.base, tracking)?)
    }

    fn ring(&self, config: &ActiveConfig) -> Result<HostRing<Map<B>>, ConfigError> {
        HostRing::new(config, Arc::clone(&self.map))
    }

    fn is_ring_missing(&self) -> bool {
        (self.config.activate()).is_ok_and(|config| self.ring(&config).is_err())
    }

    /// Moves the ring to the current memory map, if that has changed.
    fn follow_memory_map(&mut self) {
        let current = self.memory.memory();
        if std::ptr::eq(&*current, &*self.map) {
            return;
        }
        let earlier = mem::replace(&mut self.map, current.into_inner());
        let flight = self.running.as_ref().and_then(Queue::flight);
        let chains = flight.into_iter().flat_map(|flight| flight.keeper.chains());
        let buffers = chains.flat_map(|chain| chain.readable().iter().chain(chain.writable()));
        (self.removed).extend(buffers.map(|buffer| (Arc::clone(&earlier), *buffer)));
        self.removed.retain(|(map, buffer)| {
            !maps_same_bytes(&**map, &*self.map, buffer.address, buffer.length.into())
        });
        self.connect_log();
        let Some(config) = self.running.as_ref().map(|queue| *queue.config()) else {
            return;
        };
        // A front end that splits or merges regions removes them before it adds them again. The
        // queue keeps its earlier mapping until then, but must not use it.
        let ring = self.ring(&config);
        self.ring_error = ring.as_ref().err().copied();
        if let (Ok(ring), Some(queue)) = (ring, &mut self.running) {
            queue.set_ring(ring);
        }
        // The most recent stores may have marked only the bitmaps of the earlier map.
        self.mark_ring_dirty();
    }

    fn mark_ring_dirty(&self) {
        let Some(config) = self.running.as_ref().map(DeviceQueue::config) else {
            return;
        };
        let written = [Area::Descriptors, Area::Device].map(|area| Segment {
            address: GuestAddress(config.address(area)),
            length: u32::try_from(config.length(area)).unwrap_or(u32::MAX),
        });
        mark_dirty(&*self.map, &written);
    }

    fn reset(&mut self) {
        self.running = None;
        self.chains_at_kick = None;
        // No restart of the ring brings the thread back.
        if self.error.take() == Some(VringError::WorkerEnded) {
            self.fail(VringError::WorkerEnded);
        }
        self.is_call_due = false;
        self.has_late_requests = false;
        self.removed.clear();
        self.ring_error = None;
    }

    fn interrupt(&mut self) {
        self.is_call_due = self.call.is_none();
        if let Some(Err(error)) = self.call.as_ref().map(signal) {
            log::error!("cannot interrupt the driver: {error}");
        }
    }

    pub(super) fn fail(&mut self, error: VringError) {
        if self.error.is_some() {
            return;
        }
        let causes = std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
        let causes: Vec<_> = causes.map(ToString::to_string).collect();
        log::error!("{}", causes.join(": "));
        self.error = Some(error);
        if let Some(Err(error)) = self.error_eventfd.as_ref().map(signal) {
            log::error!("cannot report the error to the front end: {error}");
        }
    }
}
