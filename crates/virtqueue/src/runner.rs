//! A device with its backend, as a transport runs it.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use vm_memory::GuestMemory;

use crate::features::{EVENT_IDX, IN_ORDER, INDIRECT_DESC, RING_PACKED, VERSION_1};
use crate::flight::Flight;
use crate::kept::Returns;
use crate::retries::Retries;
use crate::serve::Turn;
use crate::{Chain, Device, DeviceQueue, Identity, Notify, QueueError, Ring, VirtioDevice};

/// The ring features that cost no device anything. `IN_ORDER` would let a slow request delay
/// others.
const RING_FEATURES: u64 = INDIRECT_DESC | EVENT_IDX | RING_PACKED;

/// Runs the device `D` with its backend `B` for a transport, to which it is the [`VirtioDevice`].
///
/// It negotiates the ring's features, knows which queues need a round without a kick, and holds
/// back a reset, a stop or a snapshot until the device has returned the requests that it has kept.
#[derive(Debug)]
pub struct Runner<D, B = ()> {
    /// The device.
    pub device: D,
    /// The device's backend.
    pub backend: B,
    lanes: Vec<Lane>,
    retries: Retries,
}

/// What the runner knows of one queue.
#[derive(Debug)]
struct Lane {
    returns: Arc<Returns>,
    /// Whether the device has ever kept a request. Until then, `returns` need not be locked.
    has_kept: bool,
    /// Whether the queue may hold requests for which the driver will not kick.
    is_left_behind: Cell<bool>,
    /// Whether the queue has had no round since the negotiation.
    is_new: bool,
    /// Whether the queue is being drained.
    is_stopped: bool,
}

impl<D: Device<B>, B> Runner<D, B> {
    /// Pairs `device` with `backend`.
    ///
    /// # Panics
    ///
    /// Panics if the device has more than [`Identity::QUEUE_LIMIT`] queues.
    pub fn new(device: D, backend: B) -> Self {
        let identity = device.identity();
        identity.assert_within_limit();
        let lane = |_| Lane {
            returns: Returns::new(Waker::noop().clone()),
            has_kept: false,
            is_left_behind: Cell::new(false),
            is_new: false,
            is_stopped: false,
        };
        Self {
            device,
            backend,
            lanes: (0..identity.queues).map(lane).collect(),
            retries: Retries::default(),
        }
    }

    /// Sets the transport's waker. After a wake-up, the transport asks [`wants`](Self::wants), and
    /// checks whether a reset or a drain has ended.
    pub fn set_waker(&mut self, waker: &Waker) {
        for lane in &self.lanes {
            lane.returns.set_waker(waker.clone());
        }
        self.device.set_waker(waker);
    }

