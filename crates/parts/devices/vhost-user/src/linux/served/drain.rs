//! The events that withdraw memory from the device, and therefore wait for its requests.

use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use virtqueue::serving::try_drain;
use virtqueue::{Identity, QueueError, Serve};
use vm_memory::GuestAddressSpace;

use super::pause::Stopped;
use super::{EventFdWaker, Memory, Result, Running, Served};

/// How long a wait lasts before it is first reported, and between later reports.
const FIRST_WARNING: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Waiting {
    event: Event,
    /// The reply, if the front end expects one.
    pub(super) reply: Option<Vec<u8>>,
    warn_at: Instant,
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    Stop(usize),
    Disable(Range<usize>),
    /// All rings stop, for a pause or a reset.
    StatusZero,
    /// This memory map, which lacks a part of the current one, takes effect.
    Remap(Arc<Memory>),
    /// The front end has gone, or the session has failed.
    End,
}

fn queue_index(ring: usize) -> u16 {
    u16::try_from(ring).expect("a device has at most 256 rings")
}

impl<V: Serve<B>, B> Served<V, B> {
    pub(super) fn wait_for(&mut self, event: Event) {
        self.waiting = Some(Waiting {
            event,
            reply: None,
            warn_at: Instant::now() + FIRST_WARNING,
        });
    }

    pub(super) fn is_waiting_for(&self, condition: impl FnOnce(&Event) -> bool) -> bool {
        (self.waiting.as_ref()).is_some_and(|waiting| condition(&waiting.event))
    }

    /// Finishes the event that waits for the device, if the device is done. `can_wait` tells
    /// whether anything could make it return further chains.
    pub(super) fn reply_when_done(&mut self, can_wait: bool) -> Result<()> {
        let Some(event) = self.waiting.as_ref().map(|waiting| waiting.event.clone()) else {
            return Ok(());
        };
        if self.is_disconnected {
            return Ok(());
        }
        let rings = self.rings_of(&event);
        let is_quiet = self.quiesce(rings.clone())?;
        let needs_all_chains = matches!(event, Event::Stop(_) | Event::StatusZero);
        let lacks_chains = needs_all_chains && rings.clone().any(|ring| self.outstanding(ring) > 0);
        if (!is_quiet || lacks_chains) && can_wait {
            return Ok(());
        }
        let mut reply = self.waiting.take().and_then(|waiting| waiting.reply);
        match event {
            Event::Stop(ring) => {
                let stopped = self.take_ring(ring)?.map(|(base, _)| base);
                let base = stopped.unwrap_or_else(|| self.session.base(ring));
                reply = Some(self.session.stopped(ring, base));
            }
            // Only a reset makes this device give up its chains.
            Event::StatusZero if lacks_chains => {
                self.rings.iter_mut().for_each(|ring| ring.running = None);
                self.reset_device();
            }
            Event::StatusZero => {
                for ring in rings {
                    self.take_ring(ring)?;
                    // QEMU 7.2 asks for the position only now.
                    if let Some(stopped) = self.rings[ring].stopped {
                        let _ = self.session.stopped(ring, stopped.base);
                    }
                }
                self.may_be_reset = true;
            }
            Event::Remap(memory) => {
                self.remap(&memory)?;
                // The driver does not kick for the chains that have been put back.
                self.rings.iter_mut().for_each(|ring| ring.is_kicked = true);
            }
            Event::Disable(_) | Event::End => {}
        }
        reply.map_or(Ok(()), |reply| self.socket.send(&reply, &[]))
    }

    /// Reports a long wait, which may be a slow disk or a device that will never return a request.
    /// Returns the time until the next report.
    pub(super) fn warn_if_overdue(&mut self) -> Option<Duration> {
        let waiting = self.waiting.as_ref()?;
        let now = Instant::now();
        if now < waiting.warn_at {
            return Some(waiting.warn_at - now);
        }
        let is_busy =
            |&ring: &usize| self.outstanding(ring) > 0 || self.resetting(ring..ring + 1) != 0;
        let rings: Vec<_> = self.rings_of(&waiting.event).filter(is_busy).collect();
        log::warn!(
            "the session cannot continue until the device has returned its requests of the rings \
             {rings:?}: a device must return those that wait for input in stop_queue or drain"
        );
        self.waiting.as_mut()?.warn_at = now + WARNING_INTERVAL;
        Some(WARNING_INTERVAL)
    }

