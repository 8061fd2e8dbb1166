//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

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
        self.chains = [None, None];
        for end in &mut self.ends {
            *end = PortEndpoint::new(end.port.clone());
        }
    }
}

impl<P: Ports> Serve<P> for VirtioSerial {
    fn identity(&self) -> Identity {
        Identity {
            device_type: VirtioConsole::DEVICE_TYPE,
            class: [0x07, 0x80, 0x00],
            queues: 2 * self.port_id_count() + 2,
            queue_size: 128,
            config_length: 12,
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        ports: &mut P,
        _: u64,
    ) -> Result<Notify, QueueError> {
        match index {
            CONTROL_RECEIVE => self.send_control(queue, memory, ports),
            CONTROL_TRANSMIT => self.receive_control(queue, memory, ports),
            _ => self.serve_port(index.into(), queue, memory, ports),
        }
    }

    fn wants(&self, ports: &P) -> u64 {
        let mut wanted = u64::from(self.has_control_messages(ports)) << CONTROL_RECEIVE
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
