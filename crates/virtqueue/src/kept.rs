//! Requests that own their memory, and can be completed on any thread.
//!
//! Only the transport accesses the ring. A returned request goes to a list from which the transport
//! takes it, so the transport always knows when a queue can be stopped, reset or saved.

use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::{fmt, io, mem};

use parking_lot::{Mutex, MutexGuard};
use vm_memory::{GuestMemory, Permissions};

use crate::chain::byte_ranges;
use crate::iovec::{IoVec, OwnedIoVecs};
use crate::{Chain, ChainReader, ChainWriter, RequestMemory};

/// A request that its device has [kept](crate::Request::keep), together with the guest memory that
/// holds its buffers. It dereferences to [`Chain`].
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
pub struct KeptRequest<M: RequestMemory> {
    returns: Arc<Returns>,
    generation: u64,
    slot: usize,
    id: u16,
    memory: M,
    /// This is `None` only while the request is being dropped.
    parts: Option<Parts<M>>,
    iovecs: OwnedIoVecs,
    fate: Fate,
}

struct Parts<M: RequestMemory> {
    chain: Arc<Chain>,
    pinned: M::Pinned,
}

/// How a device has returned a kept request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fate {
    /// This many bytes were written.
    Completed(u32),
    PutBack,
    Dropped,
}

/// The place to which the kept requests of one queue return. It outlives resets of the queue.
#[derive(Debug)]
pub(crate) struct Returns {
    /// Requests of an earlier generation are cancelled. It changes only under the lock.
    generation: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The slots of the returned requests.
    returned: Vec<(usize, Fate)>,
    /// Number of requests that the device holds, apart from cancelled ones.
    held: usize,
    /// Number of requests that the device still holds from before a reset.
    cancelled: usize,
    /// Number of running rounds and batches. They defer the wake-up.
    batches: usize,
    /// Whether requests have been returned since the transport has last published.
    is_due: bool,
    /// Whether the last request was put back. Further ones then wait for an event or a retry, since
    /// a wake-up would only make the device refuse them again.
    is_refusing: bool,
    waker: Waker,
    /// Empty lists for reuse, so that a request does not allocate.
    spare_iovecs: Vec<OwnedIoVecs>,
}

impl Returns {
    /// `waker` is woken when the device has returned requests.
    pub(crate) fn new(waker: Waker) -> Arc<Self> {
        Arc::new(Self {
            generation: AtomicU64::new(0),
            state: Mutex::new(State {
                returned: Vec::new(),
                held: 0,
                cancelled: 0,
                batches: 0,
                is_due: false,
                is_refusing: false,
                waker,
                spare_iovecs: Vec::new(),
            }),
        })
    }

    pub(crate) fn set_waker(&self, waker: Waker) {
        self.state.lock().waker = waker;
    }

    /// Returns the number of requests that the device holds, including cancelled ones.
    pub(crate) fn in_flight(&self) -> usize {
        let state = self.state.lock();
        state.held + state.cancelled
    }

    pub(crate) fn has_cancelled(&self) -> bool {
        self.state.lock().cancelled > 0
    }

    pub(crate) fn has_returned(&self) -> bool {
        !self.state.lock().returned.is_empty()
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.state.lock().is_refusing
    }

    /// Makes the next request wake the transport even if it is put back. Each step of a drain needs
    /// that.
    pub(crate) fn await_next_return(&self) {
        self.state.lock().is_refusing = false;
    }

    /// Cancels the requests that the device holds, and forgets those that it has returned.
    pub(crate) fn cancel(&self) {
        let state = &mut *self.state.lock();
        self.generation.fetch_add(1, Ordering::Relaxed);
        state.returned.clear();
        state.is_refusing = false;
        state.cancelled += mem::take(&mut state.held);
    }

