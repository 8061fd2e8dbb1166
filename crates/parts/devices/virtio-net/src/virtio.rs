//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use crate::cable::Cable;
use crate::device::VirtioNet;
use crate::features::NetFeatures;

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
        match self.queue_kind(index) {
            QueueKind::Receive(pair) => self.pairs[usize::from(pair)].waits_for_buffers = true,
            QueueKind::Transmit(pair) => self.pairs[usize::from(pair)].transmit_pending = false,
            QueueKind::Control | QueueKind::Unused => {}
        }
    }
}

impl<C: Cable> Device<C> for VirtioNet {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x02, 0x00, 0x00],
            queues: self.queues(),
            queue_size: 256,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn is_ready(&self, queue: u16, cable: &C) -> bool {
        match self.queue_kind(queue) {
            QueueKind::Receive(pair) => self.next_frame(pair, cable).is_some(),
            QueueKind::Transmit(_) | QueueKind::Control => true,
            QueueKind::Unused => false,
        }
    }

    fn begin_round(&mut self, round: &mut Round, cable: &mut C) {
        match self.queue_kind(round.queue()) {
            QueueKind::Receive(pair) => {
                round.timing.leaves_kicks = true;
                self.drop_unwanted(pair, cable);
            }
            QueueKind::Transmit(_) => round.treat_tables_as_readable(),
            QueueKind::Control => {}
            QueueKind::Unused => round.timing.leaves_kicks = true,
        }
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        mut request: Request<'_, M>,
        cable: &mut C,
    ) -> Handled {
        match self.queue_kind(request.queue()) {
            QueueKind::Receive(pair) => self.receive(pair, request, cable),
            QueueKind::Transmit(pair) => {
                let now = request.round().now();
                self.send_packet(pair, &request, request.memory(), cable, now);
                request.complete(0)
            }
            QueueKind::Control => {
                let written = self.command(&request, request.memory());
                request.complete(written)
            }
            QueueKind::Unused => request.put_back(),
        }
    }

    fn end_round(&mut self, round: &Round, _: &mut C) {
        match self.queue_kind(round.queue()) {
            QueueKind::Receive(pair) => {
                self.pairs[usize::from(pair)].waits_for_buffers = round.timing.has_kicks_enabled;
            }
            QueueKind::Transmit(pair) => {
                self.pairs[usize::from(pair)].transmit_pending = round.has_requests_left();
            }
            QueueKind::Control | QueueKind::Unused => {}
        }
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

    fn queue_kind(&self, queue: u16) -> QueueKind {
        match queue / 2 {
            _ if queue == self.control_queue() => QueueKind::Control,
            pair if pair >= self.pairs() => QueueKind::Unused,
            pair if queue.is_multiple_of(2) => QueueKind::Receive(pair),
            pair => QueueKind::Transmit(pair),
        }
    }
}

/// The purpose of a queue, with the number of its pair.
enum QueueKind {
    Receive(u16),
    Transmit(u16),
    Control,
    Unused,
}
