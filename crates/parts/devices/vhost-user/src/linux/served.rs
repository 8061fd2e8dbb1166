//! Serves any virtio device that implements `Serve` on a vhost-user socket.

use std::error::Error;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{read, retry_on_intr};
use virtqueue::recovery::{Tracking, maps_same_bytes};
use virtqueue::serving::serve_queues;
use virtqueue::{DeviceQueue, HostRing, Pending, Serve};
use vm_memory::{
    GuestAddressSpace, GuestMemoryAtomic, GuestMemoryBackend, GuestMemoryRegion, GuestRegionMmap,
};

use super::ConnectionError;
use super::config_space::{GET_CONFIG, Part, SET_CONFIG, hide, offer};
use super::memory::{Memory, map};
use super::ring::queue_state;
use super::socket::{Message, Socket};
use crate::{Backend, Effect, Outcome, Request, RingSetup, VHOST_USER_F_PROTOCOL_FEATURES};
use drain::{Event, Waiting};
use rings::{Ring, Running, ServedQueues};
use waker::EventFdWaker;

mod drain;
mod pause;
mod rings;
mod waker;

/// The status bit with which the driver ends its set-up (virtio 1.3, 2.1).
const DRIVER_OK: u8 = 4;

type Result<T> = std::result::Result<T, ConnectionError>;

/// A vhost-user session that serves the virtio device `V`. `B` is the resource behind the device,
/// such as the disk of a block device.
#[derive(Debug)]
pub struct Served<V, B> {
    socket: Socket,
    session: Backend<OwnedFd>,
    memory: GuestMemoryAtomic<Memory>,
    /// The virtio device model.
    pub device: V,
    /// The device's backing resource, such as a disk.
    pub behind: B,
    /// The features that the driver has enabled.
    features: Option<u64>,
    rings: Vec<Ring>,
    passed: Notifications,
    /// The device's waker, which is created by the first poll.
    waker: Option<Arc<EventFdWaker>>,
    /// A request whose reply waits for the device. No further message is read until then.
    waiting: Option<Waiting>,
    /// Whether the status has become 0, and it is still unknown if that was a pause or a reset.
    may_be_reset: bool,
    /// Whether the front end has disconnected, so that its rings may have another back end.
    is_disconnected: bool,
    /// The error that has ended the session. It is returned once no request accesses memory.
    failure: Option<ConnectionError>,
    /// The origin of the device's time.
    start: Instant,
}

/// Counters of the notifications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notifications {
    /// Kicks received.
    pub kicks: u64,
    /// Interrupts sent.
    pub calls: u64,
}

impl<V: Serve<B>, B> Served<V, B> {
    /// Creates a device for the front end that is connected to `socket`.
    ///
    /// # Panics
    ///
    /// If the device has no queue, or more than the protocol's 256.
    #[must_use]
    pub fn new(socket: Socket, device: V, behind: B) -> Self {
        Self::with_memory(socket, |_| device, behind)
    }

    /// Like [`new`](Self::new), for a device that keeps a handle to guest memory, such as a
    /// [`virtqueue::AsyncServer`]. The handle follows the front end's memory tables.
    #[must_use]
    pub fn with_memory(
        socket: Socket,
        make_device: impl FnOnce(&GuestMemoryAtomic<Memory>) -> V,
        behind: B,
    ) -> Self {
        let memory = GuestMemoryAtomic::new(Memory::default());
        let device = make_device(&memory);
        let queues = device.identity().queues;
        Self {
            socket,
            session: Backend::new(queues.into(), device.offered()),
            memory,
            device,
            behind,
            features: None,
            rings: (0..queues).map(|_| Ring::default()).collect(),
            passed: Notifications::default(),
            waker: None,
            waiting: None,
            may_be_reset: false,
            is_disconnected: false,
            failure: None,
            start: Instant::now(),
        }
    }

    /// The notifications so far.
    #[must_use]
    pub fn passed(&self) -> &Notifications {
        &self.passed
    }

