//! The controller, tested with a driver written from its manual.

use ac97::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use ac97::{Ac97, InvalidState};

/// Creates guest memory with a descriptor list at 0x1000, and buffers of `samples` samples each at
/// 0x2000, 0x3000 and so on.
fn memory(buffers: u32, samples: u32) -> GuestMemoryMmap {
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x4_0000)]).unwrap();
    for index in 0..buffers {
        let (descriptor, place) = (0x1000 + 8 * index, 0x2000 + 0x1000 * index);
        let entry = [place, samples | INTERRUPTS];
        memory.write_obj(entry, guest_address(descriptor)).unwrap();
        for sample in 0..samples {
            let value = i16::try_from(1 + 100 * index + sample).unwrap();
            memory
                .write_obj(value, guest_address(place + 2 * sample))
                .unwrap();
        }
    }
    memory
}

fn guest_address(address: u32) -> GuestAddress {
    GuestAddress(address.into())
}

struct Machine {
    card: Ac97,
    memory: GuestMemoryMmap,
    now: u64,
}

impl Machine {
    fn new(memory: GuestMemoryMmap) -> Self {
        let mut card = Ac97::new();
        card.listen();
        card.write_bus_master(0x2c, &[2, 0, 0, 0]);
        let now = 1_000_000_000;
        Self { card, memory, now }
    }

    fn write(&mut self, port: u64, data: &[u8]) {
        self.card.advance(self.now, &self.memory);
        self.card.write_bus_master(port, data);
        self.card.advance(self.now, &self.memory);
    }

    fn read(&mut self, port: u64) -> u8 {
        let mut byte = [0];
        self.card.advance(self.now, &self.memory);
        self.card.read_bus_master(port, &mut byte);
        byte[0]
    }

    fn mixer(&mut self, register: u64, value: u16) -> u16 {
        self.card.write_mixer(register, &value.to_le_bytes());
        let mut bytes = [0; 2];
        self.card.read_mixer(register, &mut bytes);
        self.card.advance(self.now, &self.memory);
        u16::from_le_bytes(bytes)
    }

    /// Advances to the next deadline; returns the time that passed.
    fn wait(&mut self) -> u64 {
        let deadline = self.card.next_deadline().expect("it plays");
        let waited = deadline - self.now;
        self.now = deadline;
        self.card.advance(self.now, &self.memory);
        waited
    }

    fn start(&mut self, last: u8) {
        self.write(LIST, &0x1000_u32.to_le_bytes());
        self.write(LAST, &[last]);
        self.write(CONTROL, &[RUN | ON_BUFFER | ON_LAST]);
    }
}

#[test]
fn playback_follows_sample_clock() {
    let mut machine = Machine::new(memory(3, 96));
    machine.start(2);
    // 48 frames take one millisecond.
    for (buffer, status) in [
        (1, DONE),
        (2, DONE),
        (2, DONE | LAST_DONE | HALTED | AT_END),
    ] {
        assert_eq!(machine.wait(), 1_000_000);
        assert!(machine.card.interrupt());
        assert_eq!(machine.read(0x30), 1 << 6);
        assert_eq!(
            (machine.read(CURRENT), machine.read(STATUS)),
            (buffer, status)
        );
        machine.write(STATUS, &[DONE | LAST_DONE]);
        assert!(!machine.card.interrupt());
    }
    assert_eq!(machine.card.next_deadline(), None);
    let played = machine.card.take_played();
    assert_eq!(played.len(), 1);
    assert_eq!((played[0].at, played[0].rate), (1_000_000_000, 48_000));
    let first: Vec<i16> = played[0].frames.as_flattened().to_vec();
    let expected = (0..3).flat_map(|buffer| 1 + 100 * buffer..97 + 100 * buffer);
    assert!(first.into_iter().eq(expected));
}

