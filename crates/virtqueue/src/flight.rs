//! The requests of one queue, from when the library takes them until it returns them.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::task::Waker;

use crate::kept::{Fate, Keeper, Returns};
use crate::request::{Outcome, Room};
use crate::{Chain, DeviceQueue, Head, Pending, QueueError, Ring, UsedError};

/// What the library needs to return a chain, or to put it back.
#[derive(Debug)]
pub(crate) struct Ticket {
    pub(crate) head: Head,
    /// The queue's count of chains after this one was popped. A recovered chain has none, because
    /// it is no longer in the ring.
    pub(crate) sequence: Option<u64>,
}

#[derive(Debug)]
struct Taken {
    ticket: Ticket,
    chain: Chain,
    /// Whether the device has said that it has not used the chain.
    is_unused: bool,
}

/// Every method must be given the same queue. An error stops that queue.
#[derive(Debug)]
pub(crate) struct Flight {
    pub(crate) keeper: Keeper<Ticket>,
    /// Chains that the device gets before those in the ring: postponed and recovered ones, and
    /// those that cannot go back to the ring.
    waiting: VecDeque<Taken>,
    /// How many of `waiting` the running round has yet to offer.
    retries: usize,
    /// The chains after the current request's first one, of which `gathered` belong to it.
    further: Vec<Taken>,
    gathered: usize,
    /// Whether the current request has found too few chains, and has enabled kicks for more.
    is_starved: bool,
    /// In an ordered queue, the completed chains that wait for older ones, by their position.
    early: HashMap<u16, (Head, u32)>,
    /// Storage for reuse, so that a request does not allocate.
    spare: Vec<Chain>,
    /// Whether a completion was lost because the ring was inaccessible. No later one may appear.
    pub(crate) has_lost_completion: bool,
}

/// A queue as a request sees it, without the type of its ring.
pub(crate) trait Source {
    /// Pops the next chain, or enables kicks for it. An error is left in the queue.
    fn take_or_wait(&mut self, chain: &mut Chain) -> Option<Ticket>;

    fn size(&self) -> usize;
}

impl<R: Ring> Source for DeviceQueue<R> {
    fn take_or_wait(&mut self, chain: &mut Chain) -> Option<Ticket> {
        let mut head = self.take(chain).ok()?;
        if head.is_none() && self.enable_kicks().ok()? == Pending::More {
            head = self.take(chain).ok()?;
        }
        Some(Ticket::new(head?, self.counters().chains))
    }

    fn size(&self) -> usize {
        self.config().config().size.into()
    }
}

impl Ticket {
    #[inline(always)]
    pub(crate) fn new(head: Head, sequence: u64) -> Self {
        let sequence = Some(sequence);
        Self { head, sequence }
    }

    fn is_newest<R: Ring>(&self, queue: &DeviceQueue<R>) -> bool {
        self.sequence == Some(queue.counters().chains)
    }
}

impl Flight {
    pub(crate) fn new() -> Self {
        Self {
            keeper: Keeper::new(Returns::new(Waker::noop().clone())),
            waiting: VecDeque::new(),
            retries: 0,
            further: Vec::new(),
            gathered: 0,
            is_starved: false,
            early: HashMap::new(),
            spare: Vec::new(),
            has_lost_completion: false,
        }
    }

    /// Adds a chain that a previous device has not returned.
    pub(crate) fn add_recovered(&mut self, head: Head, chain: &Chain) {
        let sequence = None;
        let taken = self.copy(Ticket { head, sequence }, chain, false);
        self.waiting.push_back(taken);
    }

    #[inline(always)]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Lets the round offer each waiting chain once, or none. Returns their number.
    #[inline(always)]
    pub(crate) fn begin_retries(&mut self, retries_waiting: bool) -> usize {
        self.retries = self.waiting.len() * usize::from(retries_waiting);
        self.retries
    }