    /// Serves the front end until it disconnects.
    ///
    /// # Errors
    ///
    /// If the front end or the driver made an error.
    pub fn run(&mut self) -> Result<()> {
        while self.poll(&[])? {}
        Ok(())
    }

    /// Serves the device's pending work or, if there is none, waits for an event and handles it.
    /// Returns `false` once the front end has disconnected, and no request accesses its memory.
    ///
    /// The call also returns when one of `sources` is readable, such as a TAP device or an
    /// `io_uring`. That includes the time in which a stop or a reset waits for the device.
    ///
    /// # Errors
    ///
    /// If the front end or the driver made an error. That too waits for the requests in flight.
    pub fn poll(&mut self, sources: &[BorrowedFd<'_>]) -> Result<bool> {
        let is_running = self.handle_event(sources).unwrap_or_else(|error| {
            self.fail(error);
            self.end_session()
        });
        match self.failure.take_if(|_| !is_running) {
            Some(error) => {
                self.waiting = None;
                Err(error)
            }
            None => Ok(is_running),
        }
    }

    fn handle_event(&mut self, sources: &[BorrowedFd<'_>]) -> Result<bool> {
        let waker = self.waker()?;
        // This session holds one reference to the waker, and this call another.
        let can_wait = Arc::strong_count(&waker) > 2 || !sources.is_empty();
        if self.is_waiting_for(|event| matches!(event, Event::End)) {
            return self.wait_for_end(&waker, sources, can_wait);
        }
        self.reply_when_done(can_wait)?;
        let timeout = match self.serve()? {
            true => Some(Duration::ZERO),
            false => (self.device.next_deadline())
                .map(|deadline| Duration::from_nanos(deadline.saturating_sub(self.now()))),
        };
        let timeout = timeout.into_iter().chain(self.warn_if_overdue()).min();
        // Kicks of a disabled ring are handled when the ring is enabled.
        let rings = self.rings.iter().enumerate();
        let (indices, mut fds): (Vec<_>, Vec<_>) = rings
            .filter(|(index, _)| self.can_serve(*index))
            .filter_map(|(index, ring)| Some((index, ring.running.as_ref()?)))
            .map(|(index, ring)| (index, PollFd::new(&ring.kick, PollFlags::IN)))
            .unzip();
        // Without flags, `poll` still reports a disconnection.
        let messages = match self.waiting {
            Some(_) => PollFlags::empty(),
            None => PollFlags::IN,
        };
        fds.push(PollFd::new(&self.socket, messages));
        fds.push(PollFd::new(&*waker, PollFlags::IN));
        fds.extend(sources.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        retry_on_intr(|| poll(&mut fds, timeout.as_ref())).map_err(io::Error::from)?;
        let ready: Vec<_> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        self.is_disconnected |= fds[indices.len()].revents().contains(PollFlags::HUP);
        let (has_message, is_woken) = (ready[indices.len()], ready[indices.len() + 1]);
        if is_woken {
            waker.clear();
        }
        for (index, _) in indices.into_iter().zip(ready).filter(|(_, ready)| *ready) {
            self.take_kick(index)?;
        }
        if has_message && self.waiting.is_some() {
            self.is_disconnected = true;
            return Ok(self.end_session());
        }
        if has_message {
            // The message may stop a ring that has just been kicked.
            self.serve()?;
            let Some(message) = self.socket.message()? else {
                self.is_disconnected = true;
                return Ok(self.end_session());
            };
            let code = message.header.code;
            let report = |_: &_| log::error!("the front end's request {code} has failed");
            self.handle(message).inspect_err(report)?;
        }
        Ok(true)
    }

    /// Keeps the first error. It is logged at once, because its return waits for the device.
    fn fail(&mut self, error: ConnectionError) {
        if self.failure.is_none() {
            let causes = std::iter::successors(Some(&error as &dyn Error), |&cause| cause.source());
            let causes: Vec<_> = causes.map(ToString::to_string).collect();
            log::error!("the session ends: {}", causes.join(": "));
            self.failure = Some(error);
        }
    }

    fn can_serve(&self, ring: usize) -> bool {
        let is_remapping = self.is_waiting_for(|event| matches!(event, Event::Remap(_)));
        let is_suspended = is_remapping || self.may_be_reset || self.is_disconnected;
        self.session.is_enabled(ring) && !self.rings[ring].is_disowned && !is_suspended
    }

    fn waker(&mut self) -> Result<Arc<EventFdWaker>> {
        if let Some(waker) = &self.waker {
            return Ok(Arc::clone(waker));
        }
        let waker = Arc::new(EventFdWaker::new()?);
        self.device.set_waker(Arc::clone(&waker).into());
        Ok(Arc::clone(self.waker.insert(waker)))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn take_kick(&mut self, ring: usize) -> Result<()> {
        let ring = &mut self.rings[ring];
        // After a disconnection, the kick may be meant for another back end.
        if let Some(running) = ring.running.as_mut().filter(|_| !self.is_disconnected) {
            read(&running.kick, &mut [0; 8]).map_err(io::Error::from)?;
            running.queue.count_kick();
            ring.is_kicked = true;
            self.passed.kicks += 1;
        }
        Ok(())
    }

    /// Serves the rings that were kicked, and those that the device wants. Returns whether any made
    /// progress, or has more work.
    fn serve(&mut self) -> Result<bool> {
        let (now, memory) = (self.now(), self.memory.memory());
        let mut queues = ServedQueues {
            served: self,
            memory: &memory,
            has_progressed: false,
            error: None,
        };
        let kicked = queues.take_kicked(now);
        let pending = serve_queues(&mut queues, kicked, now);
        let is_busy = queues.has_progressed || pending == Pending::More;
        queues.error.map_or(Ok(is_busy), Err)
    }

    fn handle(&mut self, mut message: Message) -> Result<()> {
        let header = message.header;
        if [GET_CONFIG, SET_CONFIG].contains(&header.code) {
            return self.configure(&message);
        }
        hide(&mut message);
        let received = message.decode()?;
        let resets_owner = received.request == Request::ResetOwner;
        let is_driver_ok =
            matches!(received.request, Request::SetStatus(status) if status & DRIVER_OK != 0);
        let Outcome { effect, answer } =
            self.session
                .handle(received.request, received.needs_reply, received.descriptors)?;
        self.apply(effect)?;
        if resets_owner {
            self.disown_rings();
        }
        if is_driver_ok {
            // After a pause, the rings that were in use would have resumed by now.
            self.confirm_reset()?;
        }
        match (&mut self.waiting, answer.message(true)) {
            (Some(waiting), answer) => waiting.reply = answer,
            (None, Some(mut answer)) => {
                offer(header.code, &mut answer);
                self.socket.send(&answer, &[])?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles a request for the configuration space, which only the device can access.
    fn configure(&mut self, message: &Message) -> Result<()> {
        let mut part = Part::decode(&message.payload)?;
        if message.header.code == GET_CONFIG {
            self.device.read_config(part.offset.into(), &mut part.bytes);
            return self.socket.send(&part.message(GET_CONFIG, true), &[]);
        }
        // A paused driver writes nothing.
        self.confirm_reset()?;
        let (at, behind) = (part.offset.into(), &mut self.behind);
        self.device.configure(at, &part.bytes, behind);
        if message.header.needs_reply {
            let mut header = message.header;
            header.is_reply = true;
            header.needs_reply = false;
            self.socket.send(&header.message(&[0; 8]), &[])?;
        }
        Ok(())
    }

    /// Carries out the effect of a request, or begins to if that must wait for the device.
    fn apply(&mut self, effect: Effect<OwnedFd>) -> Result<()> {
        match effect {
            Effect::None | Effect::Error { .. } => {}
            Effect::Map(regions) => self.replace_memory(map(regions)?)?,
            Effect::Start { ring, setup, kick } => {
                let kick = kick.ok_or(ConnectionError::NoKick { ring })?;
                self.start(ring, &setup, kick)?;
            }
            Effect::Stop { ring } => self.wait_for(Event::Stop(ring)),
            Effect::Call { ring, call } => self.rings[ring].set_call(call, &mut self.passed)?,
            Effect::Enable {
                ring,
                enabled: true,
            } => {
                self.rings[ring].is_disowned = false;
                self.rings[ring].is_kicked = true;
            }
            Effect::Enable { ring, .. } => self.wait_for(Event::Disable(ring..ring + 1)),
            Effect::Reset => self.wait_for(Event::StatusZero),
        }
        Ok(())
    }

    /// Disables all rings, which is one of the two meanings that the protocol allows `RESET_OWNER`.
    fn disown_rings(&mut self) {
        for ring in &mut self.rings {
            ring.is_disowned = true;
        }
        self.wait_for(Event::Disable(0..self.rings.len()));
    }

    /// Returns the features that the front end has set, without the protocol's own bit.
    fn device_features(&self) -> u64 {
        self.session.features() & !VHOST_USER_F_PROTOCOL_FEATURES
    }

    /// Negotiates the device's features, which are not final until a ring starts. All rings share
    /// the same features.
    fn negotiate(&mut self) -> Result<()> {
        let features = self.device_features();
        if self.features.replace(features) != Some(features) && !self.device.negotiate(features) {
            return Err(ConnectionError::Features { features });
        }
        Ok(())
    }

    /// Starts a ring, which may already contain requests.
    fn start(&mut self, ring: usize, setup: &RingSetup, kick: OwnedFd) -> Result<()> {
        let memory = self.memory.memory().into_inner();
        let invalid = |source| ConnectionError::Ring { ring, source };
        let requested = queue_state(setup);
        let config = requested.activate().map_err(invalid)?;
        let areas = HostRing::new(&config, memory).map_err(|error| invalid(error.into()))?;
        let (queue, notify) =
            DeviceQueue::recover(&config, areas, requested.next_avail, Tracking::InOrder)
                .map_err(|source| ConnectionError::Recovery { ring, source })?;
        self.tell_pause_from_reset(ring, &queue)?;
        self.negotiate()?;
        self.rings[ring].running = Some(Running { queue, kick });
        self.rings[ring].is_disowned = false;
        self.rings[ring].is_kicked = true;
        // Only another back end can have lost an interrupt.
        if std::mem::replace(&mut self.rings[ring].has_run, true) {
            return Ok(());
        }
        self.rings[ring].report(notify, &mut self.passed)
    }

    /// Takes a new memory map at once if it only adds memory, and otherwise after a drain.
    fn replace_memory(&mut self, memory: Arc<Memory>) -> Result<()> {
        let current = self.memory.memory();
        let is_kept = |region: &GuestRegionMmap| {
            maps_same_bytes(&*current, &*memory, region.start_addr(), region.len())
        };
        if current.iter().all(is_kept) {
            return self.remap(&memory);
        }
        self.wait_for(Event::Remap(memory));
        Ok(())
    }

    /// Moves the running rings to a new memory map. Chains may stay in flight, unless the ring's
    /// guest-physical addresses have changed too.
    fn remap(&mut self, memory: &Arc<Memory>) -> Result<()> {
        let current = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        current.replace(Memory::clone(memory));
        for ring in 0..self.rings.len() {
            let Some(Running { queue, .. }) = &mut self.rings[ring].running else {
                continue;
            };
            let setup = self.session.ring(ring)?;
            if queue_state(&setup).config == *queue.config().config() {
                let moved = HostRing::new(queue.config(), Arc::clone(memory));
                let moved = moved.map_err(|source| ConnectionError::Ring {
                    ring,
                    source: source.into(),
                })?;
                queue.set_ring(moved);
                continue;
            }
            self.drain(ring)?;
            if let Some((base, kick)) = self.take_ring(ring)? {
                self.start(ring, &RingSetup { base, ..setup }, kick)?;
            }
        }
        Ok(())
    }
}