    /// Calls `work`, and wakes the transport once for all requests that are returned meanwhile.
    #[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
    pub(crate) fn batch<T>(&self, work: impl FnOnce() -> T) -> T {
        /// Ends the batch even if `work` panics.
        struct End<'r>(&'r Returns);
        impl Drop for End<'_> {
            fn drop(&mut self) {
                let mut state = self.0.state.lock();
                state.batches -= 1;
                unlock_and_wake(state);
            }
        }

        self.state.lock().batches += 1;
        let _end = End(self);
        work()
    }

    #[inline]
    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }
}

/// Wakes the transport if it has work. The waker may use the queue, so it runs without the lock.
fn unlock_and_wake(mut state: MutexGuard<'_, State>) {
    if state.batches == 0 && mem::take(&mut state.is_due) {
        let waker = state.waker.clone();
        drop(state);
        waker.wake();
    }
}

/// A running queue's side of its kept requests. Dropping it cancels them. `T` is what the queue
/// needs to complete one.
#[derive(Debug)]
pub(crate) struct Keeper<T> {
    returns: Arc<Returns>,
    generation: u64,
    slots: Vec<Slot<T>>,
    free: Vec<usize>,
    /// Returned requests that the queue has yet to take, newest first.
    returned: Vec<(usize, Fate)>,
    /// Whether the running round counts as a batch.
    defers_wake_up: bool,
}

#[derive(Debug)]
struct Slot<T> {
    chain: Arc<Chain>,
    ticket: Option<T>,
}

impl<T> Keeper<T> {
    pub(crate) fn new(returns: Arc<Returns>) -> Self {
        Self {
            generation: returns.generation(),
            returns,
            slots: Vec::new(),
            free: Vec::new(),
            returned: Vec::new(),
            defers_wake_up: false,
        }
    }

    /// Returns whether requests return to `returns`, and have not been cancelled.
    #[inline(always)]
    pub(crate) fn is_attached(&self, returns: &Arc<Returns>) -> bool {
        Arc::ptr_eq(returns, &self.returns) && returns.generation() == self.generation
    }

    pub(crate) fn returns(&self) -> &Returns {
        &self.returns
    }

    /// Returns whether a request has been kept, and not taken back.
    #[inline(always)]
    pub(crate) fn is_active(&self) -> bool {
        self.free.len() < self.slots.len()
    }

    /// Returns the chains of those requests.
    #[cfg(all(feature = "vhost-user-backend", target_os = "linux"))]
    pub(crate) fn chains(&self) -> impl Iterator<Item = &Chain> {
        let used = self.slots.iter().filter(|slot| slot.ticket.is_some());
        used.map(|slot| &*slot.chain)
    }

    /// Creates a request. Its slot must then get its [ticket](Self::set_ticket).
    pub(crate) fn keep<M>(&mut self, chain: &Chain, id: u16, memory: &M) -> KeptRequest<M>
    where
        M: RequestMemory + Clone,
    {
        let slot = self.free.pop().unwrap_or_else(|| {
            let chain = Arc::new(Chain::empty());
            self.slots.push(Slot {
                chain,
                ticket: None,
            });
            self.slots.len() - 1
        });
        let copy = &mut self.slots[slot].chain;
        Arc::make_mut(copy).copy_from(chain);
        let mut state = self.returns.state.lock();
        state.held += 1;
        let iovecs = state.spare_iovecs.pop().unwrap_or_default();
        drop(state);
        KeptRequest {
            returns: Arc::clone(&self.returns),
            generation: self.generation,
            slot,
            id,
            memory: memory.clone(),
            parts: Some(Parts {
                chain: Arc::clone(copy),
                pinned: memory.pin(),
            }),
            iovecs,
            fate: Fate::Dropped,
        }
    }

    pub(crate) fn set_ticket(&mut self, slot: usize, ticket: T) {
        self.slots[slot].ticket = Some(ticket);
    }

    /// Keeps returned requests from waking the transport, until the next [`fetch`](Self::fetch).
    pub(crate) fn defer_wake_up(&mut self) {
        if !mem::replace(&mut self.defers_wake_up, true) {
            self.returns.state.lock().batches += 1;
        }
    }

