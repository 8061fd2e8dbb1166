//! Implements the traits through which virtio transports use the device.

use std::collections::VecDeque;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

use crate::coalesce::Offload;
use crate::device::VirtioNet;
use crate::features::NetFeatures;
use crate::receive::RxOutcome;
use crate::transmit::Sink;

/// The network that the device is connected to. Frames have no frame check sequence.
pub trait Cable {
    /// Sends a frame of the driver.
    fn send(&mut self, frame: &[u8], now: u64);

    /// Whether [`send`](Self::send) takes TCP segments over IPv4 of up to 64 KiB, regardless of the
    /// MTU. That saves their segmentation for a backend that terminates the connections itself.
    fn accepts_large_tcp(&self) -> bool {
        false
    }

    /// Pending frames for the driver, in order.
    fn waiting(&self) -> &VecDeque<Vec<u8>>;

    /// Removes the first `count` pending frames, which were delivered or dropped.
    fn forget(&mut self, count: usize);
}

impl VirtioDevice for VirtioNet {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(NetFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }

    fn can_reset_queues(&self) -> bool {
        true
    }

    fn reset_queue(&mut self, index: u16) {
        let is_control = index == self.control_queue();
        match self.pairs.get_mut(usize::from(index / 2)) {
            Some(_) if is_control => {}
            Some(pair) if index % 2 == 1 => pair.transmit_pending = false,
            Some(pair) => {
                pair.stash.clear();
                pair.waits_for_buffers = true;
            }
            None => {}
        }
    }
}

impl<C: Cable> Serve<C> for VirtioNet {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x02, 0x00, 0x00],
            queues: self.queues(),
            queue_size: 256,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        cable: &mut C,
        now: u64,
    ) -> Result<Notify, QueueError> {
        let pair = index / 2;
        if index == self.control_queue() {
            self.control(queue, memory)
        } else if pair >= self.pairs() {
            Ok(Notify::Idle)
        } else if index % 2 == 1 {
            let mut sink = Sink {
                accepts_large_tcp: cable.accepts_large_tcp(),
                send: &mut |frame| cable.send(frame, now),
            };
            self.transmit_to(pair, queue, memory, &mut sink)
        } else {
            let delivered = self.deliver_for(pair, queue, memory, cable);
            // Publish the frames that were delivered before the driver's error.
            let notify = self.flush_receive(queue)?;
            delivered.map(|()| notify)
        }
    }

    fn drain<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        _: &M,
        _: &mut C,
    ) -> Result<Notify, QueueError> {
        if index != self.control_queue() && index.is_multiple_of(2) && index / 2 < self.pairs() {
            self.put_back_on(index / 2, queue);
        }
        Ok(Notify::Idle)
    }

    /// Returns the transmit queues with pending packets, and the receive queue for the first
    /// pending frame.
    fn wants(&self, cable: &C) -> u64 {
        let left = (0..self.active_pairs()).filter(|&pair| self.transmit_is_pending_on(pair));
        let transmit = left.map(|pair| 2 * pair + 1);
        let first = cable.waiting().front();
        let receive = first.map(|frame| self.receive_queue_for(frame));
        let queues = transmit.chain(receive);
        queues.fold(0, |all, queue| all | Identity::queue_bit(queue))
    }
}

impl VirtioNet {
    /// Returns the receive queue for a frame.
    #[must_use]
    pub fn receive_queue_for(&self, frame: &[u8]) -> u16 {
        2 * self.pair_for(frame)
    }

    /// Delivers pending frames in order, until a frame belongs to another pair or the pair runs out
    /// of buffers. In the latter case, the driver kicks when it adds buffers.
    fn deliver_for<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        cable: &mut impl Cable,
    ) -> Result<(), QueueError> {
        while let Some(first) = cable.waiting().front()
            && self.pair_for(first) == pair
        {
            let delivered = self.deliver_first(pair, queue, memory, cable.waiting());
            // Remove the delivered frames. On a queue error, drop the frame that was being
            // delivered.
            cable.forget(*delivered.as_ref().unwrap_or(&1));
            if delivered? == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Delivers as many of the first frames as can be merged into one packet; returns the number of
    /// frames that were delivered or dropped.
    fn deliver_first<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        pair: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        waiting: &VecDeque<Vec<u8>>,
    ) -> Result<usize, QueueError> {
        // Check for a free buffer before merging, because merging verifies and copies up to 64 KiB,
        // which is too slow to repeat on each poll of an empty queue.
        if waiting.len() > 1 && !self.may_deliver(pair, queue, &waiting[0])? {
            let outcome = self.receive_on(pair, queue, memory, &waiting[0], Offload::NONE)?;
            return Ok(usize::from(outcome != RxOutcome::NoBuffers));
        }
        let mut joiner = std::mem::take(&mut self.joiner);
        // Merged frames belong to one flow, and so to one pair.
        let joined = joiner.join(waiting.iter().map(Vec::as_slice), self.features());
        let mut gone = joined.count;
        let mut received = self.receive_on(pair, queue, memory, joined.packet, joined.offload);
        if gone > 1 && received == Ok(RxOutcome::NoBuffers) {
            // Fall back to the first frame alone, because a short ring may never have room for the
            // merged packet.
            gone = 1;
            received = self.receive_on(pair, queue, memory, &waiting[0], Offload::NONE);
        }
        self.joiner = joiner;
        Ok(match received? {
            RxOutcome::NoBuffers => 0,
            _ => gone,
        })
    }
}
