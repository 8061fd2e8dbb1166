//! How a vring passes its requests to a handler or a device.

use std::sync::Arc;

use vm_memory::GuestMemoryBackend;

use super::life_cycle::LifeCycle;
use super::missing_memory::MissingMemory;
use super::{Map, Request, VringBitmap};
use crate::flight::{Flight, Source};
use crate::serve::{Serving, Turn};
use crate::serving::observe;
use crate::{Chain, Device, Notify, Pending};

impl<B: VringBitmap> LifeCycle<B> {
    /// Takes the next request, and makes sure that the handler is called again for later ones.
    pub(super) fn pop(&mut self) -> Option<Request<B>> {
        let queue = self.prepare_queue()?;
        let mut serving = queue.take_serving();
        let request = self.keep_next(&mut serving);
        self.running.as_mut()?.serving = Some(serving);
        if request.is_some() && !self.is_kick_pending {
            self.kick_if_left_behind(false);
        }
        self.report(Ok(Notify::Idle));
        request
    }

    fn keep_next(&mut self, Serving { chain, flight }: &mut Serving) -> Option<Request<B>> {
        let queue = self.running.as_mut()?;
        // A request that was put back in this batch comes first.
        flight.collect(queue);
        flight.begin_retries(true);
        let ticket = flight.retry(chain);
        let ticket = ticket.or_else(|| queue.take_or_wait(chain))?;
        if !has_memory(chain, &self.map, &self.missing_memory) {
            flight.put_back(queue, ticket, chain);
            return None;
        }
        let request = flight.keeper.keep(chain, ticket.head.id(), &self.memory);
        flight.keeper.set_ticket(request.slot(), ticket);
        Some(request)
    }

    /// Enables kicks, and returns whether a request can be popped.
    pub(super) fn has_requests(&mut self) -> bool {
        self.prepare_queue().is_some_and(|queue| {
            queue.enable_kicks() == Ok(Pending::More)
                || queue.flight().is_some_and(Flight::has_waiting)
        })
    }

    /// Kicks the ring if it holds further requests, because a handler may return before it has
    /// popped them. One that only puts the same request back again has no use for them yet.
    pub(super) fn kick_if_left_behind(&mut self, has_completed: bool) {
        let Some(queue) = &mut self.running else {
            return;
        };
        let chains = queue.counters().chains;
        let has_progressed = has_completed || self.chains_at_kick != Some(chains);
        if queue.enable_kicks() == Ok(Pending::More) && has_progressed {
            self.chains_at_kick = Some(chains);
            self.is_kick_pending = self.missing_memory.kick();
        }
    }

    pub(super) fn is_left_behind(&self) -> bool {
        (self.running.as_ref()).is_some_and(|queue| queue.is_left_behind)
    }

    /// Runs a round of `device`, and returns whether the queue made progress.
    pub(super) fn serve<D: Device<T>, T: ?Sized>(
        &mut self,
        index: u16,
        device: &mut D,
        backend: &mut T,
        now: u64,
    ) -> bool {
        let is_prepared = self.prepare_queue().is_some();
        let Some(queue) = self.running.as_mut().filter(|_| is_prepared) else {
            return false;
        };
        let turn = Turn {
            index,
            now,
            memory: &*self.map,
            is_draining: false,
            accepts: |chain: &Chain| has_memory(chain, &self.map, &self.missing_memory),
        };
        let (served, has_progressed) = observe(queue, |it| it.run_round(&turn, device, backend));
        self.report(served);
        has_progressed
    }
}

/// Returns `false` if a request must wait for the memory of its buffers.
fn has_memory<B: VringBitmap>(
    chain: &Chain,
    map: &Map<B>,
    missing: &Arc<MissingMemory<B>>,
) -> bool {
    let mut buffers = chain.readable().iter().chain(chain.writable());
    let is_mapped = buffers.all(|buffer| map.check_range(buffer.address, buffer.length as usize));
    if !is_mapped && missing.schedule_retry(map) {
        return false;
    }
    missing.note_progress();
    true
}
