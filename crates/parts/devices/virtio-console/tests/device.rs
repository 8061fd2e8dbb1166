//! Tests the device with a simulated driver.

use std::collections::VecDeque;

use virtio_console::virtqueue::testing::TestRing;
use virtio_console::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_console::virtqueue::{
    ChainError, Device, DeviceQueue, DriverQueue, Notify, QueueError, Segment, testing,
};
use virtio_console::{
    CHAIN_MAX, ConsoleFeatures, ConsoleSize, ConsoleState, INPUT_MAX, InvalidState, Terminal,
    VirtioConsole,
};

/// A device with one queue, used either for input or output.
struct Machine<'m> {
    console: VirtioConsole,
    memory: &'m GuestMemoryMmap,
    driver: DriverQueue<TestRing<'m>>,
    queue: DeviceQueue<TestRing<'m>>,
}

const BUFFERS: u64 = 0x1_0000;

fn memory() -> GuestMemoryMmap {
    testing::memory(0x40_0000)
}

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap, extra: ConsoleFeatures) -> Self {
        let mut console = VirtioConsole::new(ConsoleFeatures::ALL);
        let chosen = extra.0 | ConsoleFeatures::VERSION_1.0 | ConsoleFeatures::SIZE.0;
        assert!(console.negotiate(ConsoleFeatures(chosen)));
        let (driver, queue) = testing::driver_and_device(memory, console.features().0, 64, 0x1000);
        Self {
            console,
            memory,
            driver,
            queue,
        }
    }

    fn add_output(&mut self, at: u64, bytes: &[u8]) {
        let address = GuestAddress(BUFFERS + at);
        self.memory.write_slice(bytes, address).unwrap();
        let length = u32::try_from(bytes.len()).unwrap();
        self.driver
            .add(&[Segment { address, length }], &[])
            .unwrap();
    }

    fn transmit(&mut self) -> Vec<Vec<u8>> {
        let mut runs = Vec::new();
        let mut show = |run: &[u8]| runs.push(run.to_vec());
        let _ = self
            .console
            .transmit(&mut self.queue, self.memory, &mut show)
            .unwrap();
        runs
    }

    /// Adds a buffer for input; returns whether to kick the device.
    fn add_room(&mut self, at: u64, length: u32) -> Notify {
        let address = GuestAddress(BUFFERS + at);
        self.driver
            .add(&[], &[Segment { address, length }])
            .unwrap();
        self.driver.publish().unwrap()
    }

    fn receive(&mut self) -> Notify {
        self.console.receive(&mut self.queue, self.memory).unwrap()
    }

    /// Returns the next input received by the driver.
    fn take_input(&mut self, at: u64) -> Vec<u8> {
        let used = self.driver.take_used().unwrap().unwrap();
        let mut bytes = vec![0; usize::try_from(used.written).unwrap()];
        self.memory
            .read_slice(&mut bytes, GuestAddress(BUFFERS + at))
            .unwrap();
        bytes
    }
}

#[test]
fn output_buffers_are_coalesced() {
    for extra in [
        ConsoleFeatures::EVENT_IDX,
        ConsoleFeatures::RING_PACKED,
        ConsoleFeatures::IN_ORDER,
        ConsoleFeatures::INDIRECT_DESC,
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, extra);
        for (at, byte) in (0..).zip(b"forty bytes, each in a buffer of its own") {
            machine.add_output(at, &[*byte]);
        }
        assert_eq!(machine.driver.publish(), Ok(Notify::Send));
        let runs = machine.transmit();
        assert_eq!(runs, [b"forty bytes, each in a buffer of its own"]);
        assert_eq!(machine.transmit(), Vec::<Vec<u8>>::new());
        let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
        assert_eq!(used.count(), 40);
    }
}

/// Stores output, and has no input.
#[derive(Default)]
struct Reader(Vec<u8>, VecDeque<u8>);

impl Terminal for Reader {
    fn show(&mut self, text: &[u8]) {
        self.0.extend(text);
    }

    fn has_input(&self) -> bool {
        false
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        &mut self.1
    }
}

