//! The library's loop: one round of a device on a queue.

use std::mem;
use std::sync::Arc;

use vm_memory::GuestMemory;

use crate::flight::Flight;
use crate::kept::Returns;
use crate::{
    Chain, Device, DeviceQueue, Handled, Notify, Pending, QueueError, Request, Ring, Round,
};

/// What a queue keeps between its rounds.
#[derive(Debug)]
pub(crate) struct Serving {
    /// The current request's first chain.
    pub(crate) chain: Chain,
    pub(crate) flight: Flight,
}

/// The transport's part of a round.
pub(crate) struct Turn<'t, M: ?Sized, A> {
    pub(crate) index: u16,
    pub(crate) now: u64,
    pub(crate) memory: &'t M,
    /// Whether the round only offers the chains that it has already taken from the ring.
    pub(crate) is_draining: bool,
    /// Whether a chain can be offered yet. The round ends at one that cannot.
    pub(crate) accepts: A,
}

/// Why the device has got no further request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Empty,
    Limit,
    NotReady,
    /// A request has enabled kicks for further chains.
    Starved,
}

impl<R: Ring> DeviceQueue<R> {
    /// Runs one round of `device` on this queue, whose index is `index`. Returns whether to
    /// interrupt the driver. `now` is in nanoseconds.
    ///
    /// That is all that a device needs after a kick, if it is always ready, completes each request
    /// at once, and sets no limit. A [`Runner`](crate::Runner) tells when others need a round.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol, or the device returned a request wrongly.
    /// The device then needs a reset. Earlier completions have been published.
    #[inline(always)]
    pub fn serve<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        device: &mut D,
        memory: &M,
        backend: &mut B,
        now: u64,
    ) -> Result<Notify, QueueError> {
        let turn = Turn {
            index,
            now,
            memory,
            is_draining: false,
            accepts: |_: &Chain| true,
        };
        self.run_round(&turn, device, backend)
    }

    #[inline(always)]
    pub(crate) fn run_round<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Result<Notify, QueueError> {
        let mut serving = self.take_serving();
        let had_kept = serving.flight.keeper.is_active();
        if had_kept {
            serving.flight.collect(self);
            serving.flight.keeper.defer_wake_up();
        }
        let mut round = Round::new(turn.index, turn.now, self.config().config().size);
        device.begin_round(&mut round, backend);
        let mut notify = Notify::Idle;
        let offered = self.offer(&mut serving, &mut round, turn, device, backend, &mut notify);
        if let Err(error) = offered {
            self.fail(error);
        }
        let flight = &mut serving.flight;
        round.timing.has_kicks_enabled = self.kicks_enabled();
        round.timing.has_postponed = flight.has_waiting();
        device.end_round(&round, backend);
        if had_kept || flight.keeper.is_active() || offered.is_err() {
            let chains = self.counters().chains;
            flight.collect(self);
            self.is_left_behind |= self.counters().chains != chains;
            notify = notify.or(self.publish_flight(flight));
        }
        self.is_left_behind |= flight.has_waiting();
        self.serving = Some(serving);
        self.error().map_or(Ok(notify), Err)
    }

    /// Hands out requests, publishes them, and leaves kicks so that no request can be missed.
    #[inline(always)]
    fn offer<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        serving: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
        notify: &mut Notify,
    ) -> Result<(), QueueError> {
        self.error().map_or(Ok(()), Err)?;
        if round.timing.checks_interrupt {
            *notify = self.needs_interrupt()?;
        }
        if round.reads_tables {
            self.treat_tables_as_readable();
        }
        let retries = serving.flight.begin_retries(!round.timing.skips_postponed);
        round.limit = round.limit.max(1) + u32::try_from(retries).unwrap_or(0);
        let first_chain = self.counters().chains;
        let mut may_publish_early = !round.timing.delays_interrupt;
        let mut attempts = u32::from(self.config().config().size) + 2;
        self.is_left_behind = loop {
            self.suppress_kicks(round)?;
            let end = self.hand_out(serving, round, turn, device, backend)?;
            let polls = round.timing.polls && self.counters().chains != first_chain;
            if end == End::Starved {
                break false;
            }
            if end == End::NotReady || polls || self.is_polled {
                self.suppress_kicks(round)?;
                break true;
            }
            self.request_kicks()?;
            // The decisions about kicks and about the interrupt each need a fence. The first
            // attempt publishes at once, so that they share one.
            let is_first_attempt = mem::take(&mut may_publish_early);
            let published = match is_first_attempt {
                true => self.flush()?,
                false => Notify::Idle,
            };
            if published == Notify::Idle {
                self.ring().fence()?;
            }
            *notify = notify.or(published);
            if self.pending()? == Pending::None {
                if is_first_attempt {
                    self.is_left_behind = false;
                    return Ok(());
                }
                break false;
            }
            if is_first_attempt && !round.is_limited {
                // Nothing more is published until the end, so a correct driver cannot exceed this.
                round.limit = self.config().config().size.into();
            } else if end == End::Limit {
                round.has_requests_left = true;
                self.suppress_kicks(round)?;
                break true;
            } else {
                // A driver can withdraw its chains, so the attempts need a bound of their own.
                attempts -= 1;
                if attempts == 0 {
                    break true;
                }
            }
        };
        if round.timing.delays_interrupt {
            round.timing.owes_interrupt = self.flush_without_interrupt()?;
        } else {
            *notify = notify.or(self.flush()?);
        }
        Ok(())
    }

    #[inline(always)]
    fn hand_out<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        Serving { chain, flight }: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Result<End, QueueError> {
        while device.is_ready(turn.index, backend) {
            if round.limit == 0 {
                return Ok(End::Limit);
            }
            let ticket = match flight.retry(chain) {
                Some(ticket) => ticket,
                None if turn.is_draining => break,
                None => match Flight::take(self, chain)? {
                    Some(ticket) => ticket,
                    None => return Ok(End::Empty),
                },
            };
            if !(turn.accepts)(chain) {
                flight.put_back(self, ticket, chain);
                break;
            }
            round.limit -= 1;
            let request = Request {
                chain,
                id: ticket.head.id,
                memory: turn.memory,
                round,
                flight,
                source: self,
            };
            let Handled(outcome) = device.handle(request, backend);
            if flight.settle(self, ticket, chain, outcome)? {
                return Ok(End::Starved);
            }
        }
        Ok(End::NotReady)
    }

    #[inline(always)]
    fn suppress_kicks(&mut self, round: &Round) -> Result<(), QueueError> {
        let may_suppress = !round.timing.leaves_kicks || self.is_polled;
        if may_suppress && self.kicks_enabled() {
            self.disable_kicks()?;
        }
        Ok(())
    }

    /// Publishes the completed chains, even after an error of the driver. A fault stops the queue.
    pub(crate) fn publish_flight(&mut self, flight: &mut Flight) -> Notify {
        if flight.has_lost_completion {
            return Notify::Idle;
        }
        self.flush().unwrap_or_else(|fault| {
            flight.has_lost_completion = true;
            self.fail(fault.into());
            Notify::Idle
        })
    }

    /// Does one step of a drain: publishes the kept requests that have been completed, and puts
    /// waiting chains back. An error is reported only once the device keeps no request, so that the
    /// transport goes on waiting for them.
    pub(crate) fn drain(&mut self) -> Result<Notify, QueueError> {
        let mut serving = self.take_serving();
        let flight = &mut serving.flight;
        // If the device holds nothing now, `collect` finds all that it has completed.
        let is_idle = flight.keeper.returns().in_flight() == 0;
        flight.collect(self);
        flight.withdraw(self, is_idle);
        let notify = self.publish_flight(flight);
        self.serving = Some(serving);
        let error = self.error().filter(|_| is_idle);
        self.is_abandoned |= error.is_some() && self.outstanding() > 0;
        error.map_or(Ok(notify), Err)
    }

    /// Makes this queue's kept requests return to `returns`.
    #[inline(always)]
    pub(crate) fn attach(&mut self, returns: &Arc<Returns>) {
        let mut serving = self.take_serving();
        serving.flight.keeper.attach(returns);
        self.serving = Some(serving);
    }

    pub(crate) fn flight(&self) -> Option<&Flight> {
        self.serving.as_ref().map(|serving| &serving.flight)
    }

    /// Separates the state of the rounds from the queue, until the caller puts it back.
    #[inline(always)]
    pub(crate) fn take_serving(&mut self) -> Box<Serving> {
        #[cold]
        fn create() -> Box<Serving> {
            Box::new(Serving {
                chain: Chain::empty(),
                flight: Flight::new(),
            })
        }
        self.serving.take().unwrap_or_else(create)
    }
}
