//! Rounds on a split queue whose device completes each request at once.

use vm_memory::GuestMemory;

use super::{End, Serving, Stage, Turn};
use crate::device::DeviceSide;
use crate::flight::{Source, Ticket};
use crate::request::Outcome;
use crate::round::Timing;
use crate::split_device::SplitDevice;
use crate::{Chain, Device, DeviceQueue, Handled, Head, Pending, QueueError, Request, Ring, Round};

impl<R: Ring> DeviceQueue<R> {
    #[inline(always)]
    pub(super) fn can_pass_chains(&self) -> bool {
        let can_pass = matches!(&self.side, DeviceSide::Split(side) if side.can_pass_chains());
        can_pass && self.journal.is_none() && !self.is_polled && self.error().is_none()
    }

    /// Does the first attempt of [`offer`](Self::offer), for a split queue without chains in
    /// flight.
    #[inline(always)]
    pub(super) fn run_fast_path<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        serving: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Result<Stage, QueueError> {
        self.suppress_kicks(round)?;
        match self.pass_chains(serving, round, turn, device, backend)? {
            Some(End::Empty) if round.timing == Timing::default() => {}
            end => return Ok(Stage::HandedOut(end)),
        }
        let notify = self.publish_with_kicks()?;
        Ok(match self.pending() {
            Ok(Pending::None) => Stage::Done(notify),
            _ => Stage::Published(notify),
        })
    }

    /// Like [`hand_out`](Self::hand_out), but records nothing about a chain that is completed at
    /// once. Returns `None` after the first other one.
    #[inline(always)]
    fn pass_chains<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        Serving { chain, flight }: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Result<Option<End>, QueueError> {
        let [mut position, _] = self.split().positions();
        let mut end = self.split().known_end();
        let result = loop {
            if !device.is_ready(turn.index, backend) {
                break Ok(End::NotReady);
            }
            if round.limit == 0 {
                break Ok(End::Limit);
            }
            if position == end {
                match self.split().reload_end(position) {
                    Ok(reloaded) if reloaded == end => break Ok(End::Empty),
                    Ok(reloaded) => end = reloaded,
                    Err(error) => break Err(error),
                }
            }
            let id = match self.split().peek(position, chain) {
                Ok(id) if (turn.accepts)(chain) => id,
                Ok(_) => break Ok(End::NotReady),
                Err(error) => break Err(error),
            };
            round.limit -= 1;
            let writable = chain.writable_bytes();
            let mut peeked = Peeked {
                queue: self,
                position,
                end,
                id,
                sequence: None,
            };
            let request = Request {
                chain,
                id,
                memory: turn.memory,
                round,
                flight,
                source: &mut peeked,
            };
            let Handled(outcome) = device.handle(request, backend);
            if let Outcome::Completed(written) = outcome
                && peeked.sequence.is_none()
                && u64::from(written) <= writable
            {
                if let Err(fault) = self.split().write_element(position, id, written) {
                    flight.has_lost_completion = true;
                    break Err(fault.into());
                }
                position = position.wrapping_add(1);
                continue;
            }
            let ticket = Ticket::new(Head::new(id, position, 1, writable), peeked.pop());
            let is_starved = flight.settle(self, ticket, chain, outcome)?;
            return Ok(is_starved.then_some(End::Starved));
        };
        self.split().pass(position, end);
        result.map(Some)
    }

    #[inline(always)]
    fn split(&mut self) -> &mut SplitDevice<R> {
        match &mut self.side {
            DeviceSide::Split(side) => side,
            DeviceSide::Packed(_) => unreachable!("the fast path is for split queues"),
        }
    }
}

/// A chain of the fast path, which is popped only if its request needs that.
struct Peeked<'q, R> {
    queue: &'q mut DeviceQueue<R>,
    position: u16,
    end: u16,
    id: u16,
    /// The queue's count of chains, once this one has been popped.
    sequence: Option<u64>,
}

impl<R: Ring> Peeked<'_, R> {
    #[inline(always)]
    fn pop(&mut self) -> u64 {
        *self.sequence.get_or_insert_with(|| {
            let side = self.queue.split();
            side.pass(self.position, self.end);
            side.pop_peeked(self.id);
            side.counters.chains
        })
    }
}

impl<R: Ring> Source for Peeked<'_, R> {
    fn take_or_wait(&mut self, chain: &mut Chain) -> Option<Ticket> {
        self.pop();
        self.queue.take_or_wait(chain)
    }

    fn size(&self) -> usize {
        self.queue.size()
    }
}
