//! Starts, serves, drains and stops a device's rings.

use std::time::{Duration, Instant};
use std::{io, mem};

use vhost::vhost_user::{Error::Disconnected, VhostUserVirtioFeatures};
use virtqueue::features::{ACCESS_PLATFORM, VERSION_1};
use virtqueue::recovery::Tracking;
use virtqueue::serving::{Queues, observe, serve_queues, try_drain};
use virtqueue::{Device, Handled, Identity, Pending, Request, Runner, VirtioDevice};
use vm_memory::GuestMemory;
use vm_memory::bitmap::NewBitmap;

use crate::Error;
use crate::events::{Events, Ready, clear};
use crate::memory::Table;
use crate::ring::{Failure, Mark, Ring};

pub(crate) const PROTOCOL_FEATURES: u64 = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
pub(crate) const LOG_ALL: u64 = VhostUserVirtioFeatures::LOG_ALL.bits();
/// The device id of a network adapter (virtio 1.3, 5.1.1).
pub(crate) const NETWORK: u16 = 1;
/// How often polled rings are served between two looks at the socket.
const POLLS: usize = 256;
/// How many rounds a source gets in which no request is served. The device may discard its input.
const FRUITLESS_ROUNDS_MAX: u32 = 64;
/// After a pause, a front end starts the next ring within this time.
const RESTART_TIME: Duration = Duration::from_secs(2);
/// A longer wait for the device's requests is logged.
const PATIENCE: Duration = Duration::from_secs(10);

/// What the front end has done with the device's state since the rings last ran.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transfer {
    None,
    Saved,
    Loaded,
}

pub(crate) struct Session<D, B, L: NewBitmap> {
    pub(crate) runner: Runner<D, B>,
    pub(crate) identity: Identity,
    pub(crate) events: Events,
    pub(crate) table: Table<L>,
    pub(crate) rings: Vec<Ring<L>>,
    /// The features that the front end has set, including the protocol's own.
    pub(crate) features: u64,
    pub(crate) is_polled: bool,
    pub(crate) transfer: Transfer,
    /// Whether a ring has started since the dirty log arrived.
    pub(crate) may_log_be_stale: bool,
    /// The rings that need a round without waiting for an event.
    pub(crate) due: u64,
    /// The features that the device has accepted.
    negotiated: Option<u64>,
    /// Whether all rings have stopped, and it is not known yet whether that was a pause.
    may_be_reset: bool,
    has_progressed: bool,
    /// The rounds for input since the last request or deadline.
    fruitless_rounds: u32,
    epoch: Instant,
    last_start: Instant,
}

impl<D: Device<B>, B, L: NewBitmap> Session<D, B, L> {
    pub(crate) fn new(mut runner: Runner<D, B>, events: Events, table: Table<L>) -> Self {
        runner.set_waker(&events.waker());
        let identity = runner.device.identity();
        let ring = |index| {
            let mut ring = Ring::default();
            ring.index = index;
            ring
        };
        Self {
            runner,
            identity,
            events,
            table,
            rings: (0..identity.queues).map(ring).collect(),
            features: 0,
            is_polled: false,
            transfer: Transfer::None,
            may_log_be_stale: false,
            due: 0,
            negotiated: None,
            may_be_reset: false,
            has_progressed: false,
            fruitless_rounds: 0,
            epoch: Instant::now(),
            last_start: Instant::now(),
        }
    }

    /// Waits until there is something to do.
    pub(crate) fn wait(&mut self) -> io::Result<Ready> {
        let timeout = match self.due != 0 || self.has_polled_ring() {
            true => Some(Duration::ZERO),
            false if self.awaits_rings() => Some(RESTART_TIME),
            false => self.time_to_deadline().filter(|_| self.is_serving()),
        };
        let ready = self.events.wait(timeout, |index| {
            let ring = &mut self.rings[usize::from(index)];
            ring.kick.iter().for_each(clear);
            ring.counters.kicks += 1;
            self.due |= Identity::queue_bit(index);
        })?;
        if ready.waker || ready.source {
            self.wake_rings();
        }
        Ok(ready)
    }

