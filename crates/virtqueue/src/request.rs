//! A queue handle whose requests own their memory, and can be completed on any thread.
//!
//! Only the transport accesses the ring. It moves available chains to the handle, and takes
//! completed ones from it, so it always knows when a queue can be stopped, reset or saved.

use std::collections::VecDeque;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::task::Waker;
use std::{fmt, io, mem};

use parking_lot::{Mutex, MutexGuard};
use vm_memory::{GuestMemory, Permissions};

use crate::chain::byte_ranges;
use crate::in_flight::{InFlight, OwnedChain};
use crate::iovec::{IoVec, OwnedIoVecs};
use crate::{
    Chain, ChainReader, ChainWriter, DeviceQueue, Notify, QueueError, RequestMemory, Ring,
};

/// A device's own handle to one of its queues. Clones refer to the same queue, and stay valid when
/// the queue is stopped, restarted or reset.
///
/// An [`AsyncServer`](crate::AsyncServer) passes these handles to its device.
pub struct RequestQueue<M>(Arc<Shared<M>>);

struct Shared<M> {
    memory: M,
    state: Mutex<State>,
}

struct State {
    chains: InFlight,
    /// The serial number of the queue to which `chains` belong.
    queue_serial: Option<u64>,
    /// Chains that the device has not popped yet, oldest first. They are the ring's newest chains.
    available: VecDeque<OwnedChain>,
    /// Chains that the device has completed, with their used lengths.
    completed: Vec<(OwnedChain, u32)>,
    /// Number of requests that the device holds, apart from cancelled ones.
    held: usize,
    /// Number of requests that the device still holds from before a reset.
    cancelled: usize,
    /// The id of a request that the device dropped or completed wrongly.
    abandoned: Option<u16>,
    is_stopped: bool,
    /// Number of running calls of `batch`.
    batches: usize,
    /// Whether requests have been returned since the last `publish`.
    is_publish_due: bool,
    waker: Waker,
    /// Empty lists for reuse, so that a request does not allocate.
    spare_iovecs: Vec<OwnedIoVecs>,
}

/// A descriptor chain in flight, together with the guest memory that holds its buffers. It
/// dereferences to [`Chain`].
///
/// A request can be sent to another thread, or be kept with an `io_uring` operation. Its memory
/// stays mapped when the memory map changes, and an IOMMU does not confirm the invalidation of
/// the ranges that it has accessed or mapped. The transport does not confirm a stop or a reset
/// until the request has been returned.
///
/// Return each request with [`complete`](Self::complete), even if it failed. Dropping a request
/// that is not [cancelled](Self::is_cancelled) stops the queue with an error, because the driver
/// would otherwise wait forever.
#[must_use = "dropping a request stops its queue"]
pub struct Request<M: RequestMemory> {
    queue: RequestQueue<M>,
    /// This is `None` only while the request is being dropped.
    parts: Option<(OwnedChain, M::Pinned)>,
    iovecs: OwnedIoVecs,
    /// The used length, once the request has been completed.
    written: Option<u32>,
}

impl<M: RequestMemory> RequestQueue<M> {
    /// Returns the next request, or `None` if there is none or the queue is not running.
    pub fn pop(&self) -> Option<Request<M>> {
        self.pop_if(|_, _| true)
    }

    /// Like [`pop`](Self::pop), but leaves the next request available unless `accepts` returns
    /// `true` for its chain and its memory. The queue is locked during that call.
    pub(crate) fn pop_if(
        &self,
        accepts: impl FnOnce(&Chain, &M::Pinned) -> bool,
    ) -> Option<Request<M>> {
        let mut state = self.0.state.lock();
        if state.is_stopped || state.abandoned.is_some() {
            return None;
        }
        let next = state.available.front()?;
        let pinned = self.0.memory.pin();
        if !accepts(next, &pinned) {
            self.0.memory.release(pinned, &[]);
            return None;
        }
        let chain = state.available.pop_front()?;
        state.held += 1;
        let iovecs = state.spare_iovecs.pop().unwrap_or_default();
        drop(state);
        Some(Request {
            queue: self.clone(),
            parts: Some((chain, pinned)),
            iovecs,
            written: None,
        })
    }
}

