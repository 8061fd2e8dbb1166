//! A console device with multiple named ports (`VIRTIO_CONSOLE_F_MULTIPORT` in virtio 1.3, section
//! 5.3).

mod control;
mod state;
mod virtio;

use virtqueue::features::Negotiated;

use crate::device::ConsoleCounters;
use crate::features::SerialFeatures;
use crate::input::Receiver;
use crate::output::Transmitter;
use crate::virtio::Terminal;
use control::Talk;

pub use state::{InvalidSerialState, SerialState};

/// Several named connections between programs of the guest and of the host. In Linux they are
/// `/dev/vport0p1` and so on, and with udev `/dev/virtio-ports/NAME`.
///
/// Each port has two queues, and there are two control queues (5.3.2): 0 and 1 belong to port 0, 2
/// and 3 are the control queues, 4 and 5 belong to port 1.
#[derive(Debug)]
pub struct VirtioSerial {
    features: Negotiated<SerialFeatures>,
    ends: Vec<PortEndpoint>,
    /// Whether the driver has reported with `DEVICE_READY` that it is ready for control messages
    /// about ports.
    is_ready: bool,
    /// Whether kicks for control message buffers are enabled, because messages are pending and the
    /// driver has provided too few buffers.
    waits_for_buffers: bool,
    /// Whether the control queue must be served again, because the last call reached its limit and
    /// left messages in it.
    control_pending: bool,
    counts: ConsoleCounters,
}

/// A port of the device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    number: u16,
    name: String,
    is_console: bool,
}

/// The device's end of a port.
#[derive(Debug)]
struct PortEndpoint {
    port: Port,
    talk: Talk,
    receiver: Receiver,
    transmitter: Transmitter,
}

/// The terminals at the ports of a [`VirtioSerial`], in the same order.
pub trait Ports {
    /// Returns the terminal at a port.
    fn at(&self, port: usize) -> &dyn Terminal;

    /// Returns the terminal at a port.
    fn at_mut(&mut self, port: usize) -> &mut dyn Terminal;
}

impl<T: Terminal> Ports for Vec<T> {
    fn at(&self, port: usize) -> &dyn Terminal {
        &self[port]
    }

    fn at_mut(&mut self, port: usize) -> &mut dyn Terminal {
        &mut self[port]
    }
}

impl Port {
    /// The highest port number that is possible over PCI.
    pub const MAX: u16 = 29;

    /// Creates a port for programs. By convention, port 0 is a console. Names are truncated to 255
    /// bytes.
    #[must_use]
    pub fn named(number: u16, name: &str) -> Self {
        let mut name = name.to_owned();
        while name.len() > NAME_MAX {
            name.pop();
        }
        Self {
            number,
            name,
            is_console: false,
        }
    }

    /// Creates a console port. In Linux, the first console port appears as `hvc0`.
    #[must_use]
    pub fn console(number: u16) -> Self {
        Self {
            number,
            name: String::new(),
            is_console: true,
        }
    }
}

impl VirtioSerial {
    /// Creates a device with `ports`. Returns `None` if two have the same number, or a number
    /// exceeds [`Port::MAX`].
    #[must_use]
    pub fn new(ports: impl IntoIterator<Item = Port>) -> Option<Self> {
        let mut ends: Vec<PortEndpoint> = Vec::new();
        for port in ports {
            let is_taken = ends.iter().any(|end| end.port.number == port.number);
            if is_taken || port.number > Port::MAX {
                return None;
            }
            ends.push(PortEndpoint::new(port));
        }
        Some(Self {
            features: Negotiated::new(SerialFeatures::ALL),
            ends,
            is_ready: false,
            waits_for_buffers: false,
            control_pending: false,
            counts: ConsoleCounters::default(),
        })
    }

    /// Counters over all ports.
    #[must_use]
    pub fn counts(&self) -> &ConsoleCounters {
        &self.counts
    }

    /// Returns the number of port IDs: one more than the highest in use.
    fn port_id_count(&self) -> u16 {
        let numbers = self.ends.iter().map(|end| end.port.number + 1);
        numbers.max().unwrap_or(1)
    }
}

impl PortEndpoint {
    fn new(port: Port) -> Self {
        Self {
            port,
            talk: Talk::default(),
            receiver: Receiver::default(),
            transmitter: Transmitter::default(),
        }
    }

    /// Returns the indices of this port's receive and transmit queues (section 5.3.2).
    fn queues(&self) -> [u16; 2] {
        let receive = match self.port.number {
            0 => 0,
            number => 2 * number + 2,
        };
        [receive, receive + 1]
    }
}

const NAME_MAX: usize = 255;
