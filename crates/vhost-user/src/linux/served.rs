//! Serves any virtio device that implements `Serve` on a vhost-user socket.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{read, retry_on_intr};
use virtqueue::recovery::RecoverableRing;
use virtqueue::serving::serve_queues;
use virtqueue::{DeviceQueue, HostRing, Identity, Pending, Serve};
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic};

use super::ConnectionError;
use super::config_space::{GET_CONFIG, Part, SET_CONFIG, hide, offer};
use super::memory::{Memory, map};
use super::ring::{base, queue_state};
use super::socket::{Message, Socket};
use crate::{Backend, Effect, Outcome, RingSetup, VHOST_USER_F_PROTOCOL_FEATURES};
use rings::{Ring, Running, ServedQueues};
use waker::EventFdWaker;

mod rings;
mod waker;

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
    /// The error that has ended the session. It is returned once no request accesses memory.
    failure: Option<ConnectionError>,
    /// The origin of the device's time.
    start: Instant,
}

#[derive(Debug)]
enum Waiting {
    /// This ring is being stopped.
    Stop(usize),
    /// This ring is being disabled. The reply follows, if the front end expects one.
    Disable(usize, Option<Vec<u8>>),
    /// The device is being reset. This is the reply, if the front end expects one.
    Reset(Option<Vec<u8>>),
    /// The front end has gone, or the session has failed. The rings may go to another session once
    /// this one has ended.
    Disconnect,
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
            self.failure.get_or_insert(error);
            self.disconnect()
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
        if matches!(self.waiting, Some(Waiting::Disconnect)) {
            return self.wait_after_disconnect(&waker, sources, can_wait);
        }
        self.reply_when_done(can_wait)?;
        let timeout = match self.serve()? {
            true => Some(Duration::ZERO),
            false => (self.device.next_deadline())
                .map(|deadline| Duration::from_nanos(deadline.saturating_sub(self.now()))),
        };
        // Kicks of a disabled ring are handled when the ring is enabled.
        let rings = self.rings.iter().enumerate();
        let (indices, mut fds): (Vec<_>, Vec<_>) = rings
            .filter(|(index, _)| self.session.is_enabled(*index))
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
        let (has_message, is_woken) = (ready[indices.len()], ready[indices.len() + 1]);
        if is_woken {
            waker.clear();
        }
        for (index, _) in indices.into_iter().zip(ready).filter(|(_, ready)| *ready) {
            self.take_kick(index)?;
        }
        if has_message && self.waiting.is_some() {
            return Ok(self.disconnect());
        }
        if has_message {
            // The message may stop a ring that has just been kicked.
            self.serve()?;
            let Some(message) = self.socket.message()? else {
                return Ok(self.disconnect());
            };
            self.handle(message)?;
        }
        Ok(true)
    }

    /// Drains all rings. Returns whether requests still access guest memory.
    fn disconnect(&mut self) -> bool {
        self.waiting = Some(Waiting::Disconnect);
        let mut is_busy = false;
        for ring in 0..self.rings.len() {
            is_busy |= match self.quiesce(ring) {
                Ok(is_quiet) => !is_quiet,
                // The requests of a broken ring access memory like any others.
                Err(error) => {
                    self.failure.get_or_insert(error);
                    self.accesses_memory(ring)
                }
            };
        }
        is_busy
    }

    fn wait_after_disconnect(
        &mut self,
        waker: &EventFdWaker,
        sources: &[BorrowedFd<'_>],
        can_wait: bool,
    ) -> Result<bool> {
        waker.clear();
        if !self.disconnect() || !can_wait {
            return Ok(false);
        }
        let mut fds = vec![PollFd::new(waker, PollFlags::IN)];
        fds.extend(sources.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
        retry_on_intr(|| poll(&mut fds, None)).map_err(io::Error::from)?;
        Ok(true)
    }

    fn waker(&mut self) -> Result<Arc<EventFdWaker>> {
        if let Some(waker) = &self.waker {
            return Ok(Arc::clone(waker));
        }
        let waker = Arc::new(EventFdWaker::new()?);
        self.device.set_waker(Arc::clone(&waker).into());
        Ok(Arc::clone(self.waker.insert(waker)))
    }

    /// Sends the reply that waits for the device, if the device is done. `can_wait` tells whether
    /// any event could make it return further chains.
    fn reply_when_done(&mut self, can_wait: bool) -> Result<()> {
        let reply = match &mut self.waiting {
            Some(Waiting::Stop(ring)) => {
                let ring = *ring;
                if !self.drain(ring)? && can_wait {
                    return Ok(());
                }
                let stopped = self.take_ring(ring)?.map(|(base, _)| base);
                let base = stopped.unwrap_or_else(|| self.session.base(ring));
                Some(self.session.stopped(ring, base))
            }
            Some(Waiting::Disable(ring, reply)) => {
                let ring = *ring;
                let reply = reply.clone();
                if !self.quiesce(ring)? && can_wait {
                    return Ok(());
                }
                reply
            }
            Some(Waiting::Reset(reply)) if self.device.resetting_queues() == 0 || !can_wait => {
                reply.take()
            }
            _ => return Ok(()),
        };
        self.waiting = None;
        reply.map_or(Ok(()), |reply| self.socket.send(&reply, &[]))
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn take_kick(&mut self, ring: usize) -> Result<()> {
        let ring = &mut self.rings[ring];
        if let Some(running) = &mut ring.running {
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

    /// Asks the device for the chains of a ring, and returns whether it has returned them all.
    fn drain(&mut self, ring: usize) -> Result<bool> {
        let Some(Running { queue, .. }) = &mut self.rings[ring].running else {
            return Ok(true);
        };
        let index = u16::try_from(ring).expect("a device has at most 256 rings");
        let memory = self.memory.memory();
        let notify = (self.device).drain(index, queue, &*memory, &mut self.behind)?;
        let is_drained = queue.outstanding() == 0;
        self.rings[ring].report(notify, &mut self.passed)?;
        Ok(is_drained)
    }

    /// Drains a ring, and returns whether its requests have stopped accessing memory. The device
    /// may keep chains that it uses only while it is served.
    fn quiesce(&mut self, ring: usize) -> Result<bool> {
        self.drain(ring)?;
        if self.accesses_memory(ring) {
            return Ok(false);
        }
        // A request may have been returned since the first call.
        self.drain(ring).map(|_| true)
    }

    fn accesses_memory(&self, ring: usize) -> bool {
        let index = u16::try_from(ring).expect("a device has at most 256 rings");
        self.device.resetting_queues() & Identity::queue_bit(index) != 0
    }

    /// Ends a drained ring. Returns its position and its eventfd if it was running.
    fn take_ring(&mut self, ring: usize) -> Result<Option<(u32, OwnedFd)>> {
        let Some(Running { queue, kick }) = self.rings[ring].running.take() else {
            return Ok(None);
        };
        Ok(Some((base(&queue.state()?), kick)))
    }

    fn handle(&mut self, mut message: Message) -> Result<()> {
        let header = message.header;
        if [GET_CONFIG, SET_CONFIG].contains(&header.code) {
            return self.configure(&message);
        }
        hide(&mut message);
        let received = message.decode()?;
        let Outcome { effect, answer } =
            self.session
                .handle(received.request, received.needs_reply, received.descriptors)?;
        self.apply(effect)?;
        match (&mut self.waiting, answer.message(true)) {
            (Some(Waiting::Reset(reply) | Waiting::Disable(_, reply)), answer) => *reply = answer,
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
            Effect::Map(regions) => self.remap(&map(regions)?)?,
            Effect::Start { ring, setup, kick } => {
                let kick = kick.ok_or(ConnectionError::NoKick { ring })?;
                self.start(ring, &setup, kick)?;
            }
            Effect::Stop { ring } => self.waiting = Some(Waiting::Stop(ring)),
            Effect::Call { ring, call } => self.rings[ring].set_call(call, &mut self.passed)?,
            Effect::Enable {
                ring,
                enabled: true,
            } => self.rings[ring].is_kicked = true,
            Effect::Enable { ring, .. } => self.waiting = Some(Waiting::Disable(ring, None)),
            Effect::Reset => {
                self.device.reset();
                self.features = None;
                for ring in &mut self.rings {
                    ring.reset();
                }
                self.waiting = Some(Waiting::Reset(None));
            }
        }
        Ok(())
    }

    /// Starts a ring, which may already contain requests.
    fn start(&mut self, ring: usize, setup: &RingSetup, kick: OwnedFd) -> Result<()> {
        let features = setup.features & !VHOST_USER_F_PROTOCOL_FEATURES;
        // Negotiate the device's features now, because they are not final until a ring starts. All
        // rings share the same features.
        if self.features.replace(features) != Some(features) && !self.device.negotiate(features) {
            return Err(ConnectionError::Features { features });
        }
        let memory = self.memory.memory().into_inner();
        let invalid = |source| ConnectionError::Ring { ring, source };
        let requested = queue_state(setup);
        let config = requested.activate().map_err(invalid)?;
        let areas = HostRing::new(&config, memory).map_err(|error| invalid(error.into()))?;
        let (queue, notify) = DeviceQueue::recover(&config, areas, requested.next_avail)
            .map_err(|source| ConnectionError::Recovery { ring, source })?;
        self.rings[ring].running = Some(Running { queue, kick });
        self.rings[ring].is_kicked = true;
        // Only another back end can have lost an interrupt.
        if std::mem::replace(&mut self.rings[ring].has_run, true) {
            return Ok(());
        }
        self.rings[ring].report(notify, &mut self.passed)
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
                queue.set_ring(RecoverableRing::new(queue.config(), moved));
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
