//! Delivers input to the guest through the receive queue.

use std::collections::VecDeque;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Head, Notify, Pending, QueueError, Ring, UsedError};

use crate::device::{ConsoleCounters, VirtioConsole};
use crate::virtio::Terminal;

impl VirtioConsole {
    /// Queues `bytes` as input for the guest, as many as fit; returns their number. The rest must
    /// be passed again once [`input_room`](Self::input_room) permits it. [`receive`](Self::receive)
    /// delivers the input.
    #[must_use = "what did not fit is to come again"]
    pub fn push_input(&mut self, bytes: &[u8]) -> usize {
        self.receiver.push(bytes)
    }

    /// Returns how many bytes [`push_input`](Self::push_input) currently accepts.
    #[must_use]
    pub fn input_room(&self) -> usize {
        self.receiver.free_input_capacity()
    }

    /// Writes input to the driver's buffers. If there are not enough, the rest waits, and kicks for
    /// new buffers are enabled. Returns whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn receive<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
    ) -> Result<Notify, QueueError> {
        self.receiver.serve(queue, memory, &mut self.counts)
    }
}

/// The device-side state of a receive queue.
#[derive(Debug)]
pub(crate) struct Receiver {
    /// Input that has not been delivered yet.
    pub(crate) input: VecDeque<u8>,
    /// Whether kicks for receive buffers are enabled, because input is pending and the driver has
    /// provided too few buffers.
    pub(crate) waits_for_buffers: bool,
    /// Scratch space, reused to avoid allocations.
    chain: Option<Chain>,
}

impl Default for Receiver {
    fn default() -> Self {
        Self {
            input: VecDeque::new(),
            waits_for_buffers: true,
            chain: None,
        }
    }
}

impl Receiver {
    /// Adds as many bytes as fit.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(self.free_input_capacity());
        self.input.extend(&bytes[..taken]);
        taken
    }

    /// Takes input from a terminal, as much as fits.
    pub(crate) fn take_from(&mut self, terminal: &mut dyn Terminal) {
        if terminal.has_input() {
            let taken = self.push(terminal.input().make_contiguous());
            terminal.input().drain(..taken);
        }
    }

    pub(crate) fn free_input_capacity(&self) -> usize {
        INPUT_MAX.saturating_sub(self.input.len())
    }

    pub(crate) fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        counts: &mut ConsoleCounters,
    ) -> Result<Notify, QueueError> {
        let chain = self.chain.take();
        let mut chain = chain.unwrap_or_else(|| Chain::new(queue.config()));
        let delivered = self.deliver_input(queue, &mut chain, memory, counts);
        self.chain = Some(chain);
        delivered?;
        Ok(queue.flush()?)
    }

    fn deliver_input<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        chain: &mut Chain,
        memory: &M,
        counts: &mut ConsoleCounters,
    ) -> Result<(), QueueError> {
        // This loop ends even if the driver keeps adding chains, because each chain that is not
        // skipped consumes at least one byte of input.
        let mut empty = EmptyChains::new(queue);
        while !self.input.is_empty() {
            if let Some(head) = queue.pop(chain)? {
                if empty.should_skip(chain) {
                    counts.malformed += 1;
                    complete_chain(queue, head, 0)?;
                } else {
                    self.fill_chain(queue, head, chain, memory, counts)?;
                }
                continue;
            }
            self.waits_for_buffers = true;
            if queue.enable_kicks()? == Pending::None {
                return Ok(());
            }
        }
        if std::mem::take(&mut self.waits_for_buffers) {
            queue.disable_kicks()?;
        }
        Ok(())
    }

    fn fill_chain<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        head: Head,
        chain: &Chain,
        memory: &M,
        counts: &mut ConsoleCounters,
    ) -> Result<(), QueueError> {
        let room = usize::try_from(chain.writable_bytes()).unwrap_or(usize::MAX);
        let length = room.min(self.input.len());
        let piece = &self.input.make_contiguous()[..length];
        let written = chain.write(memory, 0, piece).unwrap_or(0);
        // Consume the input even if the write failed, so input for a buffer outside guest memory is
        // lost.
        self.input.drain(..length.max(1));
        counts.input_bytes += written as u64;
        counts.malformed += u64::from(written == 0);
        complete_chain(queue, head, written)
    }
}

/// Counts zero-length chains. The device returns them unused, and keeps its data for the next
/// chain.
pub(crate) struct EmptyChains {
    /// The number of chains that may still be skipped. It starts at the queue size, because a
    /// driver cannot add more chains than that before the queue is flushed.
    left: u16,
}

impl EmptyChains {
    pub(crate) fn new<R: Ring>(queue: &DeviceQueue<R>) -> Self {
        let left = queue.config().config().size;
        Self { left }
    }

    /// Returns whether to return `chain` unused.
    pub(crate) fn should_skip(&mut self, chain: &Chain) -> bool {
        let skips = chain.readable_bytes() + chain.writable_bytes() == 0 && self.left > 0;
        self.left -= u16::from(skips);
        skips
    }
}

/// Returns a chain to the driver as used, with `written` bytes written. `written` never exceeds the
/// chain's length.
pub(crate) fn complete_chain<R: Ring>(
    queue: &mut DeviceQueue<R>,
    head: Head,
    written: usize,
) -> Result<(), QueueError> {
    match queue.complete(head, u32::try_from(written).unwrap_or(0)) {
        Err(UsedError::Ring(fault)) => Err(fault.into()),
        Ok(()) | Err(UsedError::TooLong { .. }) => Ok(()),
    }
}

/// Maximum amount of pending input for a guest in bytes.
pub const INPUT_MAX: usize = 64 * 1024;