#[test]
fn position_registers_track_playback() {
    let mut machine = Machine::new(memory(2, 96));
    machine.start(1);
    machine.now += 500_000;
    assert_eq!((machine.read(CURRENT), machine.read(LEFT)), (0, 48));
    machine.now += 600_000;
    assert_eq!((machine.read(CURRENT), machine.read(NEXT)), (1, 2));
    // After 1.1 ms, 52 frames are complete: 48 of the first buffer, and 4 (8 samples) of the
    // second.
    assert_eq!(machine.read(LEFT), 96 - 8);
    let frames = |machine: &mut Machine| {
        machine
            .card
            .take_played()
            .iter()
            .map(|p| p.frames.len())
            .sum::<usize>()
    };
    assert_eq!(frames(&mut machine), 52);

    // Pause the engine, and check that it resumes in the middle of the buffer.
    machine.write(CONTROL, &[0]);
    machine.now += 1_000_000_000;
    assert_eq!(
        (machine.read(LEFT), machine.read(STATUS) & HALTED),
        (96 - 8, HALTED)
    );
    machine.write(CONTROL, &[RUN]);
    machine.wait();
    let played = machine.card.take_played();
    assert_eq!(
        (played[0].continues, played[0].frames[0]),
        (false, [109, 110])
    );
    assert_eq!(played[0].frames.len(), 44);
}

#[test]
fn halted_channel_resumes_on_new_buffer() {
    let mut machine = Machine::new(memory(2, 96));
    machine.start(0);
    machine.wait();
    assert_eq!(machine.read(STATUS), DONE | LAST_DONE | HALTED | AT_END);
    machine.now += 5_000_000;
    machine.write(LAST, &[1]);
    assert_eq!(machine.read(STATUS) & (HALTED | AT_END), 0);
    machine.wait();
    let played = machine.card.take_played();
    let starts: Vec<_> = played.iter().map(|played| played.at).collect();
    assert_eq!(starts, [1_000_000_000, 1_006_000_000]);
    // A reset clears everything except the interrupt enables.
    machine.write(CONTROL, &[ON_BUFFER]);
    machine.write(CONTROL, &[2 | ON_BUFFER]);
    assert_eq!(
        (machine.read(CONTROL), machine.read(STATUS)),
        (ON_BUFFER, HALTED)
    );
    assert_eq!((machine.read(CURRENT), machine.read(LIST + 1)), (0, 0));
}

#[test]
fn custom_rate_requires_variable_rate_mode() {
    let mut machine = Machine::new(memory(1, 441 * 2));
    assert_eq!(machine.mixer(0x2c, 44_100), 48_000);
    machine.mixer(0x2a, 1);
    assert_eq!(machine.mixer(0x2c, 44_100), 44_100);
    machine.start(0);
    assert_eq!(machine.wait(), 10_000_000);
    assert_eq!(machine.card.take_played()[0].rate, 44_100);
    assert_eq!(machine.mixer(0x2c, 5), 8_000);
    machine.mixer(0x2a, 0);
    assert_eq!(machine.mixer(0x2c, 5), 48_000);
}

#[test]
fn microphone_records_silence() {
    let mut machine = Machine::new(memory(1, 96));
    for (engine, frames) in [(0, 48), (0x20, 96)] {
        machine
            .memory
            .write_slice(&[7; 200], guest_address(0x2000))
            .unwrap();
        machine.write(engine, &0x1000_u32.to_le_bytes());
        machine.write(engine + 0xb, &[RUN]);
        assert_eq!(machine.wait(), frames * 1_000_000 / 48);
        let mut samples = [1; 200];
        machine
            .memory
            .read_slice(&mut samples, guest_address(0x2000))
            .unwrap();
        assert_eq!((samples[..192].iter().max(), samples[192]), (Some(&0), 7));
    }
    assert_eq!(machine.card.take_played(), []);
}