    /// Runs the rounds that are due. `has_input` tells that a source of the device is readable.
    pub(crate) fn run_rounds(&mut self, has_input: bool) -> io::Result<()> {
        if self.awaits_rings() && self.last_start.elapsed() >= RESTART_TIME {
            self.give_up_on_pause();
        }
        let now = self.now();
        let polled = self.mask(|ring| ring.is_polled && ring.is_running());
        let mut due = mem::take(&mut self.due);
        let is_at_deadline = self.runner.next_deadline().is_some_and(|at| at <= now);
        self.has_progressed = false;
        for _ in 0..if polled == 0 { 1 } else { POLLS } {
            if serve_queues(self, mem::take(&mut due) | polled, now) == Pending::More {
                self.due |= self.runner.wants();
            }
        }
        self.fruitless_rounds = match self.has_progressed || is_at_deadline {
            true => 0,
            false => self.fruitless_rounds.saturating_add(has_input.into()),
        };
        // Input that the device cannot take yet must not keep the daemon awake.
        (self.events).mute_sources(self.fruitless_rounds >= FRUITLESS_ROUNDS_MAX)
    }

    /// Returns whether the device gets requests, or will get them in a drain.
    pub(crate) fn is_active(&self) -> bool {
        let is_active = |ring: &Ring<L>| self.is_enabled(ring) || ring.outstanding() > 0;
        (self.rings.iter()).any(|ring| ring.is_running() && is_active(ring))
    }

    pub(crate) fn start_ring(&mut self, index: u16) {
        if let Err(error) = self.try_start_ring(index) {
            self.abandon(index, &*error);
        }
    }

    /// Gives a round to each ring, since the driver does not kick for requests that it has already
    /// made available.
    pub(crate) fn wake_rings(&mut self) {
        self.due |= self.mask(|ring| self.takes_requests(ring));
    }

    /// Returns the ring's position, once the device has returned its requests.
    pub(crate) fn stop_ring(&mut self, index: u16) -> Result<u32, Error> {
        self.finish_ring(index)?;
        let ring = &mut self.rings[usize::from(index)];
        self.events.set_kick(index, &mut ring.kick, None)?;
        let base = ring.stop(self.features);
        self.may_be_reset |= self.rings.iter().all(|ring| ring.queue.is_none());
        Ok(base)
    }

    /// Drains a ring that is about to be stopped or disabled.
    pub(crate) fn finish_ring(&mut self, index: u16) -> Result<(), Error> {
        // A disabled ring would discard the packets that the driver has sent before.
        if self.transmits(index) && self.takes_requests(&self.rings[usize::from(index)]) {
            let now = self.now();
            for _ in 0..self.identity.queue_size {
                if !self.serve(index, now) {
                    break;
                }
            }
        }
        self.drain(Identity::queue_bit(index))
    }

    /// Waits until the device has returned the requests of `rings`, and publishes them.
    pub(crate) fn drain(&mut self, rings: u64) -> Result<(), Error> {
        self.wait_for_device(true, |session| {
            let resetting = |session: &Self| session.runner.resetting_queues() & rings;
            try_drain(session, |session| session.drain_once(rings), resetting)
                && session.mask(|ring| ring.outstanding() > 0) & rings == 0
        })?;
        self.wake_rings();
        Ok(())
    }

    /// Cancels all requests, and waits until the device has dropped them. No ring is written.
    pub(crate) fn cancel(&mut self) -> Result<(), Error> {
        self.rings.iter_mut().for_each(|ring| ring.queue = None);
        self.wait_for_device(false, |session| {
            (0..session.identity.queues).for_each(|index| session.runner.cancel(index));
            session.runner.resetting_queues() == 0
        })
    }

    pub(crate) fn reset_runner(&mut self) {
        self.runner.reset();
        self.negotiated = None;
        self.may_be_reset = false;
        self.rings.iter_mut().for_each(|ring| ring.stopped = None);
    }

