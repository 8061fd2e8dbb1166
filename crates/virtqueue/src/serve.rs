//! The library's loop: one round of a device on a queue.

mod fast_path;

use std::mem;
use std::sync::Arc;

use vm_memory::GuestMemory;

use crate::flight::{Flight, Ticket};
use crate::kept::{Keeper, Returns};
use crate::request::Outcome;
use crate::round::Timing;
use crate::{
    Chain, Device, DeviceQueue, Fault, Head, Notify, Pending, QueueError, Request, Ring, Round,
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

/// How far the fast path has got with a round.
#[derive(Clone, Copy)]
enum Stage {
    /// Nothing has been done, or the queue has failed.
    Begun,
    /// The device has got requests, and may get more unless there is an `End`.
    HandedOut(Option<End>),
    /// Those have been published, but the driver has added more.
    Published(Notify),
    Done(Notify),
}

/// What the fast path leaves of a round.
struct Rest {
    serving: Box<Serving>,
    round: Round,
    stage: Stage,
    had_kept: bool,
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
        if round.is_limited {
            round.limit = round.limit.max(1);
        }
        if round.reads_tables {
            self.treat_tables_as_readable();
        }
        let is_plain = !had_kept && !turn.is_draining && round.timing == Timing::default();
        let stage = match is_plain {
            true => self.run_fast_path(&mut serving, &mut round, turn, device, backend),
            false => Stage::Begun,
        };
        let Stage::Done(notify) = stage else {
            let rest = Rest {
                serving,
                round,
                stage,
                had_kept,
            };
            return self.finish_round(rest, turn, device, backend);
        };
        round.timing.has_kicks_enabled = true;
        device.end_round(&round, backend);
        self.is_left_behind = false;
        self.serving = Some(serving);
        Ok(notify)
    }

    #[inline(never)]
    fn finish_round<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        Rest {
            mut serving,
            mut round,
            stage,
            had_kept,
        }: Rest,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
    ) -> Result<Notify, QueueError> {
        let offered = self.offer(&mut serving, &mut round, turn, device, backend, stage);
        let mut notify = offered.unwrap_or(Notify::Idle);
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
        self.is_left_behind &= self.error().is_none();
        self.serving = Some(serving);
        self.error().map_or(Ok(notify), Err)
    }

    /// Resumes at `stage`: hands out requests, publishes them, and leaves kicks so that no
    /// request can be missed.
    #[inline(always)]
    fn offer<D: Device<B>, B: ?Sized, M: GuestMemory + ?Sized>(
        &mut self,
        serving: &mut Serving,
        round: &mut Round,
        turn: &Turn<'_, M, impl Fn(&Chain) -> bool>,
        device: &mut D,
        backend: &mut B,
        stage: Stage,
    ) -> Result<Notify, QueueError> {
        let first_chain = self.counters().chains;
        let mut notify = Notify::Idle;
        let mut first_end = None;
        let mut may_publish_early = !round.timing.delays_interrupt;
        match stage {
            Stage::Begun => {
                self.error().map_or(Ok(()), Err)?;
                if round.timing.checks_interrupt {
                    notify = self.needs_interrupt()?;
                }
                let retries = serving.flight.begin_retries(!round.timing.skips_postponed);
                round.limit += u32::try_from(retries).unwrap_or(0);
            }
            Stage::HandedOut(end) => first_end = end,
            Stage::Published(published) | Stage::Done(published) => {
                notify = published;
                may_publish_early = false;
                round.renew_limit(self.config().config().size);
            }
        }
        let mut attempts = u32::from(self.config().config().size) + 2;
        self.is_left_behind = loop {
            let end = match first_end.take() {
                Some(end) => end,
                None => {
                    self.suppress_kicks(round)?;
                    self.hand_out(serving, round, turn, device, backend)?
                }
            };
            let polls = round.timing.polls && self.counters().chains != first_chain;
            if end == End::Starved {
                break false;
            }
            if end == End::NotReady || polls || self.is_polled {
                self.suppress_kicks(round)?;
                break true;
            }
            let is_first_attempt = mem::take(&mut may_publish_early);
            self.request_kicks()?;
            let published = match is_first_attempt {
                true => self.flush()?,
                false => Notify::Idle,
            };
            // The decisions about kicks and about the interrupt each need a fence, and share one.
            if published == Notify::Idle {
                self.ring().fence()?;
            }
            notify = notify.or(published);
            if self.pending()? == Pending::None {
                if is_first_attempt {
                    self.is_left_behind = false;
                    return Ok(notify);
                }
                break false;
            }
            if is_first_attempt && !round.is_limited {
                round.renew_limit(self.config().config().size);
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
            notify = notify.or(self.flush()?);
        }
        Ok(notify)
    }

    #[inline(never)]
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
            let (head, sequence) = match flight.retry(chain) {
                Some(Ticket { head, sequence }) => (head, sequence),
                None if turn.is_draining => break,
                None => match self.take(chain)? {
                    Some(head) => (head, Some(self.counters().chains)),
                    None => return Ok(End::Empty),
                },
            };
            if !(turn.accepts)(chain) {
                flight.put_back(self, Ticket { head, sequence }, chain);
                break;
            }
            round.limit -= 1;
            let request = Request {
                chain,
                id: head.id,
                memory: turn.memory,
                round,
                flight,
                source: self,
            };
            match device.handle(request, backend).0 {
                Outcome::Completed(written) if !flight.has_gathered() => {
                    flight.complete(self, head, written)?;
                }
                outcome => {
                    // Passing `head` itself would keep it in memory on the path above too.
                    let head = Head { ..head };
                    if flight.settle(self, Ticket { head, sequence }, chain, outcome)? {
                        return Ok(End::Starved);
                    }
                }
            }
        }
        Ok(End::NotReady)
    }

    #[inline(always)]
    fn suppress_kicks(&mut self, round: &Round) -> Result<(), Fault> {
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

    /// Makes this queue's kept requests return to `returns`, which cancels those of the queue that
    /// used it before.
    #[inline(always)]
    pub(crate) fn attach(&mut self, returns: &Arc<Returns>) {
        if !(self.flight()).is_some_and(|flight| flight.keeper.is_attached(returns)) {
            self.attach_anew(returns);
        }
    }

    #[cold]
    fn attach_anew(&mut self, returns: &Arc<Returns>) {
        let mut serving = self.take_serving();
        returns.cancel();
        serving.flight.keeper = Keeper::new(Arc::clone(returns));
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