/// The test driver polls until its buffer is used, as Linux does, and so needs no interrupt.
#[test]
fn polling_driver_is_not_interrupted() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::EVENT_IDX);
    machine.console = VirtioConsole::new(ConsoleFeatures::ALL).with_late_interrupts();
    let mut reader = Reader::default();
    let _ = machine.driver.enable_interrupts().unwrap();
    for (line, sees) in (0..).zip([true, true, false]) {
        machine.add_output(line, b"x");
        let _ = machine.driver.publish().unwrap();
        let now = line * 1_000_000;
        let mut serve = |console: &mut VirtioConsole, now| {
            let queue = &mut machine.queue;
            queue.serve(1, console, &memory, &mut reader, now).unwrap()
        };
        let console = &mut machine.console;
        assert_eq!(serve(console, now), Notify::Idle);
        assert_eq!(serve(console, now), Notify::Idle, "it has had no time yet");
        if sees {
            assert!(machine.driver.take_used().unwrap().is_some());
            let _ = machine.driver.enable_interrupts().unwrap();
        }
        let at = Device::<Reader>::next_deadline(console).unwrap();
        assert_eq!(serve(console, at).is_due(), !sees);
        assert_eq!(Device::<Reader>::next_deadline(console), None);
    }
    assert_eq!(reader.0, b"xxx");
}

#[test]
fn endless_output_is_processed_in_batches() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    let address = GuestAddress(BUFFERS);
    let [long, short] = [0x20_0000, 0x8000].map(|length| Segment { address, length });
    machine.driver.add(&[long], &[]).unwrap();
    for _ in 0..40 {
        machine.driver.add(&[short], &[]).unwrap();
    }
    let _ = machine.driver.publish().unwrap();
    let runs = machine.transmit();
    assert_eq!(runs[0].len(), CHAIN_MAX);
    assert!(runs[1..].iter().all(|run| run.len() <= 0x1_0000));
    assert_eq!(
        machine.console.counts().output_bytes,
        0x10_0000 + 15 * 0x8000
    );
    assert!(machine.console.transmit_is_pending());
    machine.transmit();
    assert!(!machine.console.transmit_is_pending());
    assert_eq!(
        machine.console.counts().output_bytes,
        0x10_0000 + 40 * 0x8000
    );
    assert_eq!(machine.console.counts().malformed, 1);
}

#[test]
fn pending_input_enables_kicks_until_buffers_arrive() {
    for extra in [
        ConsoleFeatures::VERSION_1,
        ConsoleFeatures::EVENT_IDX,
        ConsoleFeatures::RING_PACKED,
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, extra);
        assert_eq!(machine.console.push_input(b"root\nls"), 7);
        assert_eq!(machine.receive(), Notify::Idle);
        assert_eq!(machine.add_room(0, 5), Notify::Send);
        assert_eq!(machine.receive(), Notify::Send);
        assert_eq!(machine.take_input(0), b"root\n");
        assert_eq!(machine.add_room(0x100, 100), Notify::Send);
        let _ = machine.receive();
        assert_eq!(machine.take_input(0x100), b"ls");
        // There is no input, so no kick is needed for the buffer.
        assert!(!machine.add_room(0, 5).is_due());
        assert_eq!(machine.console.push_input(b"!"), 1);
        let _ = machine.receive();
        assert_eq!(machine.take_input(0), b"!");
        assert_eq!(machine.console.counts().input_bytes, 8);
    }
}

#[test]
fn pending_input_is_bounded() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    assert_eq!(
        machine.console.push_input(&vec![b'x'; INPUT_MAX - 1]),
        INPUT_MAX - 1
    );
    assert_eq!(machine.console.push_input(b"yz"), 1);
    assert_eq!(
        (
            machine.console.push_input(b"z"),
            machine.console.input_room()
        ),
        (0, 0)
    );
    let _ = machine.add_room(0, 0x2_0000);
    let _ = machine.receive();
    let typed = machine.take_input(0);
    assert_eq!((typed.len(), typed[INPUT_MAX - 1]), (INPUT_MAX, b'y'));
    assert_eq!(machine.console.input_room(), INPUT_MAX);
}

#[test]
fn unusable_buffers_are_returned() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    let address = GuestAddress(0xfebc_0000);
    let outside = Segment { address, length: 2 };
    machine.driver.add(&[outside], &[]).unwrap();
    machine.driver.add(&[], &[outside]).unwrap();
    machine.add_output(0, b"seen");
    let _ = machine.driver.publish().unwrap();
    assert_eq!(machine.transmit(), [b"seen"]);
    machine.driver.add(&[], &[outside]).unwrap();
    machine.driver.add(&[outside], &[]).unwrap();
    let _ = machine.add_room(0x100, 9);
    assert_eq!(machine.console.push_input(b"lost:kept"), 9);
    let _ = machine.receive();
    assert_eq!(machine.console.counts().malformed, 4);
    let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
    let written: Vec<_> = used.map(|used| used.written).collect();
    assert_eq!(written, [0, 0, 0, 0, 0, 6]);
    let mut typed = [0; 6];
    memory
        .read_slice(&mut typed, GuestAddress(BUFFERS + 0x100))
        .unwrap();
    assert_eq!(&typed, b"t:kept");
}