impl<M> RequestQueue<M> {
    /// Calls `work`, and publishes the requests that are completed in the meantime together, with
    /// at most one interrupt. `work` should not wait, because it delays other threads' completions.
    pub fn batch<T>(&self, work: impl FnOnce() -> T) -> T {
        /// Ends the batch even if `work` panics.
        struct Batch<'q, M>(&'q RequestQueue<M>);
        impl<M> Drop for Batch<'_, M> {
            fn drop(&mut self) {
                let mut state = self.0.0.state.lock();
                state.batches -= 1;
                unlock_and_wake(state);
            }
        }

        self.0.state.lock().batches += 1;
        let _batch = Batch(self);
        work()
    }

    /// Returns the number of requests that the device holds, including cancelled ones.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        let state = self.0.state.lock();
        state.held + state.cancelled
    }
}

/// The transport's side of the handle.
impl<M> RequestQueue<M> {
    /// Creates an empty queue. `waker` is woken when the device has returned requests.
    pub(crate) fn new(memory: M, waker: Waker) -> Self {
        let state = Mutex::new(State {
            chains: InFlight::new(),
            queue_serial: None,
            available: VecDeque::new(),
            completed: Vec::new(),
            held: 0,
            cancelled: 0,
            abandoned: None,
            is_stopped: false,
            batches: 0,
            is_publish_due: false,
            waker,
            spare_iovecs: Vec::new(),
        });
        Self(Arc::new(Shared { memory, state }))
    }

    pub(crate) fn set_waker(&self, waker: Waker) {
        self.0.state.lock().waker = waker;
    }

    /// Cancels the requests of an earlier queue, if the transport has replaced it with `queue`.
    pub(crate) fn attach<R>(&self, queue: &DeviceQueue<R>) {
        let earlier = self.0.state.lock().queue_serial.replace(queue.serial);
        if earlier != Some(queue.serial) {
            self.reset();
        }
    }

    /// Makes the chains in the ring available to the device, and enables kicks. Returns whether the
    /// device can pop a request. This also ends a stop.
    pub(crate) fn fill<R: Ring>(&self, queue: &mut DeviceQueue<R>) -> Result<bool, QueueError> {
        let state = &mut *self.0.state.lock();
        state.is_stopped = false;
        // The loop is bounded by the queue size, because nothing is published while it runs.
        while let Some(chain) = state.chains.pop(queue)? {
            state.available.push_back(chain);
        }
        Ok(!state.available.is_empty())
    }

    /// Returns the completed chains to the driver.
    pub(crate) fn publish<R: Ring>(
        &self,
        queue: &mut DeviceQueue<R>,
    ) -> Result<Notify, QueueError> {
        let state = &mut *self.0.state.lock();
        state.is_publish_due = false;
        for (chain, written) in state.completed.drain(..) {
            // The chain and its length have been checked, and `flush` reports a fault of the ring.
            let _ = state.chains.complete(queue, chain, written);
        }
        let notify = state.chains.flush(queue)?;
        if let (Some(head), None) = (state.abandoned, queue.error()) {
            queue.fail(QueueError::HeadInFlight { head });
        }
        // Deliver an interrupt first. The error is sticky, so the next call reports it.
        match queue.error() {
            Some(error) if !notify.is_due() => Err(error),
            error => {
                state.is_publish_due = error.is_some();
                Ok(notify)
            }
        }
    }

    /// Returns whether there are completions that no batch defers, or a stop that must be ended.
    pub(crate) fn needs_serving(&self) -> bool {
        let state = self.0.state.lock();
        state.is_stopped || state.batches == 0 && state.is_publish_due
    }

    /// Keeps the device from popping requests until the next [`fill`](Self::fill).
    pub(crate) fn stop(&self) {
        self.0.state.lock().is_stopped = true;
    }