#[test]
fn volume_is_reported_but_not_applied() {
    let mut machine = Machine::new(memory(1, 96));
    assert_eq!(machine.card.volume(), None);
    // Setting the sixth bit of a volume selects the maximum five-bit attenuation.
    assert_eq!(machine.mixer(0x02, 0x2003), 0x1f03);
    assert_eq!(machine.card.volume(), None);
    machine.mixer(0x18, 0x0800);
    assert_eq!(machine.card.volume(), Some([31, 3 - 8]));
    assert_eq!(machine.mixer(0x04, 0xffff), 0, "it has no headphones");
    assert_eq!(machine.mixer(0x26, 0x0300), 0x030c);
    assert_eq!(machine.mixer(0x00, 0), 0);
    assert_eq!(machine.card.volume(), None);
}

#[test]
fn codec_semaphore_serializes_access() {
    let mut machine = Machine::new(memory(1, 96));
    assert_eq!((machine.read(0x34), machine.read(0x34)), (0, 1));
    machine.mixer(0x02, 0);
    assert_eq!(machine.read(0x34), 0);
    // A write far beyond the last register has no effect.
    machine.card.write_mixer(u64::MAX, &[1, 2]);
    machine.card.write_bus_master(u64::MAX, &[1, 2]);
    // There is no second codec.
    assert_eq!(machine.mixer(0x80, 0), 0xffff);
    assert_eq!(machine.read(0x31), 0x81);
    machine.write(0x30, &[0, 0x80, 0, 0]);
    assert_eq!(machine.read(0x31), 1);
    machine.write(0x2c, &[0]);
    assert_eq!(machine.read(0x31), 0, "it is in reset");
}

#[test]
fn hostile_descriptor_lists_terminate() {
    let mut machine = Machine::new(memory(32, 0));
    machine.start(31);
    assert_eq!(machine.read(CURRENT), 31);
    assert_eq!(machine.card.next_deadline(), None);
    machine.write(CONTROL, &[0]);
    machine.write(LIST, &0xffff_fff8_u32.to_le_bytes());
    machine.write(CONTROL, &[RUN | 1 << 3]);
    assert_eq!(machine.read(STATUS) & (HALTED | 1 << 4), HALTED | 1 << 4);
    assert!(machine.card.interrupt());
    // Samples outside of memory are silence.
    let mut machine = Machine::new(memory(1, 96));
    machine
        .memory
        .write_obj([u32::MAX, 0xffff], guest_address(0x1000))
        .unwrap();
    machine.start(0);
    machine.wait();
    let played = machine.card.take_played();
    assert_eq!(played[0].frames, [[0; 2]; 0x8000]);
}

#[test]
fn restore_resumes_playback_and_rejects_forged_state() {
    let mut machine = Machine::new(memory(2, 96));
    machine.start(1);
    machine.now += 500_000;
    machine.read(LEFT);
    let json = serde_json::to_string(&machine.card.state()).unwrap();
    let mut other = Machine::new(memory(2, 96));
    other.now = machine.now;
    other
        .card
        .restore(serde_json::from_str(&json).unwrap())
        .unwrap();
    assert_eq!(other.card.state(), machine.card.state());
    assert_eq!((other.wait(), other.wait()), (500_000, 1_000_000));
    assert_eq!(other.card.take_played()[0].frames.len(), 24 + 48);
    for (field, forged, error) in [
        (r#""next":1"#, r#""next":32"#, InvalidState::Engine),
        ("48000", "0", InvalidState::Codec),
    ] {
        assert!(json.contains(field), "{field} is in {json}");
        let forged = serde_json::from_str(&json.replace(field, forged)).unwrap();
        assert_eq!(other.card.restore(forged), Err(error));
    }
}

const INTERRUPTS: u32 = 1 << 31;
// Registers of the output engine.
const LIST: u64 = 0x10;
const CURRENT: u64 = 0x14;
const LAST: u64 = 0x15;
const STATUS: u64 = 0x16;
const LEFT: u64 = 0x18;
const NEXT: u64 = 0x1a;
const CONTROL: u64 = 0x1b;
const HALTED: u8 = 1 << 0;
const AT_END: u8 = 1 << 1;
const LAST_DONE: u8 = 1 << 2;
const DONE: u8 = 1 << 3;
const RUN: u8 = 1 << 0;
const ON_LAST: u8 = 1 << 2;
const ON_BUFFER: u8 = 1 << 4;
