//! Tests the multiport device with a simulated driver.

use std::collections::{HashMap, VecDeque};

use virtio_console::virtqueue::testing::TestRing;
use virtio_console::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_console::virtqueue::{Device, DeviceQueue, DriverQueue, Segment, VirtioDevice, testing};
use virtio_console::{InvalidSerialState, Port, SerialFeatures, Terminal, VirtioSerial};

/// The host side of a port.
#[derive(Default)]
struct Peer {
    heard: Vec<u8>,
    typed: VecDeque<u8>,
    is_away: bool,
    is_slow: bool,
    opened: Vec<bool>,
}

impl Terminal for Peer {
    fn show(&mut self, text: &[u8]) {
        self.heard.extend_from_slice(text);
    }

    fn has_input(&self) -> bool {
        !self.typed.is_empty()
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        &mut self.typed
    }

    fn has_room(&self) -> bool {
        !self.is_slow
    }

    fn is_connected(&self) -> bool {
        !self.is_away
    }

    fn opened(&mut self, is_open: bool) {
        self.opened.push(is_open);
    }
}

/// A device with a console and two other ports, and a driver.
struct Machine<'m> {
    device: VirtioSerial,
    peers: Vec<Peer>,
    memory: &'m GuestMemoryMmap,
    queues: Vec<(DriverQueue<TestRing<'m>>, DeviceQueue<TestRing<'m>>)>,
    /// The addresses of the receive buffers given to the device, by queue and buffer ID.
    room: HashMap<(usize, u16), GuestAddress>,
}

const PORTS: usize = 3;
const QUEUES: usize = 10;

fn memory() -> GuestMemoryMmap {
    testing::memory(0x40_0000)
}

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap) -> Self {
        let ports = [
            Port::console(0),
            Port::named(1, "org.qemu.guest_agent.0"),
            Port::named(3, "out"),
        ];
        let mut device = VirtioSerial::new(ports).unwrap();
        let features = SerialFeatures::VERSION_1.with(SerialFeatures::MULTIPORT);
        assert!(device.negotiate(features.0));
        let queue = |number: usize| {
            testing::driver_and_device(memory, features.0, 64, 0x1000 * (number as u64 + 1))
        };
        Self {
            device,
            peers: std::iter::repeat_with(Peer::default).take(PORTS).collect(),
            memory,
            queues: (0..QUEUES).map(queue).collect(),
            room: HashMap::new(),
        }
    }

    fn buffer_address(queue: usize, at: u64) -> GuestAddress {
        GuestAddress(0x10_0000 + 0x1_0000 * queue as u64 + at)
    }

    fn send_bytes(&mut self, queue: usize, at: u64, bytes: &[u8]) {
        let address = Self::buffer_address(queue, at);
        self.memory.write_slice(bytes, address).unwrap();
        let length = u32::try_from(bytes.len()).unwrap();
        let driver = &mut self.queues[queue].0;
        driver.add(&[Segment { address, length }], &[]).unwrap();
        let _ = driver.publish().unwrap();
        self.serve(queue);
    }

    /// Sends the device a control message for `port` (section 5.3.6.2).
    fn send_control(&mut self, port: u32, event: u16, value: u16) {
        let mut message = port.to_le_bytes().to_vec();
        message.extend([event, value].map(u16::to_le_bytes).as_flattened());
        self.send_bytes(3, 0, &message);
    }

    fn add_room(&mut self, queue: usize, count: u64) {
        for number in 0..count {
            let (address, length) = (Self::buffer_address(queue, 0x400 * number), 0x400);
            let driver = &mut self.queues[queue].0;
            let id = driver.add(&[], &[Segment { address, length }]).unwrap();
            self.room.insert((queue, id), address);
        }
        let _ = self.queues[queue].0.publish().unwrap();
    }

    fn serve(&mut self, queue: usize) {
        let number = u16::try_from(queue).unwrap();
        let queue = &mut self.queues[queue].1;
        let served = queue.serve(number, &mut self.device, self.memory, &mut self.peers, 0);
        let _ = served.unwrap();
    }

    /// Processes all queues that the device wants to process.
    fn serve_wanted_queues(&mut self) {
        for queue in 0..QUEUES {
            if self.device.wants(&self.peers) >> queue & 1 == 1 {
                self.serve(queue);
            }
        }
    }

    /// Returns the data received in buffers from [`add_room`](Self::add_room).
    fn take_received(&mut self, queue: usize) -> Vec<Vec<u8>> {
        let mut heard = Vec::new();
        while let Some(used) = self.queues[queue].0.take_used().unwrap() {
            let mut bytes = vec![0; usize::try_from(used.written).unwrap()];
            let at = self.room[&(queue, used.id)];
            self.memory.read_slice(&mut bytes, at).unwrap();
            heard.push(bytes);
        }
        heard
    }
}

fn message(port: u8, event: u8, value: u8) -> Vec<u8> {
    vec![port, 0, 0, 0, event, 0, value, 0]
}

