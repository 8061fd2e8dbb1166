//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use super::{PortEndpoint, Ports, VirtioSerial};
use crate::device::VirtioConsole;
use crate::features::SerialFeatures;

impl VirtioDevice for VirtioSerial {
    fn offered(&self) -> u64 {
        self.features.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.features.accept(SerialFeatures(features))
    }

    /// Reads from the configuration space, which holds the columns, the rows and the number of
    /// ports (section 5.3.4).
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let mut config = [0; 8];
        config[4..6].copy_from_slice(&self.port_id_count().to_le_bytes());
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(config.get(from..).unwrap_or_default()) {
            *byte = *value;
        }
    }

    fn reset(&mut self) {
        self.features.reset();
        self.is_ready = false;
        self.waits_for_buffers = false;
        self.control_pending = false;
        for end in &mut self.ends {
            *end = PortEndpoint::new(end.port.clone());
        }
    }
}

/// The purpose of a queue. A port is named by its index in `ends`.
#[derive(Clone, Copy)]
enum QueueKind {
    ControlReceive,
    ControlTransmit,
    Receive(usize),
    Transmit(usize),
    Unused,
}

impl VirtioSerial {
    fn queue_kind(&self, queue: u16) -> QueueKind {
        let has_queue = |end: &PortEndpoint| end.queues().contains(&queue);
        match self.ends.iter().position(has_queue) {
            Some(at) if queue.is_multiple_of(2) => QueueKind::Receive(at),
            Some(at) => QueueKind::Transmit(at),
            None if queue == CONTROL_RECEIVE => QueueKind::ControlReceive,
            None if queue == CONTROL_TRANSMIT => QueueKind::ControlTransmit,
            None => QueueKind::Unused,
        }
    }
}

impl<P: Ports> Device<P> for VirtioSerial {
    fn identity(&self) -> Identity {
        Identity {
            device_type: VirtioConsole::DEVICE_TYPE,
            class: [0x07, 0x80, 0x00],
            queues: 2 * self.port_id_count() + 2,
            queue_size: 128,
            config_length: 12,
        }
    }

    fn is_ready(&self, queue: u16, ports: &P) -> bool {
        match self.queue_kind(queue) {
            QueueKind::ControlReceive => self.has_control_messages(ports),
            QueueKind::ControlTransmit => true,
            QueueKind::Receive(at) => !self.ends[at].receiver.input.is_empty(),
            QueueKind::Transmit(at) => self.ends[at].transmitter.is_ready(ports.at(at)),
            QueueKind::Unused => false,
        }
    }

    fn begin_round(&mut self, round: &mut Round, ports: &mut P) {
        match self.queue_kind(round.queue()) {
            QueueKind::ControlReceive => round.timing.leaves_kicks = !self.waits_for_buffers,
            QueueKind::Receive(at) if self.ends[at].talk.is_open => {
                self.ends[at].receiver.take_from(ports.at_mut(at));
            }
            QueueKind::Transmit(at) => self.ends[at].transmitter.begin_round(round, ports.at(at)),
            QueueKind::Unused => round.timing.leaves_kicks = true,
            QueueKind::ControlTransmit | QueueKind::Receive(_) => {}
        }
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        ports: &mut P,
    ) -> Handled {
        match self.queue_kind(request.queue()) {
            QueueKind::ControlReceive => self.send_control(request, ports),
            QueueKind::ControlTransmit => self.receive_control(request, ports),
            QueueKind::Receive(at) => self.ends[at].receiver.deliver(request, &mut self.counts),
            QueueKind::Transmit(at) => {
                let transmitter = &mut self.ends[at].transmitter;
                transmitter.take(request, ports.at_mut(at), &mut self.counts)
            }
            QueueKind::Unused => request.put_back(),
        }
    }

    fn end_round(&mut self, round: &Round, ports: &mut P) {
        match self.queue_kind(round.queue()) {
            QueueKind::ControlReceive => self.waits_for_buffers = self.has_control_messages(ports),
            QueueKind::ControlTransmit => self.control_pending = round.has_requests_left(),
            QueueKind::Receive(at) => {
                self.ends[at].receiver.waits_for_buffers = round.timing.has_kicks_enabled;
            }
            QueueKind::Transmit(at) => {
                let transmitter = &mut self.ends[at].transmitter;
                transmitter.end_round(round, ports.at_mut(at), &mut self.counts);
            }
            QueueKind::Unused => {}
        }
    }

    fn wants(&self, ports: &P) -> u64 {
        let can_send = !self.waits_for_buffers && self.has_control_messages(ports);
        let mut wanted = u64::from(can_send) << CONTROL_RECEIVE
            | u64::from(self.control_pending) << CONTROL_TRANSMIT;
        for (at, end) in self.ends.iter().enumerate() {
            let (terminal, [receive, transmit]) = (ports.at(at), end.queues());
            let input =
                end.talk.is_open && end.receiver.free_input_capacity() > 0 && terminal.has_input();
            let output = end.transmitter.is_pending && terminal.has_room();
            wanted |= u64::from(input) << receive | u64::from(output) << transmit;
        }
        wanted
    }
}

const CONTROL_RECEIVE: u16 = 2;
const CONTROL_TRANSMIT: u16 = 3;
