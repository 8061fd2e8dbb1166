//! Delivers input to the guest through the receive queue.

use std::collections::VecDeque;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Handled, Notify, QueueError, Request, Ring};

use crate::device::{ConsoleCounters, RECEIVE, VirtioConsole};
use crate::virtio::{Screen, Terminal};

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
        queue.serve(RECEIVE, self, memory, &mut Screen::new(|_: &[u8]| ()), 0)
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
}

impl Default for Receiver {
    fn default() -> Self {
        Self {
            input: VecDeque::new(),
            waits_for_buffers: true,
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

    pub(crate) fn deliver<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        counts: &mut ConsoleCounters,
    ) -> Handled {
        // A chain without buffers is returned unused, and the input waits for the next one.
        if request.readable_bytes() + request.writable_bytes() == 0 {
            counts.malformed += 1;
            return request.complete(0);
        }
        let room = usize::try_from(request.writable_bytes()).unwrap_or(usize::MAX);
        let length = room.min(self.input.len());
        let piece = &self.input.make_contiguous()[..length];
        let written = request.write(request.memory(), 0, piece).unwrap_or(0);
        // Consume the input even if the write failed, so input for a buffer outside guest memory is
        // lost.
        self.input.drain(..length.max(1));
        counts.input_bytes += written as u64;
        counts.malformed += u64::from(written == 0);
        request.complete(u32::try_from(written).unwrap_or(0))
    }
}

/// Maximum amount of pending input for a guest in bytes.
pub const INPUT_MAX: usize = 64 * 1024;