    /// Stops a ring that must not be written any more.
    pub(crate) fn abandon(&mut self, index: u16, error: &dyn std::error::Error) {
        let ring = &mut self.rings[usize::from(index)];
        ring.fail(error);
        ring.queue = None;
        self.runner.cancel(index);
    }

    fn device_features(&self) -> Result<u64, Failure> {
        if self.features & ACCESS_PLATFORM != 0 {
            return Err("the daemon cannot be behind an IOMMU: turn `iommu_platform` off".into());
        }
        // OVMF has a legacy driver for disks. On a little-endian host, such a driver uses the same
        // rings and requests, except that a network packet has a shorter header.
        if self.features & VERSION_1 == 0 && self.identity.device_type == NETWORK {
            return Err("the driver is a legacy one: give the device `disable-legacy=on`".into());
        }
        Ok(self.features & !(PROTOCOL_FEATURES | LOG_ALL) | VERSION_1)
    }

    fn try_start_ring(&mut self, index: u16) -> Result<(), Failure> {
        let features = self.device_features()?;
        let ring = &mut self.rings[usize::from(index)];
        let before = ring.stopped.take();
        let was_released = before.is_some() || self.transfer == Transfer::Loaded;
        let tracking = match self.runner.device.needs_overtaking() {
            true => Tracking::Untracked { was_released },
            false => Tracking::InOrder,
        };
        ring.has_failed = false;
        ring.is_polled = self.is_polled || ring.kick.is_none();
        let mark = ring.start(&self.table, features, tracking)?;
        self.last_start = Instant::now();
        self.may_log_be_stale |= self.table.log.is_present();
        if self.transfer == Transfer::Saved {
            self.transfer = Transfer::None;
        }
        if self.may_be_reset {
            self.tell_pause_from_reset(before, mark, features);
        }
        if self.negotiated.is_none() {
            if !self.runner.negotiate(features) {
                return Err(format!("the device refuses the features {features:#x}").into());
            }
            self.negotiated = Some(features);
        }
        Ok(())
    }

    /// A front end may stop all rings in the same way for a pause and for a reset. The device must
    /// keep its state in a pause, so it is reset only once a ring shows that the driver has started
    /// again. No ring is served while that is unknown.
    fn tell_pause_from_reset(&mut self, before: Option<Mark>, now: Mark, features: u64) {
        let has_changed = before.is_some_and(|before| before != now);
        if has_changed || self.negotiated.is_some_and(|old| old != features) {
            return self.reset_runner();
        }
        let has_resumed = before.is_some_and(|before| !before.is_unused);
        let mut others = self.rings.iter().filter_map(|ring| ring.stopped);
        self.may_be_reset = !has_resumed && others.any(|other| !other.is_unused);
    }

    /// The front end has not started the rings that could tell, so they belong to an earlier
    /// driver.
    fn give_up_on_pause(&mut self) {
        let features = self.negotiated;
        self.reset_runner();
        self.negotiated = features.filter(|&features| self.runner.negotiate(features));
        self.wake_rings();
    }

    fn drain_once(&mut self, rings: u64) {
        let now = self.now();
        for index in (0..self.identity.queues).filter(|&it| Identity::queue_bit(it) & rings != 0) {
            self.check_position(index);
            let ring = &mut self.rings[usize::from(index)];
            let Some(queue) = &mut ring.queue else {
                self.runner.cancel(index);
                continue;
            };
            match self.runner.drain(index, queue, &*self.table.map, now) {
                Ok(notify) => ring.notify(notify),
                Err(error) => ring.fail(&error),
            }
        }
    }