    /// Runs a round on queue `index`, and returns whether to interrupt the driver. The transport
    /// calls this after a kick, and while [`wants`](Self::wants) names the queue, as
    /// [`serve_queues`](crate::serving::serve_queues) does. `now` is in nanoseconds.
    ///
    /// # Errors
    ///
    /// As [`DeviceQueue::serve`].
    #[inline(always)]
    pub fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        now: u64,
    ) -> Result<Notify, QueueError> {
        let Some(lane) = self.lanes.get_mut(usize::from(index)) else {
            return Ok(Notify::Idle);
        };
        queue.attach(&lane.returns);
        let served = queue.serve(index, &mut self.device, memory, &mut self.backend, now);
        lane.has_kept |= queue.flight().is_some_and(|it| it.keeper.is_active());
        lane.is_left_behind.set(queue.is_left_behind);
        lane.is_new = false;
        lane.is_stopped = false;
        served
    }

    /// Returns a [bitmask](Identity::queue_bit) of the queues that need a round even without a
    /// kick.
    pub fn wants(&self) -> u64 {
        let wanted = self.mask(|index, lane| {
            let is_ready = || self.device.is_ready(index, &self.backend);
            // A driver may fill a receive queue before the device runs, and never kick for that.
            if lane.is_new && !is_ready() {
                lane.is_left_behind.set(true);
            }
            lane.is_left_behind.get() && is_ready() || lane.has_kept && lane.returns.has_returned()
        });
        wanted | self.device.wants(&self.backend)
    }

    /// Returns the time, in nanoseconds, at which the queues need a round even without an event.
    /// That is the [device's deadline](Device::next_deadline), or the next retry.
    pub fn next_deadline(&self) -> Option<u64> {
        let retry = self.retries.next_at();
        retry.into_iter().chain(self.device.next_deadline()).min()
    }

    /// Plans a further round while requests wait for the device, which may become ready without
    /// telling anyone. The wait doubles from 1 ms to 1 s for as long as no request is served.
    pub fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        let has_waiting = self
            .lanes
            .iter()
            .any(|lane| lane.is_left_behind.get() || lane.has_kept && lane.returns.is_refusing());
        self.retries.schedule(now, has_progressed, has_waiting);
    }

    /// Returns whether the device has kept requests that the driver has not got back.
    pub fn has_kept_requests(&self) -> bool {
        let is_busy = |returns: &Returns| returns.in_flight() > 0 || returns.has_returned();
        self.mask(|_, lane| lane.has_kept && is_busy(&lane.returns)) != 0
    }

    /// Takes note of a queue that was restored without a kick, by a transport that saves its kicks.
    pub fn resume<R: Ring>(&mut self, index: u16, queue: &DeviceQueue<R>) {
        if let Some(lane) = self.lanes.get_mut(usize::from(index)) {
            lane.is_left_behind.set(!queue.kicks_enabled());
            lane.is_new = false;
        }
    }

    /// Asks the device for its requests, because queue `index` is about to be stopped, disabled or
    /// saved, or to lose its access to memory. The device gets no new request.
    ///
    /// The transport calls this again after each wake-up and deadline, until no chain is
    /// [outstanding](DeviceQueue::outstanding). A later [`serve`](Self::serve) resumes the queue.
    ///
    /// # Errors
    ///
    /// As [`DeviceQueue::serve`], once the device keeps no request.
    pub fn drain<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        now: u64,
    ) -> Result<Notify, QueueError> {
        let Some(lane) = self.lanes.get_mut(usize::from(index)) else {
            return Ok(Notify::Idle);
        };
        queue.attach(&lane.returns);
        lane.returns.await_next_return();
        lane.is_stopped = true;
        lane.is_left_behind.set(true);
        self.device.stop_queue(index, &mut self.backend);
        let notify = queue.drain()?;
        if queue.error().is_some() || !queue.flight().is_some_and(Flight::has_waiting) {
            return Ok(notify);
        }
        // Postponed and recovered requests cannot go back to the ring, so they must be finished.
        let turn = Turn {
            index,
            now,
            memory,
            is_draining: true,
            accepts: |_: &Chain| true,
        };
        let retried = queue.run_round(&turn, &mut self.device, &mut self.backend);
        lane.has_kept |= queue.flight().is_some_and(|it| it.keeper.is_active());
        self.device.stop_queue(index, &mut self.backend);
        Ok(notify
            .or(retried.unwrap_or(Notify::Idle))
            .or(queue.drain()?))
    }

    /// Cancels the requests that the device has kept of queue `index`, and asks it to drop them.
    /// Nothing is written to the ring.
    pub fn cancel(&mut self, index: u16) {
        if let Some(lane) = self.lanes.get_mut(usize::from(index)) {
            lane.returns.cancel();
            lane.is_left_behind.set(false);
            self.device.stop_queue(index, &mut self.backend);
        }
    }

    /// Returns a bitmask of the queues that satisfy `condition`.
    fn mask(&self, condition: impl Fn(u16, &Lane) -> bool) -> u64 {
        let lanes = (0..).zip(&self.lanes);
        let chosen = lanes.filter(|(index, lane)| condition(*index, lane));
        chosen.fold(0, |mask, (index, _)| mask | Identity::queue_bit(index))
    }
}

impl<D: Device<B>, B> VirtioDevice for Runner<D, B> {
    fn offered(&self) -> u64 {
        let offered = self.device.offered();
        let has_chosen = offered & (RING_FEATURES | IN_ORDER) != 0;
        offered | VERSION_1 | if has_chosen { 0 } else { RING_FEATURES }
    }

    fn negotiate(&mut self, features: u64) -> bool {
        let is_accepted = self.device.negotiate(features & self.device.offered());
        self.lanes
            .iter_mut()
            .for_each(|lane| lane.is_new = is_accepted);
        is_accepted
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.device.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.device.configure(offset, data, &mut self.backend);
    }

    fn plain_config(&self) -> Range<u64> {
        self.device.plain_config()
    }

    fn reset(&mut self) {
        (0..self.device.identity().queues).for_each(|index| self.cancel(index));
        self.lanes.iter_mut().for_each(|lane| lane.is_new = false);
        self.device.reset();
    }

    fn can_reset_queues(&self) -> bool {
        self.device.can_reset_queues()
    }

    fn reset_queue(&mut self, index: u16) {
        self.cancel(index);
        self.device.reset_queue(index);
    }

    fn resetting_queues(&self) -> u64 {
        let draining = self.mask(|_, lane| match lane.is_stopped {
            true => lane.has_kept && lane.returns.in_flight() > 0,
            false => lane.has_kept && lane.returns.has_cancelled(),
        });
        draining | self.device.resetting_queues()
    }
}
