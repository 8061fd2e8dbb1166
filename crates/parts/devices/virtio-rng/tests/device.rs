//! Tests the device with a simulated driver.

use virtio_rng::virtqueue::testing::TestRing;
use virtio_rng::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_rng::virtqueue::{DeviceQueue, DriverQueue, Notify, Segment, testing};
use virtio_rng::{CALL_MAX, CHAIN_MAX, InvalidState, RngFeatures, RngState, VirtioRng};

struct Machine<'m> {
    rng: VirtioRng,
    memory: &'m GuestMemoryMmap,
    driver: DriverQueue<TestRing<'m>>,
    queue: DeviceQueue<TestRing<'m>>,
    /// The next byte of a counting sequence, which lets tests recognize the data.
    next: u8,
}

fn memory() -> GuestMemoryMmap {
    testing::memory(0x10_0000)
}

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap, extra: RngFeatures) -> Self {
        let mut rng = VirtioRng::new(RngFeatures::ALL);
        assert!(rng.negotiate(RngFeatures(extra.0 | RngFeatures::VERSION_1.0)));
        let (driver, queue) = testing::driver_and_device(memory, rng.features().0, 32, 0x1000);
        Self {
            rng,
            memory,
            driver,
            queue,
            next: 1,
        }
    }

    fn add(&mut self, address: u64, length: u32) {
        let address = GuestAddress(address);
        self.driver
            .add(&[], &[Segment { address, length }])
            .unwrap();
        let _ = self.driver.publish().unwrap();
    }

    fn serve(&mut self) -> Notify {
        let next = &mut self.next;
        let mut source = |bytes: &mut [u8]| {
            for byte in bytes {
                *byte = *next;
                *next = next.wrapping_add(1);
            }
        };
        self.rng
            .serve(&mut self.queue, self.memory, &mut source)
            .unwrap()
    }

    fn take_used_lengths(&mut self) -> Vec<u32> {
        let used = std::iter::from_fn(|| self.driver.take_used().unwrap());
        used.map(|used| used.written).collect()
    }
}

#[test]
fn buffers_are_filled_in_order() {
    for extra in [
        RngFeatures::EVENT_IDX,
        RngFeatures::RING_PACKED,
        RngFeatures::IN_ORDER,
        RngFeatures::INDIRECT_DESC,
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, extra);
        machine.add(0x8000, 3);
        machine.add(0x9000, 5);
        assert_eq!(machine.serve(), Notify::Send);
        assert_eq!(machine.take_used_lengths(), [3, 5]);
        let mut bytes = [0; 4];
        memory.read_slice(&mut bytes, GuestAddress(0x8000)).unwrap();
        assert_eq!(bytes, [1, 2, 3, 0]);
        memory.read_slice(&mut bytes, GuestAddress(0x9000)).unwrap();
        assert_eq!(bytes, [4, 5, 6, 7]);
        assert_eq!(machine.serve(), Notify::Idle);
    }
}

#[test]
fn bytes_per_call_are_bounded() {
    let memory = memory();
    let mut machine = Machine::new(&memory, RngFeatures::VERSION_1);
    for _ in 0..20 {
        machine.add(0x8000, 0x8_0000);
    }
    let _ = machine.serve();
    assert_eq!(
        machine.take_used_lengths(),
        [u32::try_from(CHAIN_MAX).unwrap(); 16]
    );
    assert_eq!(machine.rng.counts().bytes, CALL_MAX as u64);
    assert!(machine.rng.is_pending());
    let _ = machine.serve();
    assert_eq!(
        (machine.take_used_lengths().len(), machine.rng.is_pending()),
        (4, false)
    );
}

#[test]
fn unwritable_buffers_are_returned_empty() {
    let memory = memory();
    let mut machine = Machine::new(&memory, RngFeatures::VERSION_1);
    machine.add(0xfebc_0000, 64);
    let address = GuestAddress(0x8000);
    machine
        .driver
        .add(&[Segment { address, length: 8 }], &[])
        .unwrap();
    machine.add(0x8000, 8);
    let _ = machine.serve();
    assert_eq!(machine.take_used_lengths(), [0, 0, 8]);
    assert_eq!(machine.rng.counts().malformed, 2);
}

#[test]
fn restore_resumes_and_rejects_forged_state() {
    let memory = memory();
    let machine = Machine::new(&memory, RngFeatures::EVENT_IDX);
    let state = machine.rng.state();
    let json = serde_json::to_string(&state).unwrap();
    let mut other = VirtioRng::new(RngFeatures::ALL);
    other.restore(serde_json::from_str(&json).unwrap()).unwrap();
    assert_eq!((other.state(), other.features()), (state, state.features));
    let features = RngFeatures::EVENT_IDX;
    let refused = other.restore(RngState {
        features,
        pending: false,
    });
    assert_eq!(refused, Err(InvalidState::Features { features: 1 << 29 }));
    other.reset();
    assert_eq!(other.features(), RngFeatures(0));
    let mut config = [7; 4];
    other.read_config(0, &mut config);
    assert_eq!(config, [0; 4]);
}