    /// Makes the requests that have been returned so far available to [`take`](Self::take).
    pub(crate) fn fetch(&mut self) {
        let state = &mut *self.returns.state.lock();
        state.batches -= usize::from(mem::take(&mut self.defers_wake_up));
        // An enclosing batch still wakes the transport, which may have to publish these requests.
        state.is_due &= state.batches > 0;
        self.returned.extend(state.returned.drain(..).rev());
    }

    /// Takes back the next returned request.
    pub(crate) fn take(&mut self) -> Option<(T, Arc<Chain>, Fate)> {
        let (index, fate) = self.returned.pop()?;
        self.free.push(index);
        let slot = &mut self.slots[index];
        let ticket = slot.ticket.take().expect("a kept request has a ticket");
        Some((ticket, Arc::clone(&slot.chain), fate))
    }
}

impl<T> Drop for Keeper<T> {
    fn drop(&mut self) {
        if self.returns.generation() == self.generation {
            self.returns.cancel();
        }
        self.returns.state.lock().batches -= usize::from(self.defers_wake_up);
    }
}

impl<M: RequestMemory> KeptRequest<M> {
    /// Returns the chain's id (see [`Head::id`](crate::Head::id)).
    #[must_use]
    pub fn id(&self) -> u16 {
        self.id
    }

    /// Returns the memory that holds the buffers.
    #[must_use]
    pub fn memory(&self) -> &M::Memory {
        &self.parts().pinned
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
        self.returns.generation() != self.generation
    }

    /// Returns the request to the driver, and interrupts the driver if it has asked for that. All
    /// I/O on the buffers must have finished. A cancelled request is only dropped.
    ///
    /// `written` is the number of bytes written, counted from the start of the writable buffers. A
    /// number that exceeds their length stops the queue with an error.
    pub fn complete(mut self, written: u32) {
        self.fate = Fate::Completed(written);
    }

    /// Returns a request that the device has not used, such as a receive buffer. The device gets it
    /// again with the next event or [retry](crate::Runner::schedule_retry). If the queue stops
    /// after a later request has been completed, the driver gets it back empty instead.
    pub fn put_back(mut self) {
        self.fate = Fate::PutBack;
    }

    pub(crate) fn slot(&self) -> usize {
        self.slot
    }

    fn parts(&self) -> &Parts<M> {
        self.parts.as_ref().expect("the request is in flight")
    }

    fn map(&mut self, bytes: Range<u64>, access: Permissions) -> io::Result<&[IoVec]> {
        let Parts { chain, pinned } = self.parts.as_ref().expect("the request is in flight");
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
            let slices = pinned.get_slices(address, length, access);
            for slice in slices.map_err(io::Error::other)? {
                self.iovecs.push(&slice.map_err(io::Error::other)?, access);
            }
        }
        Ok(self.iovecs.as_slice())
    }
}

impl<M: RequestMemory> Drop for KeptRequest<M> {
    fn drop(&mut self) {
        let Some(Parts { chain, pinned }) = self.parts.take() else {
            return;
        };
        // Pages must be dirty, and the IOMMU released, before the transport can confirm a stop.
        self.iovecs.clear();
        self.memory.release(pinned, chain.writable());
        drop(chain);
        let mut state = self.returns.state.lock();
        state.spare_iovecs.push(mem::take(&mut self.iovecs));
        if self.is_cancelled() {
            state.cancelled -= 1;
            state.is_due = true;
        } else {
            state.held -= 1;
            state.returned.push((self.slot, self.fate));
            let is_put_back = matches!(self.fate, Fate::PutBack);
            let was_refusing = mem::replace(&mut state.is_refusing, is_put_back);
            state.is_due |= !(is_put_back && was_refusing);
        }
        unlock_and_wake(state);
    }
}

impl<M: RequestMemory> Deref for KeptRequest<M> {
    type Target = Chain;

    fn deref(&self) -> &Chain {
        &self.parts().chain
    }
}

impl<M: RequestMemory> fmt::Debug for KeptRequest<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptRequest")
            .field("id", &self.id())
            .field("readable", &self.readable())
            .field("writable", &self.writable())
            .finish_non_exhaustive()
    }
}
