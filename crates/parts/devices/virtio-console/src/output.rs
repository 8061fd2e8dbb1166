//! Passes the guest's output from the transmit queue to the terminal.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Handled, Notify, QueueError, Request, Ring, Round};

use crate::device::{ConsoleCounters, TRANSMIT, VirtioConsole};
use crate::virtio::{Screen, Terminal};

impl VirtioConsole {
    /// Passes the driver's output to `show`, merged over many buffers, and then enables kicks.
    /// Returns whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset. Earlier output
    /// was shown.
    pub fn transmit<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        show: &mut dyn FnMut(&[u8]),
    ) -> Result<Notify, QueueError> {
        queue.serve(TRANSMIT, self, memory, &mut Screen::new(show), 0)
    }

    /// Returns whether [`transmit`](Self::transmit) left buffers in the queue, for which there may
    /// be no further kick.
    #[must_use]
    pub fn transmit_is_pending(&self) -> bool {
        self.transmitter.is_pending
    }
}

/// The device's end of a transmit queue.
#[derive(Debug, Default)]
pub(crate) struct Transmitter {
    /// Whether the last call stopped at its batch limit and left requests in the queue.
    pub(crate) is_pending: bool,
    /// The time of the most recent output whose interrupt is still being delayed.
    pub(crate) owed_since: Option<u64>,
    /// The output of the running round, if the terminal had room when it began.
    taken: Option<Taken>,
    /// Scratch space, reused to avoid allocations.
    run: Vec<u8>,
}

#[derive(Debug, Default)]
struct Taken {
    bytes: u64,
    chains: u32,
}

impl Transmitter {
    /// Output that the terminal has no room for waits in the queue.
    pub(crate) fn is_ready(&self, terminal: &dyn Terminal) -> bool {
        self.taken.is_some() || self.is_pending && terminal.has_room()
    }

    pub(crate) fn begin_round(&mut self, round: &mut Round, terminal: &dyn Terminal) {
        self.taken = terminal.has_room().then(Taken::default);
        round.timing.leaves_kicks = self.taken.is_none();
    }

    /// Delays the round's interrupt, so that a polling driver has time to reclaim its buffers
    /// first.
    pub(crate) fn delay_interrupt(&mut self, round: &mut Round) {
        round.timing.delays_interrupt = true;
        if self
            .interrupt_deadline()
            .is_some_and(|at| at <= round.now())
        {
            self.owed_since = None;
            round.timing.checks_interrupt = true;
        }
    }

    /// Returns when to check whether the driver is waiting for an interrupt.
    pub(crate) fn interrupt_deadline(&self) -> Option<u64> {
        Some(self.owed_since? + INTERRUPT_DELAY_NS)
    }

    pub(crate) fn take<M: GuestMemory + ?Sized>(
        &mut self,
        mut request: Request<'_, M>,
        terminal: &mut dyn Terminal,
        counts: &mut ConsoleCounters,
    ) -> Handled {
        let before = counts.output_bytes;
        self.append_chain(&request, request.memory(), terminal, counts);
        let taken = self.taken.get_or_insert_default();
        taken.bytes += counts.output_bytes - before;
        taken.chains += 1;
        if taken.bytes >= CALL_MAX && taken.chains.is_multiple_of(BATCH) {
            request.round().set_limit(0);
            request.round().timing.leaves_kicks = true;
        }
        request.complete(0)
    }

    pub(crate) fn end_round(
        &mut self,
        round: &Round,
        terminal: &mut dyn Terminal,
        counts: &mut ConsoleCounters,
    ) {
        self.is_pending = self.taken.take().is_none() || round.has_requests_left();
        if round.timing.owes_interrupt {
            self.owed_since = Some(round.now());
        }
        self.flush_output(terminal, counts);
    }

    /// Adds a buffer to the pending output.
    fn append_chain<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        terminal: &mut dyn Terminal,
        counts: &mut ConsoleCounters,
    ) {
        let there = usize::try_from(chain.readable_bytes()).unwrap_or(usize::MAX);
        let length = there.min(CHAIN_MAX);
        if self.run.len() + length > RUN_MAX {
            self.flush_output(terminal, counts);
        }
        let start = self.run.len();
        self.run.resize(start + length, 0);
        let whole = chain.read(memory, 0, &mut self.run[start..]).is_ok();
        if !whole {
            self.run.truncate(start);
        }
        counts.malformed += u64::from(!whole || there != length || length == 0);
        counts.output_bytes += (self.run.len() - start) as u64;
    }

    fn flush_output(&mut self, terminal: &mut dyn Terminal, counts: &mut ConsoleCounters) {
        if !self.run.is_empty() {
            counts.output_runs += 1;
            terminal.show(&self.run);
            self.run.clear();
        }
    }
}

/// Maximum number of bytes used from one buffer. Linux sends no more than a pipe holds.
pub const CHAIN_MAX: usize = 1024 * 1024;
/// The number of output bytes after which one call stops processing the queue.
pub const CALL_MAX: u64 = 1024 * 1024;
/// The maximum number of bytes passed to the terminal at once, unless a single buffer is longer.
const RUN_MAX: usize = 64 * 1024;
/// The interrupt delay, which is far longer than a polling driver needs to see that its buffer is
/// free.
const INTERRUPT_DELAY_NS: u64 = 20_000;
/// Number of buffers to process before checking the limits.
const BATCH: u32 = 16;