#[test]
fn malformed_chain_fails_but_earlier_output_is_shown() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    machine.add_output(0, b"before");
    let _ = machine.driver.publish().unwrap();
    // Make the ring's second entry point to descriptor 5, a malformed indirect descriptor.
    memory
        .write_obj([0_u64, 12 | 4 << 32], GuestAddress(0x1050))
        .unwrap();
    let ring = machine.queue.config().config().driver;
    memory.write_obj(5_u16, GuestAddress(ring + 6)).unwrap();
    memory.write_obj(2_u16, GuestAddress(ring + 2)).unwrap();
    let mut shown = Vec::new();
    let mut show = |run: &[u8]| shown.extend_from_slice(run);
    let error = machine
        .console
        .transmit(&mut machine.queue, &memory, &mut show);
    let source = ChainError::IndirectNotNegotiated;
    assert_eq!(error, Err(QueueError::Chain { head: 5, source }));
    assert_eq!(shown, b"before");
}

#[test]
fn config_space_reports_size_and_accepts_emergency_writes() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    let size = ConsoleSize {
        columns: 0x0184,
        rows: 43,
    };
    assert!(machine.console.set_size(size) && !machine.console.set_size(size));
    let mut config = [0xff; 12];
    machine.console.read_config(0, &mut config);
    assert_eq!(config, [0x84, 1, 43, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    machine.console.read_config(2, &mut config[..1]);
    assert_eq!(config[0], 43);
    machine.console.read_config(u64::MAX, &mut config[..1]);
    assert_eq!(config[0], 0);
    assert_eq!(machine.console.write_config(8, b"!\0\0\0"), Some(b'!'));
    assert_eq!(machine.console.write_config(0, b"!"), None);
    let plain = ConsoleFeatures::ALL.without(ConsoleFeatures::EMERG_WRITE);
    let mut plain = VirtioConsole::new(plain);
    assert_eq!(plain.write_config(8, b"!"), None);
    assert!(!plain.set_size(size), "no driver that asks");
}

#[test]
fn restore_keeps_pending_input() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::EVENT_IDX);
    assert_eq!(machine.console.push_input(b"typed"), 5);
    let state = machine.console.state();
    let json = serde_json::to_string(&state).unwrap();
    machine.console.reset();
    assert_eq!(machine.console.input_room(), INPUT_MAX);
    machine
        .console
        .restore(serde_json::from_str(&json).unwrap())
        .unwrap();
    assert_eq!(machine.console.state(), state);
    let _ = machine.add_room(0, 100);
    let _ = machine.receive();
    assert_eq!(machine.take_input(0), b"typed");
    let input = vec![0; INPUT_MAX + 1];
    let refused = machine.console.restore(ConsoleState {
        input,
        ..state.clone()
    });
    assert_eq!(
        refused,
        Err(InvalidState::Input {
            length: INPUT_MAX + 1
        })
    );
    let features = ConsoleFeatures::SIZE;
    let refused = machine.console.restore(ConsoleState { features, ..state });
    assert_eq!(refused, Err(InvalidState::Features { features: 1 }));
}

#[test]
fn empty_buffers_lose_neither_input_nor_output() {
    let memory = memory();
    let mut machine = Machine::new(&memory, ConsoleFeatures::VERSION_1);
    let table = machine.queue.config().config().descriptors;
    let empty = |id: u64| testing::write_descriptors(&memory, table + 16 * id, &[[0; 2]]);
    let _ = (machine.add_room(0, 4), machine.add_room(0x100, 4));
    empty(0);
    assert_eq!(machine.console.push_input(b"kept"), 4);
    let _ = machine.receive();
    assert_eq!(
        (machine.take_input(0), machine.take_input(0x100)),
        (vec![], b"kept".to_vec())
    );
    machine.add_output(0, b"gone");
    machine.add_output(8, b"seen");
    empty(2);
    let _ = machine.driver.publish().unwrap();
    assert_eq!(machine.transmit(), [b"seen"]);
}
