//! A request while its device handles it.

use std::ops::Deref;
use std::{fmt, iter};

use vm_memory::GuestMemory;

use crate::flight::{Flight, Source};
use crate::{Chain, ChainReader, ChainWriter, KeptRequest, RequestMemory, Round};

/// A descriptor chain with the guest memory that holds its buffers. It dereferences to [`Chain`].
///
/// A device disposes of it with [`complete`](Self::complete), [`keep`](Self::keep),
/// [`postpone`](Self::postpone) or [`put_back`](Self::put_back).
pub struct Request<'r, M: ?Sized> {
    pub(crate) chain: &'r Chain,
    pub(crate) id: u16,
    pub(crate) memory: &'r M,
    pub(crate) round: &'r mut Round,
    pub(crate) flight: &'r mut Flight,
    pub(crate) source: &'r mut dyn Source,
}

/// The proof that a device has disposed of its [`Request`].
#[must_use = "`Device::handle` returns this"]
#[derive(Debug)]
pub struct Handled(pub(crate) Outcome);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    /// This many bytes were written.
    Completed(u32),
    /// The request is kept in this slot.
    Kept(usize),
    Postponed,
    PutBack,
}

/// Whether [`Request::gather`] has found enough writable buffers.
#[must_use = "the chains may be too few"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// The request's chains hold the bytes.
    Enough,
    /// The driver may add more. Put the request back, and it is offered again after the next kick.
    NotYet,
    /// A whole ring of chains is too small. Drop the packet, and put the request back.
    Never,
}

impl<'r, M: GuestMemory + ?Sized> Request<'r, M> {
    /// Returns the index of the request's queue.
    #[must_use]
    pub fn queue(&self) -> u16 {
        self.round.queue()
    }

    /// Returns the round in which the request is handled.
    pub fn round(&mut self) -> &mut Round {
        self.round
    }

    /// Returns the memory that holds the buffers.
    #[must_use]
    pub fn memory(&self) -> &'r M {
        self.memory
    }

    /// Returns a stream over the readable buffers.
    #[must_use]
    pub fn reader(&self) -> ChainReader<'r, 'r, M> {
        self.chain.reader(self.memory)
    }

    /// Returns a stream over the writable buffers of the first chain.
    #[must_use]
    pub fn writer(&self) -> ChainWriter<'r, 'r, M> {
        self.chain.writer(self.memory)
    }

    /// Extends the request to the fewest chains that have `bytes` writable bytes, for a packet that
    /// spans several receive buffers. A later call replaces an earlier one.
    pub fn gather(&mut self, bytes: u64) -> Room {
        let missing = bytes.saturating_sub(self.chain.writable_bytes());
        self.flight.gather(self.source, missing)
    }

    /// Returns the request's first chain, and those that it has [gathered](Self::gather).
    pub fn chains(&self) -> impl Iterator<Item = &Chain> {
        iter::once(self.chain).chain(self.flight.gathered())
    }

    /// Returns the request to the driver at the end of the round.
    ///
    /// `written` is the number of bytes written from the start of the writable buffers, and is
    /// divided among gathered chains. A number that exceeds them stops the queue with an error.
    pub fn complete(self, written: u32) -> Handled {
        Handled(Outcome::Completed(written))
    }

    /// Passes the request's first chain to `start`, as a request that can be completed later, on
    /// any thread. `memory` must be the memory that the transport uses for this device.
    pub fn keep<H: RequestMemory + Clone>(
        self,
        memory: &H,
        start: impl FnOnce(KeptRequest<H>),
    ) -> Handled {
        self.flight.keeper.defer_wake_up();
        let request = self.flight.keeper.keep(self.chain, self.id, memory);
        let slot = request.slot();
        start(request);
        Handled(Outcome::Kept(slot))
    }

    /// Defers the request, and continues with later ones. Each further round offers it again.
    pub fn postpone(self) -> Handled {
        Handled(Outcome::Postponed)
    }

    /// Leaves the request unused at the front of its queue, as when the host's socket is full. It
    /// is offered again with the next event or [retry](crate::Runner::schedule_retry).
    pub fn put_back(self) -> Handled {
        Handled(Outcome::PutBack)
    }
}

impl<M: ?Sized> Deref for Request<'_, M> {
    type Target = Chain;

    fn deref(&self) -> &Chain {
        self.chain
    }
}

impl<M: ?Sized> fmt::Debug for Request<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request")
            .field("readable", &self.readable())
            .field("writable", &self.writable())
            .finish_non_exhaustive()
    }
}
