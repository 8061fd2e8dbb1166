//! Exchanging frames with a network backend, with backpressure in both directions.

use std::collections::VecDeque;
use std::time::Duration;

use vm_memory::GuestMemory;

use crate::device::E1000;

/// The network side of an adapter, such as a TAP interface or a user-mode stack. Its methods must
/// not block. Frames have no frame check sequence.
pub trait Backend {
    /// Sends a frame from the guest to the network. If this call queues a reply, the same poll
    /// delivers the reply to the guest.
    ///
    /// # Errors
    ///
    /// Returns [`Busy`] if the backend has no room for the frame. The frame's descriptor is then
    /// not completed, and the next poll retries the frame. To drop a frame instead, return `Ok`.
    fn send(&mut self, frame: &[u8]) -> Result<(), Busy>;

    /// Returns the next frame for the guest. The frame stays queued until [`pop`](Self::pop) is
    /// called.
    fn peek(&mut self) -> Option<&[u8]>;

    /// Removes the frame that [`peek`](Self::peek) returned.
    fn pop(&mut self);
}

/// The error returned when a [`Backend`] has no room for a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the network backend is full: poll again when it is writable")]
pub struct Busy;

/// A [`Backend`] that keeps frames in two in-memory queues. Useful for tests and for networks
/// inside the VMM.
#[derive(Clone, Debug)]
pub struct FrameQueues {
    /// Frames from the guest, oldest first.
    pub sent: VecDeque<Vec<u8>>,
    /// Frames for the guest, oldest first.
    pub incoming: VecDeque<Vec<u8>>,
    capacity: usize,
}

impl FrameQueues {
    /// Creates empty queues. Sending fails with [`Busy`] while `sent` holds `capacity` frames.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            sent: VecDeque::new(),
            incoming: VecDeque::new(),
            capacity,
        }
    }
}

impl Backend for FrameQueues {
    fn send(&mut self, frame: &[u8]) -> Result<(), Busy> {
        if self.sent.len() >= self.capacity {
            return Err(Busy);
        }
        self.sent.push_back(frame.to_vec());
        Ok(())
    }

    fn peek(&mut self) -> Option<&[u8]> {
        self.incoming.front().map(Vec::as_slice)
    }

    fn pop(&mut self) {
        self.incoming.pop_front();
    }
}

/// The result of a poll, which tells the event loop what to wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct PollStatus {
    /// The backend was [`Busy`]. Poll again when it is writable.
    pub tx_blocked: bool,
    /// The guest cannot receive the backend's next frame. Stop watching the backend for readability
    /// until the guest writes a register, or the event loop will spin.
    pub rx_blocked: bool,
    /// The maximum time to wait before polling again. Zero means that there is more work to do now.
    pub timeout: Option<Duration>,
}

impl E1000 {
    /// Sends the guest's frames until `backend` is busy, then delivers the backend's frames while
    /// the guest has buffers. Call [`advance`](Self::advance) first.
    ///
    /// Each call makes at most one pass over the transmit ring, and receives at most 256 frames.
    ///
    /// ```
    /// use e1000::descriptor::{RxDescriptor, STATUS_DD};
    /// use e1000::registers::{RCTL, RCTL_BAM, RCTL_EN, RDBAL, RDLEN, RDT};
    /// use e1000::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
    /// use e1000::{Compat, E1000, E1000Config, FrameQueues};
    ///
    /// let memory: GuestMemoryMmap = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x4000)])?;
    /// let mut nic = E1000::new(E1000Config { mac: [2, 0, 0, 0, 0, 1], compat: Compat::Qemu });
    /// let mut network = FrameQueues::new(64);
    /// network.incoming.push_back(vec![0xff; 60]);
    /// assert!(nic.poll(&memory, &mut network).rx_blocked);
    ///
    /// // The driver posts one buffer.
    /// let descriptor = RxDescriptor { address: 0x2000, ..RxDescriptor::default() };
    /// memory.write_obj(descriptor.to_bytes(), GuestAddress(0x1000))?;
    /// let writes = [(RDBAL, 0x1000), (RDLEN, 128), (RDT, 1), (RCTL, RCTL_EN | RCTL_BAM)];
    /// for (offset, value) in writes {
    ///     nic.write(offset.into(), &value.to_le_bytes());
    /// }
    /// assert!(!nic.poll(&memory, &mut network).rx_blocked);
    /// let descriptor = RxDescriptor::from_bytes(memory.read_obj(GuestAddress(0x1000))?);
    /// assert_ne!(descriptor.status & STATUS_DD, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn poll<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        backend: &mut dyn Backend,
    ) -> PollStatus {
        self.transmit(memory, &mut |frame| backend.send(frame));
        let tx_blocked = self.has_work();
        let (mut received, mut rx_blocked) = (0, false);
        while received < RX_BUDGET
            && let Some(frame) = backend.peek()
        {
            rx_blocked = !self.can_receive_frame(frame);
            if rx_blocked {
                break;
            }
            self.receive(memory, frame);
            backend.pop();
            received += 1;
        }
        self.has_rx_backlog = rx_blocked || received == RX_BUDGET;
        // Receiving may have freed space in a blocked backend without causing an event, so ask to
        // be polled again.
        let has_work = received == RX_BUDGET || tx_blocked && received > 0;
        PollStatus {
            tx_blocked,
            rx_blocked,
            timeout: if has_work {
                Some(Duration::ZERO)
            } else {
                self.time_to_deadline()
            },
        }
    }

    pub(crate) fn time_to_deadline(&self) -> Option<Duration> {
        let deadline = self.next_deadline()?;
        Some(Duration::from_nanos(deadline.saturating_sub(self.now)))
    }
}

/// Maximum number of frames received per poll. Filtered frames use no buffers, so without a limit a
/// flood could hold the lock forever.
const RX_BUDGET: usize = 256;