#[test]
fn control_queue_announces_ports_names_and_open_state() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    let mut config = [0xff; 8];
    machine.device.read_config(0, &mut config);
    assert_eq!(config, [0, 0, 0, 0, 4, 0, 0, 0], "ports 0 to 3");
    let identity = Device::<Vec<Peer>>::identity(&machine.device);
    assert_eq!(usize::from(identity.queues), QUEUES);
    machine.add_room(2, 3);
    machine.serve_wanted_queues();
    assert!(machine.take_received(2).is_empty(), "nobody has asked");
    machine.send_control(0, 0, 1);
    machine.serve_wanted_queues();
    let added = [message(0, 1, 1), message(1, 1, 1), message(3, 1, 1)];
    assert_eq!(machine.take_received(2), added);
    // No buffers are left, so messages must wait.
    machine.peers[2].is_away = true;
    for port in [0, 1, 3] {
        machine.send_control(port, 3, 1);
    }
    machine.serve_wanted_queues();
    assert!(machine.take_received(2).is_empty());
    machine.add_room(2, 6);
    machine.serve(2);
    let name = |port, name: &[u8]| [&message(port, 7, 1), name].concat();
    let told = [
        message(0, 4, 1),
        message(0, 6, 1),
        name(1, b"org.qemu.guest_agent.0"),
        message(1, 6, 1),
        name(3, b"out"),
    ];
    assert_eq!(machine.take_received(2), told);
    machine.peers[1].is_away = true;
    machine.serve_wanted_queues();
    assert_eq!(machine.take_received(2), [message(1, 6, 0)]);
    assert_eq!(machine.device.counts().malformed, 0);
    machine.send_control(2, 3, 1);
    machine.send_bytes(3, 0, b"short");
    assert_eq!(machine.device.counts().malformed, 2);
}

#[test]
fn port_carries_output_at_once_and_input_only_while_open() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.send_control(0, 0, 1);
    machine.send_control(1, 3, 1);
    // Port 3 has queues 8 and 9.
    machine.send_bytes(9, 0, b"to 3");
    machine.send_bytes(1, 0, b"to 0");
    machine.peers[1].typed.extend(b"from 1");
    machine.add_room(4, 1);
    machine.serve_wanted_queues();
    assert!(machine.take_received(4).is_empty(), "nobody listens yet");
    machine.send_control(1, 6, 1);
    machine.serve_wanted_queues();
    assert_eq!(machine.take_received(4), [b"from 1"]);
    machine.send_control(1, 6, 0);
    assert_eq!(machine.peers[1].opened, [true, false]);
    assert_eq!(machine.peers[0].heard, b"to 0");
    assert_eq!(machine.peers[2].heard, b"to 3");
}

#[test]
fn output_waits_for_a_slow_reader() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.peers[2].is_slow = true;
    machine.send_bytes(9, 0, b"one ");
    machine.send_bytes(9, 0x100, b"two");
    machine.serve_wanted_queues();
    assert!(
        machine.peers[2].heard.is_empty() && machine.queues[9].0.take_used().unwrap().is_none()
    );
    machine.peers[2].is_slow = false;
    machine.serve_wanted_queues();
    assert_eq!(machine.peers[2].heard, b"one two");
    assert_eq!(machine.device.wants(&machine.peers), 0);
}

#[test]
fn restore_keeps_control_state() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.send_control(0, 0, 1);
    machine.send_control(1, 3, 1);
    machine.send_control(1, 6, 1);
    machine.peers[1].typed.extend(b"typed");
    machine.serve_wanted_queues();
    let state = machine.device.state();
    let saved = serde_json::to_string(&state).unwrap();
    machine.device.reset();
    assert_ne!(machine.device.state(), state);
    let saved = serde_json::from_str(&saved).unwrap();
    machine.device.restore(saved).unwrap();
    assert_eq!(machine.device.state(), state);
    machine.add_room(4, 1);
    machine.serve(4);
    assert_eq!(machine.take_received(4), [b"typed"]);
    let mut other = VirtioSerial::new([Port::named(1, "x")]).unwrap();
    let refused = InvalidSerialState::Ports { saved: 3, here: 1 };
    assert_eq!(other.restore(state), Err(refused));
}

#[test]
fn port_numbers_must_be_unique() {
    assert!(VirtioSerial::new([Port::named(1, "x"), Port::named(1, "y")]).is_none());
    assert!(VirtioSerial::new([Port::console(Port::MAX + 1)]).is_none());
    let last = VirtioSerial::new([Port::named(Port::MAX, &"é".repeat(200))]).unwrap();
    assert_eq!(Device::<Vec<Peer>>::identity(&last).queues, 62);
}

#[test]
fn empty_buffer_loses_no_control_message() {
    let memory = memory();
    let mut machine = Machine::new(&memory);
    machine.add_room(2, 2);
    let table = machine.queues[2].1.config().config().descriptors;
    testing::write_descriptors(&memory, table, &[[0; 2]]);
    machine.send_control(0, 0, 1);
    machine.serve_wanted_queues();
    assert_eq!(machine.take_received(2), [vec![], message(0, 1, 1)]);
}