    /// Calls `step` after each event of the device, until it returns `true`.
    fn wait_for_device(
        &mut self,
        watches_socket: bool,
        mut step: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), Error> {
        let events = self.events.of_device(watches_socket)?;
        let start = Instant::now();
        let mut next_warning = PATIENCE;
        while !step(self) {
            // A deadline that has passed may belong to a queue that gets no round now.
            let timeout = self.time_to_deadline().unwrap_or(PATIENCE);
            let timeout = timeout.clamp(Duration::from_millis(1), PATIENCE);
            if events.wait(Some(timeout), drop)?.socket {
                return Err(Disconnected.into());
            }
            if start.elapsed() >= next_warning {
                let seconds = next_warning.as_secs();
                log::warn!(
                    "the device has not returned its requests for {seconds} s: it must end those \
                     that wait for input or for a peer in Device::stop_queue"
                );
                next_warning *= 2;
            }
        }
        Ok(())
    }

    #[inline]
    fn check_position(&mut self, index: u16) {
        if let Some(queue) = &self.rings[usize::from(index)].queue
            && let Err(error) = queue.check_position()
        {
            self.abandon(index, &error);
        }
    }

    fn awaits_rings(&self) -> bool {
        self.may_be_reset && self.rings.iter().any(Ring::is_running)
    }

    /// QEMU starts the rings of a migrating VM before it sends the log.
    fn is_on_hold(&self) -> bool {
        self.may_be_reset || self.features & LOG_ALL != 0 && !self.table.log.is_present()
    }

    fn is_enabled(&self, ring: &Ring<L>) -> bool {
        ring.is_enabled || self.features & PROTOCOL_FEATURES == 0
    }

    fn takes_requests(&self, ring: &Ring<L>) -> bool {
        ring.is_running() && self.is_enabled(ring) && !self.is_on_hold()
    }

    fn is_serving(&self) -> bool {
        self.rings.iter().any(|ring| self.takes_requests(ring))
    }

    fn has_polled_ring(&self) -> bool {
        (self.rings.iter()).any(|ring| ring.is_polled && ring.is_running())
    }

    /// The odd queues of a network adapter transmit (virtio 1.3, 5.1.2).
    fn transmits(&self, index: u16) -> bool {
        self.identity.device_type == NETWORK && index % 2 == 1
    }

    fn mask(&self, condition: impl Fn(&Ring<L>) -> bool) -> u64 {
        let chosen = self.rings.iter().filter(|ring| condition(ring));
        chosen.fold(0, |mask, ring| mask | Identity::queue_bit(ring.index))
    }

    fn now(&self) -> u64 {
        self.epoch
            .elapsed()
            .as_nanos()
            .try_into()
            .unwrap_or(u64::MAX)
    }

    fn time_to_deadline(&self) -> Option<Duration> {
        let deadline = self.runner.next_deadline()?;
        Some(Duration::from_nanos(deadline.saturating_sub(self.now())))
    }
}

impl<D: Device<B>, B, L: NewBitmap> Queues for Session<D, B, L> {
    fn count(&self) -> u16 {
        self.identity.queues
    }

    fn wants(&self) -> u64 {
        self.runner.wants()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.runner.next_deadline()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        if !self.is_polled {
            self.runner.schedule_retry(now, has_progressed);
        }
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        self.check_position(index);
        let ring = &self.rings[usize::from(index)];
        // The protocol's section "Ring states" has a disabled ring discard the driver's packets.
        let discards = !self.is_enabled(ring);
        if !ring.is_running() || self.is_on_hold() || discards && !self.transmits(index) {
            return false;
        }
        let ring = &mut self.rings[usize::from(index)];
        let Some(queue) = &mut ring.queue else {
            return false;
        };
        let memory = &*self.table.map;
        let (served, has_progressed) = observe(queue, |queue| match discards {
            true => queue.serve(index, &mut Discard(self.identity), memory, &mut (), now),
            false => self.runner.serve(index, queue, memory, now),
        });
        match served {
            Ok(notify) => ring.notify(notify),
            Err(error) => ring.fail(&error),
        }
        self.has_progressed |= has_progressed;
        has_progressed
    }
}

/// Stands in for a network adapter on a disabled transmit queue.
struct Discard(Identity);

impl VirtioDevice for Discard {
    fn reset(&mut self) {}
}

impl Device for Discard {
    fn identity(&self) -> Identity {
        self.0
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        request.complete(0)
    }
}
