//! A virtio network adapter. VIRTIO 1.3, 5.1.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use super::VirtioError;
use super::queue::{Buffer, Queue};
use super::transport::Transport;

/// The first network adapter.
#[derive(Debug)]
pub(crate) struct Adapter {
    pub(crate) mac: [u8; 6],
    received: BufferQueue,
    sent: BufferQueue,
}

/// A queue with a buffer for each descriptor.
#[derive(Debug)]
struct BufferQueue {
    queue: Queue<BUFFERS>,
    buffers: &'static mut [Packet],
    /// The descriptors that the device does not currently own.
    free: Vec<u16>,
    is_device_writable: bool,
}

/// An all-zero virtio-net header, followed by an Ethernet frame.
#[derive(Clone, Debug)]
#[repr(C, align(16))]
struct Packet([u8; HEADER_SIZE + FRAME_SIZE_MAX]);

impl Adapter {
    pub(crate) fn find() -> Result<Self, VirtioError> {
        let mut transport = Transport::find(NETWORK, 0)?;
        transport.negotiate(MAC, 0)?;
        transport.enable_interrupts()?;
        let received = BufferQueue::new(transport.set_up_queue(0)?, true);
        let sent = BufferQueue::new(transport.set_up_queue(1)?, false);
        transport.set_driver_ok();
        let mut adapter = Self {
            mac: transport.config(),
            received,
            sent,
        };
        while let Some(head) = adapter.received.free.pop() {
            adapter.received.submit(head, HEADER_SIZE + FRAME_SIZE_MAX);
        }
        adapter.publish();
        Ok(adapter)
    }

    /// Notifies the device of sent frames, and of buffers that are free again.
    pub(crate) fn publish(&mut self) {
        self.sent.queue.publish();
        self.received.queue.publish();
    }

    /// Requests an interrupt for the next received frame. Returns `false` if a frame has already
    /// arrived.
    pub(crate) fn arm_interrupt(&mut self) -> bool {
        self.received.queue.arm_interrupt()
    }
}

impl BufferQueue {
    fn new(queue: Queue<BUFFERS>, is_device_writable: bool) -> Self {
        Self {
            queue,
            buffers: Box::leak(
                vec![Packet([0; HEADER_SIZE + FRAME_SIZE_MAX]); BUFFERS].into_boxed_slice(),
            ),
            free: (0..BUFFERS as u16).collect(),
            is_device_writable,
        }
    }

    #[expect(unsafe_code, reason = "hands a buffer to the device")]
    fn submit(&mut self, head: u16, length: usize) {
        let buffer = Buffer {
            address: self.buffers[usize::from(head)].0.as_ptr() as u64,
            length: length as u32,
            is_device_writable: self.is_device_writable,
        };
        // SAFETY: buffers are never freed, and this one is not reused before the device has
        // returned its descriptor.
        unsafe { self.queue.add(head, &[buffer]) };
    }

    /// Takes a free descriptor, reclaiming used descriptors from the device if necessary.
    fn take_free_descriptor(&mut self) -> Option<u16> {
        if self.free.is_empty() {
            self.queue.publish();
            while let Some((head, _)) = self.queue.pop_used() {
                self.free.push(head);
            }
        }
        self.free.pop()
    }
}

/// A received frame.
pub(crate) struct RxFrame<'a> {
    from: &'a mut BufferQueue,
    head: u16,
    length: usize,
}

/// A buffer for a frame to send.
pub(crate) struct TxBuffer<'a> {
    to: &'a mut BufferQueue,
    head: Option<u16>,
}

impl Adapter {
    /// Returns the next received frame, and a transmit buffer for a reply, as smoltcp requires.
    pub(crate) fn receive(&mut self) -> Option<(RxFrame<'_>, TxBuffer<'_>)> {
        let tx_buffer = self.sent.take_free_descriptor()?;
        let Some((head, length)) = self.received.queue.pop_used() else {
            self.sent.free.push(tx_buffer);
            return None;
        };
        let length = (length as usize).clamp(HEADER_SIZE, HEADER_SIZE + FRAME_SIZE_MAX);
        let received = RxFrame {
            from: &mut self.received,
            head,
            length,
        };
        let tx_buffer = TxBuffer {
            to: &mut self.sent,
            head: Some(tx_buffer),
        };
        Some((received, tx_buffer))
    }

    /// Returns a transmit buffer, or `None` if the device still owns all of them.
    pub(crate) fn transmit(&mut self) -> Option<TxBuffer<'_>> {
        let head = Some(self.sent.take_free_descriptor()?);
        let to = &mut self.sent;
        Some(TxBuffer { to, head })
    }
}

impl RxFrame<'_> {
    /// Reads the frame, and returns its buffer to the device.
    pub(crate) fn read<R>(self, read: impl FnOnce(&[u8]) -> R) -> R {
        let packet = &self.from.buffers[usize::from(self.head)];
        let result = read(&packet.0[HEADER_SIZE..self.length]);
        self.from.submit(self.head, HEADER_SIZE + FRAME_SIZE_MAX);
        result
    }
}

impl TxBuffer<'_> {
    /// Builds a frame with `write`, and passes it to `try_loop_back`. Sends the frame to the device
    /// unless `try_loop_back` returns `true`.
    pub(crate) fn send_or_loop_back<R>(
        mut self,
        length: usize,
        write: impl FnOnce(&mut [u8]) -> R,
        try_loop_back: impl FnOnce(&[u8]) -> bool,
    ) -> R {
        let head = self.head.take().expect("it is used once");
        let frame = &mut self.to.buffers[usize::from(head)].0[HEADER_SIZE..HEADER_SIZE + length];
        let result = write(frame);
        if try_loop_back(frame) {
            self.to.free.push(head);
        } else {
            self.to.submit(head, HEADER_SIZE + length);
        }
        result
    }
}

impl Drop for TxBuffer<'_> {
    fn drop(&mut self) {
        self.to.free.extend(self.head);
    }
}

const NETWORK: u16 = 1;
/// The feature bit with which the device indicates that it has a MAC address.
const MAC: u64 = 1 << 5;
const HEADER_SIZE: usize = 12;
/// Maximum size of an Ethernet frame, excluding its checksum.
pub(crate) const FRAME_SIZE_MAX: usize = 1514;
const BUFFERS: usize = 128;
