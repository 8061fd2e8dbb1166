//! Rounds on a queue whose device completes each request at once.
//!
//! The code is compiled once for each layout. An error stops the queue where it occurs, because
//! passing it on would cost the loop its registers.

use std::marker::PhantomData;

use vm_memory::GuestMemory;

use super::{End, Serving, Stage, Turn};
use crate::device::{DeviceSide, Side};
use crate::flight::{Flight, Source, Ticket};
use crate::packed_device::PackedDevice;
use crate::request::Outcome;
use crate::round::Timing;
use crate::split_device::SplitDevice;
use crate::{Chain, Device, DeviceQueue, Handled, Head, QueueError, Request, Ring, Round};

impl<R: Ring> DeviceQueue<R> {
    /// Does as much of the first attempt of [`offer`](Self::offer) as needs no record of a chain.
    #[inline(always)]
    pub(super) fn run_fast_path<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        serving: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Stage {
        if self.journal.is_some() || self.error().is_some() {
            return Stage::Begun;
        }
        match &self.side {
            DeviceSide::Split(side) if side.is_idle() => {
                self.pass_chains::<SplitDevice<R>, _, _, _>(serving, round, turn, device, backend)
            }
            DeviceSide::Packed(side) if side.is_idle() => {
                self.pass_chains::<PackedDevice<R>, _, _, _>(serving, round, turn, device, backend)
            }
            _ => Stage::Begun,
        }
    }

    /// Like [`hand_out`](Self::hand_out), but ends after the first request that is not completed
    /// at once.
    #[inline(always)]
    fn pass_chains<S: Side<R>, D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        Serving { chain, flight }: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Stage {
        let side = S::of(&mut self.side);
        if side.kicks_enabled()
            && let Err(fault) = side.disable_kicks()
        {
            return self.stop_round(fault.into());
        }
        loop {
            if !device.is_ready(turn.index, backend) {
                return Stage::HandedOut(Some(End::NotReady));
            }
            if round.limit == 0 {
                return Stage::HandedOut(Some(End::Limit));
            }
            let head = match S::of(&mut self.side).peek(chain) {
                Ok(Some(head)) => head,
                Ok(None) => break,
                // The general path reads the chain anew, and reports what is wrong with it.
                Err(_) => return Stage::HandedOut(None),
            };
            if !(turn.accepts)(chain) {
                return Stage::HandedOut(Some(End::NotReady));
            }
            round.limit -= 1;
            let mut peeked = Peeked::<R, S> {
                queue: self,
                head,
                sequence: None,
                side: PhantomData,
            };
            let request = Request {
                chain,
                id: peeked.head.id,
                memory: turn.memory,
                round,
                flight,
                source: &mut peeked,
            };
            let Handled(outcome) = device.handle(request, backend);
            let is_popped = peeked.sequence.is_some();
            let written = match outcome {
                Outcome::Completed(written) if !is_popped && written <= peeked.head.writable => {
                    written
                }
                _ => {
                    let sequence = peeked.pop();
                    // Passing the head itself would keep it in memory on the other path too.
                    let ticket = Ticket::new(Head { ..peeked.head }, sequence);
                    return self.settle_last(flight, ticket, chain, outcome);
                }
            };
            let Peeked { head, .. } = peeked;
            if let Err(fault) = S::of(&mut self.side).pass(&head, written) {
                flight.has_lost_completion = true;
                return self.stop_round(fault.into());
            }
        }
        if self.is_polled || round.timing != Timing::default() {
            return Stage::HandedOut(Some(End::Empty));
        }
        let side = S::of(&mut self.side);
        let notify = match side.publish_with_kicks() {
            Ok(notify) => notify,
            Err(fault) => return self.stop_round(fault.into()),
        };
        if side.is_empty() != Ok(true) {
            // This notes that chains are pending. The general path reports an error.
            let _ = self.pending();
            return Stage::Published(notify);
        }
        self.has_pending = false;
        Stage::Done(notify)
    }

    #[inline(never)]
    fn settle_last(
        &mut self,
        flight: &mut Flight,
        ticket: Ticket,
        chain: &Chain,
        outcome: Outcome,
    ) -> Stage {
        match flight.settle(self, ticket, chain, outcome) {
            Ok(is_starved) => Stage::HandedOut(is_starved.then_some(End::Starved)),
            Err(error) => self.stop_round(error),
        }
    }

    /// The rest of the round finds the error in the queue.
    #[inline(always)]
    fn stop_round(&mut self, error: QueueError) -> Stage {
        self.fail(error);
        Stage::Begun
    }
}

/// A chain of the fast path, which is popped only if its request needs that.
struct Peeked<'q, R, S> {
    queue: &'q mut DeviceQueue<R>,
    head: Head,
    /// The queue's count of chains, once this one has been popped.
    sequence: Option<u64>,
    side: PhantomData<S>,
}

impl<R: Ring, S: Side<R>> Peeked<'_, R, S> {
    #[inline(always)]
    fn pop(&mut self) -> u64 {
        *self.sequence.get_or_insert_with(|| {
            S::of(&mut self.queue.side).pop_peeked(&self.head);
            self.queue.counters().chains
        })
    }
}

impl<R: Ring, S: Side<R>> Source for Peeked<'_, R, S> {
    fn take_or_wait(&mut self, chain: &mut Chain) -> Option<Ticket> {
        self.pop();
        self.queue.take_or_wait(chain)
    }

    fn size(&self) -> usize {
        self.queue.size()
    }
}