    /// Puts the next waiting chain of this round into `chain`.
    #[inline(always)]
    pub(crate) fn retry(&mut self, chain: &mut Chain) -> Option<Ticket> {
        self.retries = self.retries.checked_sub(1)?;
        let mut taken = self.waiting.pop_front()?;
        mem::swap(chain, &mut taken.chain);
        self.spare.push(taken.chain);
        Some(taken.ticket)
    }

    /// Gives the current request further chains with `missing` writable bytes.
    pub(crate) fn gather(&mut self, source: &mut dyn Source, mut missing: u64) -> Room {
        self.gathered = 0;
        self.is_starved = false;
        while missing > 0 {
            if self.gathered == self.further.len() && !self.take_further(source) {
                self.is_starved = 1 + self.further.len() < source.size();
                return match self.is_starved {
                    true => Room::NotYet,
                    false => Room::Never,
                };
            }
            let bytes = self.further[self.gathered].chain.writable_bytes();
            missing = missing.saturating_sub(bytes);
            self.gathered += 1;
        }
        Room::Enough
    }

    fn take_further(&mut self, source: &mut dyn Source) -> bool {
        let mut chain = self.spare.pop().unwrap_or_else(Chain::empty);
        let ticket = self.retry(&mut chain);
        let Some(ticket) = ticket.or_else(|| source.take_or_wait(&mut chain)) else {
            self.spare.push(chain);
            return false;
        };
        self.further.push(Taken {
            ticket,
            chain,
            is_unused: true,
        });
        true
    }

    pub(crate) fn gathered(&self) -> impl Iterator<Item = &Chain> {
        let gathered = &self.further[..self.gathered];
        gathered.iter().map(|taken| &taken.chain)
    }

    /// Returns whether the current request has looked for further chains.
    #[inline(always)]
    pub(crate) fn has_gathered(&self) -> bool {
        !self.further.is_empty() || self.is_starved
    }

