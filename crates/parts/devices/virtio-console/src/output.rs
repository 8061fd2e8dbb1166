//! Passes the guest's output from the transmit queue to the terminal.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, Pending, QueueError, Ring};

use crate::device::{ConsoleCounters, VirtioConsole};
use crate::virtio::Terminal;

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
        let counts = &mut self.counts;
        self.transmitter.serve(queue, memory, show, counts)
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
    /// Scratch space, reused to avoid allocations.
    chain: Option<Chain>,
    run: Vec<u8>,
}

impl Transmitter {
    /// Shows the driver's output on a terminal; output that does not fit waits in the queue.
    pub(crate) fn write_to<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        terminal: &mut dyn Terminal,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        counts: &mut ConsoleCounters,
    ) -> Result<Notify, QueueError> {
        if !terminal.has_room() {
            self.is_pending = true;
            return Ok(Notify::Idle);
        }
        self.serve(queue, memory, &mut |text| terminal.show(text), counts)
    }

    /// Like [`write_to`](Self::write_to), but delays the interrupt, so that a polling driver has
    /// time to reclaim its buffers first.
    pub(crate) fn write_to_delaying_interrupt<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        terminal: &mut dyn Terminal,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        counts: &mut ConsoleCounters,
        now: u64,
    ) -> Result<Notify, QueueError> {
        // Check the delayed interrupt before processing new output, whose buffers the driver has
        // had no chance to reclaim.
        let notify = match self.interrupt_deadline() {
            Some(at) if at <= now => {
                self.owed_since = None;
                queue.needs_interrupt()?
            }
            _ => Notify::Idle,
        };
        if terminal.has_room() {
            self.drain_queue(queue, memory, &mut |text| terminal.show(text), counts)?;
            if queue.flush_without_interrupt()? {
                self.owed_since = Some(now);
            }
        } else {
            self.is_pending = true;
        }
        Ok(notify)
    }

    /// Returns when to check whether the driver is waiting for an interrupt.
    pub(crate) fn interrupt_deadline(&self) -> Option<u64> {
        Some(self.owed_since? + INTERRUPT_DELAY_NS)
    }

    pub(crate) fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        show: &mut dyn FnMut(&[u8]),
        counts: &mut ConsoleCounters,
    ) -> Result<Notify, QueueError> {
        self.drain_queue(queue, memory, show, counts)?;
        Ok(queue.flush()?)
    }

    fn drain_queue<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        show: &mut dyn FnMut(&[u8]),
        counts: &mut ConsoleCounters,
    ) -> Result<(), QueueError> {
        let chain = self.chain.take();
        let mut chain = chain.unwrap_or_else(|| Chain::new(queue.config()));
        let served = self.write_pending(queue, &mut chain, memory, show, counts);
        self.chain = Some(chain);
        self.flush_output(show, counts);
        served
    }

    fn write_pending<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        chain: &mut Chain,
        memory: &M,
        show: &mut dyn FnMut(&[u8]),
        counts: &mut ConsoleCounters,
    ) -> Result<(), QueueError> {
        queue.disable_kicks()?;
        let before = counts.output_bytes;
        let mut chains = 0;
        // Limit the number of bytes and chains, so that a driver that keeps adding output cannot
        // keep the device in this loop.
        while counts.output_bytes - before < CALL_MAX && chains < queue.config().config().size {
            let served = queue.serve(chain, BATCH, |chain| {
                self.append_chain(chain, memory, show, counts);
                0
            })?;
            chains += served;
            if served < BATCH {
                break;
            }
        }
        self.is_pending = queue.enable_kicks()? == Pending::More;
        Ok(())
    }

    /// Adds a buffer to the pending output.
    fn append_chain<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        show: &mut dyn FnMut(&[u8]),
        counts: &mut ConsoleCounters,
    ) {
        let there = usize::try_from(chain.readable_bytes()).unwrap_or(usize::MAX);
        let length = there.min(CHAIN_MAX);
        if self.run.len() + length > RUN_MAX {
            self.flush_output(show, counts);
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

    fn flush_output(&mut self, show: &mut dyn FnMut(&[u8]), counts: &mut ConsoleCounters) {
        if !self.run.is_empty() {
            counts.output_runs += 1;
            show(&self.run);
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
const BATCH: u16 = 16;