    /// Stops the queue, returns the chains that the device has not popped to the ring, and
    /// publishes those that it has completed. To stop the queue's DMA, the transport calls this
    /// after each wake-up, while the queue [is draining](Self::is_draining).
    pub(crate) fn drain<R: Ring>(&self, queue: &mut DeviceQueue<R>) -> Result<Notify, QueueError> {
        let mut state = self.0.state.lock();
        state.is_stopped = true;
        while let Some(chain) = state.available.pop_back() {
            state.chains.put_back(queue, chain);
        }
        // If the device holds nothing now, `publish` finds all that it has completed.
        let is_idle = state.held + state.cancelled == 0;
        drop(state);
        match self.publish(queue) {
            // The driver learns of the failure later, so that the transport keeps waiting.
            Err(_) if !is_idle => Ok(Notify::Idle),
            published => {
                queue.is_abandoned |= is_idle && queue.error().is_some() && queue.outstanding() > 0;
                published
            }
        }
    }

    /// Returns whether requests from before a reset or a stop may still access guest memory.
    pub(crate) fn is_draining(&self) -> bool {
        let state = self.0.state.lock();
        state.cancelled > 0 || state.is_stopped && state.held > 0
    }

    /// Returns the buffers of the requests that have been popped and not yet published.
    #[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
    pub(crate) fn popped_buffers(&self) -> Vec<crate::Segment> {
        let state = self.0.state.lock();
        let first_available = state.available.front();
        let end = first_available.map_or(u64::MAX, |chain| state.chains.sequence(chain));
        let records = state.chains.records.iter();
        let popped = records.filter(|record| record.head.is_some() && record.sequence < end);
        let chains = popped.map(|record| &record.shared.chain);
        let buffers = chains.flat_map(|chain| chain.readable().iter().chain(chain.writable()));
        buffers.copied().collect()
    }

    /// Forgets all chains, and cancels the requests that the device holds.
    pub(crate) fn reset(&self) {
        let state = &mut *self.0.state.lock();
        mem::replace(&mut state.chains, InFlight::new()).cancel();
        state.available.clear();
        state.completed.clear();
        state.cancelled += mem::take(&mut state.held);
        (state.abandoned, state.is_publish_due) = (None, false);
    }
}

/// Wakes the transport if it has work. The waker may use the queue, so it runs without the lock.
fn unlock_and_wake(state: MutexGuard<'_, State>) {
    if state.is_publish_due && state.batches == 0 {
        let waker = state.waker.clone();
        drop(state);
        waker.wake();
    }
}

impl<M: RequestMemory> Request<M> {
    /// Returns the chain's id (see [`Head::id`](crate::Head::id)).
    #[must_use]
    pub fn id(&self) -> u16 {
        self.parts().0.id()
    }

    /// Returns the memory that holds the buffers.
    #[must_use]
    pub fn memory(&self) -> &M::Memory {
        &self.parts().1
    }

    /// Returns a stream over the readable buffers.
    #[must_use]
    pub fn reader(&self) -> ChainReader<'_, '_, M::Memory> {
        Chain::reader(self, self.memory())
    }

    /// Returns a stream over the writable buffers.
    #[must_use]
    pub fn writer(&self) -> ChainWriter<'_, '_, M::Memory> {
        Chain::writer(self, self.memory())
    }

    /// Returns the host addresses of a byte range of the readable buffers, for `pwritev` or
    /// `io_uring`.
    ///
    /// The addresses stay valid until the request is returned. The list itself stays at its address
    /// until then, even if the request is moved, unless a range is mapped again.
    ///
    /// # Errors
    ///
    /// Fails if the range exceeds the buffers, if a buffer is outside guest memory, or if an IOMMU
    /// denies the access.
    pub fn map_readable(&mut self, bytes: Range<u64>) -> io::Result<&[IoVec]> {
        self.map(bytes, Permissions::Read)
    }

    /// Like [`map_readable`](Self::map_readable), for the writable buffers and `preadv`. Their
    /// pages are marked as dirty when the request is returned.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as `map_readable`.
    pub fn map_writable(&mut self, bytes: Range<u64>) -> io::Result<&[IoVec]> {
        self.map(bytes, Permissions::Write)
    }

