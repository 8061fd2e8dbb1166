//! Handles the control messages that manage ports (virtio 1.3, section 5.3.6.2).

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Handled, Request};

use super::{Port, PortEndpoint, Ports, VirtioSerial};

/// The state of the control message exchange for one port. Messages to the driver are generated
/// from this state instead of being queued, so they do not accumulate if the driver does not read
/// them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct Talk {
    /// Whether the driver was told that the port exists.
    is_added: bool,
    /// Whether the driver has reported that the port is ready.
    is_ready: bool,
    is_console_told: bool,
    is_name_told: bool,
    /// Whether the host side was connected, according to the last message sent to the driver.
    is_connected_told: bool,
    /// Whether a program of the guest has the port open.
    pub(super) is_open: bool,
}

/// A message to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Message {
    Add,
    Console,
    Name,
    Open(bool),
}

impl VirtioSerial {
    /// Processes a message of the driver.
    pub(super) fn receive_control<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        ports: &mut impl Ports,
    ) -> Handled {
        let mut message = [0; 8];
        let length = request.read(request.memory(), 0, &mut message);
        if length.is_ok_and(|length| length == message.len()) {
            self.handle_control_message(message, ports);
        } else {
            self.counts.malformed += 1;
        }
        request.complete(0)
    }

    fn handle_control_message(&mut self, message: [u8; 8], ports: &mut impl Ports) {
        let [n0, n1, n2, n3, e0, e1, v0, v1] = message;
        let number = u32::from_le_bytes([n0, n1, n2, n3]);
        let (event, is_true) = (u16::from_le_bytes([e0, e1]), [v0, v1] != [0, 0]);
        if event == DEVICE_READY {
            self.is_ready = is_true;
            for end in &mut self.ends {
                end.talk = Talk::default();
            }
            return;
        }
        let named = |end: &PortEndpoint| u32::from(end.port.number) == number;
        let Some(at) = self.ends.iter().position(named) else {
            self.counts.malformed += 1;
            return;
        };
        let talk = &mut self.ends[at].talk;
        match event {
            PORT_READY => {
                *talk = Talk {
                    is_added: true,
                    is_ready: is_true,
                    ..Talk::default()
                };
            }
            PORT_OPEN => {
                talk.is_open = is_true;
                ports.at_mut(at).opened(is_true);
            }
            _ => self.counts.malformed += 1,
        }
    }

    /// Sends the driver the next message about a change.
    pub(super) fn send_control<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        ports: &impl Ports,
    ) -> Handled {
        let Some((at, message)) = self.next_message(ports) else {
            return request.put_back();
        };
        // A chain without buffers is returned unused, and the message waits for the next one.
        if request.readable_bytes() + request.writable_bytes() == 0 {
            self.counts.malformed += 1;
            return request.complete(0);
        }
        let end = &mut self.ends[at];
        let bytes = message.encode(&end.port);
        let written = request.write(request.memory(), 0, &bytes).unwrap_or(0);
        self.counts.malformed += u64::from(written < bytes.len());
        end.talk.mark_sent(message);
        request.complete(u32::try_from(written).unwrap_or(0))
    }

    pub(super) fn has_control_messages(&self, ports: &impl Ports) -> bool {
        self.next_message(ports).is_some()
    }

    fn next_message(&self, ports: &impl Ports) -> Option<(usize, Message)> {
        if !self.is_ready {
            return None;
        }
        self.ends.iter().enumerate().find_map(|(at, end)| {
            let message = end.talk.next(&end.port, ports.at(at).is_connected());
            message.map(|message| (at, message))
        })
    }
}

impl Talk {
    fn next(&self, port: &Port, is_connected: bool) -> Option<Message> {
        if !self.is_added {
            return Some(Message::Add);
        }
        if !self.is_ready {
            return None;
        }
        if port.is_console && !self.is_console_told {
            return Some(Message::Console);
        }
        if !port.name.is_empty() && !self.is_name_told {
            return Some(Message::Name);
        }
        (self.is_connected_told != is_connected).then_some(Message::Open(is_connected))
    }

    fn mark_sent(&mut self, message: Message) {
        match message {
            Message::Add => self.is_added = true,
            Message::Console => self.is_console_told = true,
            Message::Name => self.is_name_told = true,
            Message::Open(is_connected) => self.is_connected_told = is_connected,
        }
    }
}

impl Message {
    fn encode(self, port: &Port) -> Vec<u8> {
        let (event, value) = match self {
            Self::Add => (DEVICE_ADD, 1),
            Self::Console => (CONSOLE_PORT, 1),
            Self::Name => (PORT_NAME, 1),
            Self::Open(is_connected) => (PORT_OPEN, u16::from(is_connected)),
        };
        let mut bytes = u32::from(port.number).to_le_bytes().to_vec();
        bytes.extend([event, value].map(u16::to_le_bytes).as_flattened());
        if self == Self::Name {
            bytes.extend(port.name.as_bytes());
        }
        bytes
    }
}

const DEVICE_READY: u16 = 0;
const DEVICE_ADD: u16 = 1;
const PORT_READY: u16 = 3;
const CONSOLE_PORT: u16 = 4;
const PORT_OPEN: u16 = 6;
const PORT_NAME: u16 = 7;