    /// Does what the device has chosen for the current request. Returns whether the request now
    /// waits for the driver to add chains.
    #[inline(never)]
    pub(crate) fn settle<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        ticket: Ticket,
        chain: &Chain,
        outcome: Outcome,
    ) -> Result<bool, QueueError> {
        let is_starved = mem::take(&mut self.is_starved);
        let gathered = mem::take(&mut self.gathered);
        let is_completed = matches!(outcome, Outcome::Completed(_));
        while self.further.len() > gathered * usize::from(is_completed)
            && let Some(surplus) = self.further.pop()
        {
            self.put_back(queue, surplus.ticket, &surplus.chain);
            self.spare.push(surplus.chain);
        }
        match outcome {
            Outcome::Completed(written) => self.complete_gathered(queue, ticket.head, written)?,
            Outcome::Kept(slot) => self.keeper.set_ticket(slot, ticket),
            Outcome::Postponed => {
                let taken = self.copy(ticket, chain, false);
                self.waiting.push_back(taken);
            }
            Outcome::PutBack => {
                self.put_back(queue, ticket, chain);
                return Ok(is_starved);
            }
        }
        Ok(false)
    }

    /// Fills each chain before the next. The last one gets the rest, so that an excess is refused.
    fn complete_gathered<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        mut head: Head,
        mut rest: u32,
    ) -> Result<(), QueueError> {
        self.further.reverse();
        while let Some(next) = self.further.pop() {
            let written = rest.min(head.writable);
            rest -= written;
            self.spare.push(next.chain);
            self.complete(queue, mem::replace(&mut head, next.ticket.head), written)?;
        }
        self.complete(queue, head, rest)
    }

    /// Makes a chain the next one that the round offers.
    pub(crate) fn put_back<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        ticket: Ticket,
        chain: &Chain,
    ) {
        if ticket.is_newest(queue) {
            return queue.put_back(ticket.head);
        }
        // A recovered chain may be a request that the driver waits for.
        let is_unused = ticket.sequence.is_some();
        let taken = self.copy(ticket, chain, is_unused);
        self.waiting.push_front(taken);
        self.retries += 1;
    }

    /// Takes back the kept requests that the device has returned.
    pub(crate) fn collect<R: Ring>(&mut self, queue: &mut DeviceQueue<R>) {
        self.keeper.fetch();
        while let Some((ticket, chain, fate)) = self.keeper.take() {
            match fate {
                // An error stays in the queue, and the other requests still return.
                Fate::Completed(written) => _ = self.complete(queue, ticket.head, written),
                Fate::PutBack => {
                    let is_older = |other: &Taken| other.ticket.sequence < ticket.sequence;
                    let at = self.waiting.partition_point(is_older);
                    let taken = self.copy(ticket, &chain, true);
                    self.waiting.insert(at, taken);
                }
                Fate::Dropped => {
                    let head = ticket.head.id;
                    log::error!("the device dropped request {head} without completing it");
                    queue.fail(QueueError::HeadInFlight { head });
                }
            }
        }
        self.rewind(queue, |taken| taken.is_unused);
    }

    /// Empties `waiting` as far as a stop permits. `is_idle` tells that no request is kept, so that
    /// no further chain can go back to the ring.
    pub(crate) fn withdraw<R: Ring>(&mut self, queue: &mut DeviceQueue<R>, is_idle: bool) {
        self.rewind(queue, |_| true);
        while is_idle && let Some(unused) = self.remove_waiting(|taken| taken.is_unused) {
            let _ = self.complete(queue, unused.head, 0);
        }
    }

    /// Returns to the ring those of the `chosen` waiting chains that were its newest.
    fn rewind<R: Ring>(&mut self, queue: &mut DeviceQueue<R>, chosen: impl Fn(&Taken) -> bool) {
        while let Some(ticket) =
            self.remove_waiting(|taken| chosen(taken) && taken.ticket.is_newest(queue))
        {
            queue.put_back(ticket.head);
        }
    }

    fn remove_waiting(&mut self, condition: impl Fn(&Taken) -> bool) -> Option<Ticket> {
        let at = self.waiting.iter().rposition(condition)?;
        let taken = self.waiting.remove(at)?;
        self.spare.push(taken.chain);
        Some(taken.ticket)
    }

    #[inline(always)]
    pub(crate) fn complete<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        head: Head,
        written: u32,
    ) -> Result<(), QueueError> {
        if queue.is_ordered && (head.position != queue.used_position() || !self.early.is_empty()) {
            return self.complete_in_order(queue, head, written);
        }
        self.add_used(queue, head, written)
    }

    #[inline(never)]
    fn complete_in_order<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        head: Head,
        written: u32,
    ) -> Result<(), QueueError> {
        self.early.insert(head.position, (head, written));
        while let Some((head, written)) = self.early.remove(&queue.used_position()) {
            self.add_used(queue, head, written)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn add_used<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        head: Head,
        written: u32,
    ) -> Result<(), QueueError> {
        if self.has_lost_completion {
            return Ok(());
        }
        let id = head.id;
        let completed = queue.complete(head, written);
        completed.map_err(|error| self.refuse(queue, id, error))
    }

    #[cold]
    fn refuse<R: Ring>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        head: u16,
        error: UsedError,
    ) -> QueueError {
        match error {
            UsedError::TooLong { .. } => {
                log::error!("the device cannot complete request {head}: {error}");
                queue.fail(QueueError::HeadInFlight { head })
            }
            UsedError::Ring(fault) => {
                self.has_lost_completion = true;
                queue.fail(fault.into())
            }
        }
    }

    fn copy(&mut self, ticket: Ticket, original: &Chain, is_unused: bool) -> Taken {
        let mut chain = self.spare.pop().unwrap_or_else(Chain::empty);
        chain.copy_from(original);
        Taken {
            ticket,
            chain,
            is_unused,
        }
    }
}