    /// Returns whether the queue has been reset, or its transport dropped. The device should then
    /// drop the request as soon as no I/O uses its buffers.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.parts().0.is_cancelled()
    }

    /// Returns the request to the driver, and interrupts the driver if it has asked for that. All
    /// I/O on the buffers must have finished. A cancelled request is only dropped.
    ///
    /// `written` is the number of bytes written, counted from the start of the writable buffers. A
    /// number that exceeds their length stops the queue with an error.
    pub fn complete(mut self, written: u32) {
        self.written = Some(written);
    }

    /// Undoes the pop of a request that the device has not used, such as a receive buffer.
    ///
    /// # Errors
    ///
    /// Returns the request if a later one has been popped and not put back. Complete it instead.
    pub fn put_back(mut self) -> Result<(), Self> {
        let queue = self.queue.clone();
        let mut state = queue.0.state.lock();
        if self.is_cancelled() {
            drop(state);
            return Ok(());
        }
        if state.chains.popped_after(&self.parts().0) != state.available.len() as u64 {
            return Err(self);
        }
        let (chain, pinned) = self.parts.take().expect("the request is in flight");
        self.iovecs.clear();
        queue.0.memory.release(pinned, &[]);
        state.available.push_front(chain);
        state.held -= 1;
        state.is_publish_due |= state.is_stopped;
        unlock_and_wake(state);
        Ok(())
    }

    fn parts(&self) -> &(OwnedChain, M::Pinned) {
        self.parts.as_ref().expect("the request is in flight")
    }

    fn map(&mut self, bytes: Range<u64>, access: Permissions) -> io::Result<&[IoVec]> {
        let (chain, memory) = self.parts.as_ref().expect("the request is in flight");
        let (buffers, length) = match access {
            Permissions::Read => (chain.readable(), chain.readable_bytes()),
            _ => (chain.writable(), chain.writable_bytes()),
        };
        if bytes.start > bytes.end || bytes.end > length {
            let message = format!("the range {bytes:?} exceeds the request's {length} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let count = usize::try_from(bytes.end - bytes.start).map_err(io::Error::other)?;
        self.iovecs.start_list();
        for (address, length) in byte_ranges(buffers, bytes.start, count) {
            let slices = memory.get_slices(address, length, access);
            for slice in slices.map_err(io::Error::other)? {
                self.iovecs.push(&slice.map_err(io::Error::other)?, access);
            }
        }
        Ok(self.iovecs.as_slice())
    }
}

impl<M: RequestMemory> Drop for Request<M> {
    fn drop(&mut self) {
        let Some((chain, pinned)) = self.parts.take() else {
            return;
        };
        // Pages must be dirty, and the IOMMU released, before the transport can confirm a stop.
        self.iovecs.clear();
        self.queue.0.memory.release(pinned, chain.writable());
        let mut state = self.queue.0.state.lock();
        state.spare_iovecs.push(mem::take(&mut self.iovecs));
        if chain.is_cancelled() {
            state.cancelled -= 1;
            let waker = state.waker.clone();
            drop(state);
            return waker.wake();
        }
        state.is_publish_due = true;
        state.held -= 1;
        let (id, writable) = (chain.id(), chain.writable_bytes());
        match self.written {
            Some(written) if u64::from(written) <= writable => {
                state.completed.push((chain, written));
            }
            written => {
                match written {
                    Some(written) => log::error!(
                        "the device wrote {written} bytes to request {id}, which has {writable}"
                    ),
                    None => log::error!("the device dropped request {id} without completing it"),
                }
                state.abandoned.get_or_insert(id);
            }
        }
        unlock_and_wake(state);
    }
}

impl<M: RequestMemory> Deref for Request<M> {
    type Target = Chain;

    fn deref(&self) -> &Chain {
        &self.parts().0
    }
}

impl<M> Clone for RequestQueue<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> fmt::Debug for RequestQueue<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestQueue")
            .field("in_flight", &self.in_flight())
            .finish_non_exhaustive()
    }
}

impl<M: RequestMemory> fmt::Debug for Request<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("id", &self.id())
            .field("readable", &self.readable())
            .field("writable", &self.writable())
            .finish_non_exhaustive()
    }
}