    /// Does one step of the session's end. Returns whether requests still access guest memory.
    pub(super) fn end_session(&mut self) -> bool {
        if !self.is_waiting_for(|event| matches!(event, Event::End)) {
            self.wait_for(Event::End);
        }
        let rings = 0..self.rings.len();
        let is_quiet = self.quiesce(rings.clone()).unwrap_or_else(|error| {
            self.fail(error);
            // The requests of a broken ring access memory like any others.
            self.resetting(rings) == 0
        });
        !is_quiet
    }

    pub(super) fn wait_for_end(
        &mut self,
        waker: &EventFdWaker,
        sources: &[BorrowedFd<'_>],
        can_wait: bool,
    ) -> Result<bool> {
        waker.clear();
        if !self.end_session() || !can_wait {
            return Ok(false);
        }
        let timeout = self.warn_if_overdue();
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut fds = Vec::new();
        if !self.is_disconnected {
            // Without flags, `poll` reports only a disconnection.
            fds.push(PollFd::new(&self.socket, PollFlags::empty()));
        }
        fds.push(PollFd::new(waker, PollFlags::IN));
        fds.extend(sources.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
        retry_on_intr(|| poll(&mut fds, timeout.as_ref())).map_err(io::Error::from)?;
        self.is_disconnected |= !fds[0].revents().is_empty();
        Ok(true)
    }

    /// Asks the device for the chains of a ring, or cancels them if the ring may have another back
    /// end.
    pub(super) fn drain(&mut self, ring: usize) -> Result<()> {
        let Some(running) = &mut self.rings[ring].running else {
            return Ok(());
        };
        if self.is_disconnected {
            self.cancel(ring);
            return Ok(());
        }
        let queue = match running.checked_queue(ring) {
            Ok(queue) => queue,
            Err(error) => {
                self.cancel(ring);
                return Err(error);
            }
        };
        let memory = self.memory.memory();
        let notify = (self.device).drain(queue_index(ring), queue, &*memory, &mut self.behind)?;
        self.rings[ring].report(notify, &mut self.passed)
    }

    /// Ends a drained ring. Returns its position and its eventfd if it was running.
    pub(super) fn take_ring(&mut self, ring: usize) -> Result<Option<(u32, OwnedFd)>> {
        let Some(Running { mut queue, kick }) = self.rings[ring].running.take() else {
            return Ok(None);
        };
        queue.release().map_err(QueueError::from)?;
        let stopped = self.rings[ring].stopped.insert(Stopped::new(&queue)?);
        Ok(Some((stopped.base, kick)))
    }

    /// Ends a ring without writing to it. Its next back end executes the unfinished requests.
    fn cancel(&mut self, ring: usize) {
        let has_chains = self.outstanding(ring) > 0;
        self.rings[ring].running = None;
        if !has_chains {
            return;
        }
        if self.device.can_reset_queues() {
            self.device.reset_queue(queue_index(ring));
        } else {
            // The device forgets the chains of its other rings too.
            self.rings.iter_mut().for_each(|ring| ring.running = None);
            self.reset_device();
        }
    }

    /// Drains rings, and returns whether their requests have stopped accessing memory. The device
    /// may keep chains that it uses only while it is served.
    fn quiesce(&mut self, rings: Range<usize>) -> Result<bool> {
        let mut first_error = None;
        let drain = |served: &mut Self| {
            for ring in rings.clone() {
                if let Err(error) = served.drain(ring) {
                    first_error.get_or_insert(error);
                }
            }
        };
        let is_quiet = try_drain(self, drain, |served| served.resetting(rings.clone()));
        first_error.map_or(Ok(is_quiet), Err)
    }

    fn rings_of(&self, event: &Event) -> Range<usize> {
        match event {
            Event::Stop(ring) => *ring..ring + 1,
            Event::Disable(rings) => rings.clone(),
            Event::StatusZero | Event::Remap(_) | Event::End => 0..self.rings.len(),
        }
    }

    fn outstanding(&self, ring: usize) -> u16 {
        let running = self.rings[ring].running.as_ref();
        running.map_or(0, |running| running.queue.outstanding())
    }

    /// Returns the bits of those `rings` whose requests may still access memory.
    fn resetting(&self, rings: Range<usize>) -> u64 {
        let bits = rings.map(|ring| Identity::queue_bit(queue_index(ring)));
        self.device.resetting_queues() & bits.fold(0, |mask, bit| mask | bit)
    }
}
