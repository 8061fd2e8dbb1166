//! A driver's accesses to the registers of a small device, and its saved state.

mod bus_master;
mod conformance;
mod many_queues;

use std::sync::Arc;

use virtio_pci::pci_config::{self, ConfigSpace};
use virtio_pci::virtqueue::{Chain, DriverQueue, HostRing, Notify, Segment};
use virtio_pci::{Identity, InvalidState, VirtioDevice, VirtioPci, VirtioPciState};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

/// Answers each request with its own length, and has four bytes of configuration.
#[derive(Default)]
struct Echo {
    configuration: [u8; 4],
    features: u64,
}

const VERSION_1: u64 = 1 << 32;
const ACCESS_PLATFORM: u64 = 1 << 33;

impl VirtioDevice for Echo {
    fn offered(&self) -> u64 {
        VERSION_1 | 1
    }

    fn negotiate(&mut self, features: u64) -> bool {
        let fits = features & VERSION_1 != 0 && features & !self.offered() == 0;
        if fits {
            self.features = features;
        }
        fits
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = self.configuration.get(from..).unwrap_or_default();
        for (byte, value) in data.iter_mut().zip(rest) {
            *byte = *value;
        }
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            if let Some(own) = usize::try_from(at)
                .ok()
                .and_then(|at| self.configuration.get_mut(at))
            {
                *own = *byte;
            }
        }
    }

    fn reset(&mut self) {
        self.features = 0;
    }

    fn can_reset_queues(&self) -> bool {
        true
    }
}

type Memory = Arc<GuestMemoryMmap<()>>;

struct Machine {
    device: Echo,
    transport: VirtioPci<HostRing<Memory>>,
    function: ConfigSpace,
    memory: Memory,
}

impl Machine {
    fn new() -> Self {
        let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20)]);
        Self::with_memory(Arc::new(memory.unwrap()))
    }

    fn with_memory(memory: Memory) -> Self {
        let identity = Identity {
            device_type: 42,
            class: [0xff, 0, 0],
            queues: 2,
            queue_size: 16,
            config_length: 4,
        };
        let rings = memory.clone();
        let make_ring = Box::new(move |config: &_| HostRing::new(config, rings.clone()));
        let (transport, function) = VirtioPci::new(identity, true, make_ring);
        Self {
            device: Echo::default(),
            transport,
            function,
            memory,
        }
    }

    fn set(&mut self, offset: u64, value: u32, length: usize) {
        let bytes = &value.to_le_bytes()[..length];
        self.transport.write(offset, bytes, &mut self.device);
    }

    fn get(&mut self, offset: u64, length: usize) -> u32 {
        let mut bytes = [0; 4];
        self.transport
            .read(offset, &mut bytes[..length], &mut self.device);
        u32::from_le_bytes(bytes)
    }

    /// Initializes the device up to `DRIVER_OK`, with only queue 1. Returns whether it accepted the
    /// features.
    fn start(&mut self, features: u64) -> bool {
        for status in [0, 1, 3] {
            self.set(0x14, status, 1);
        }
        for half in 0..2 {
            self.set(0x08, half, 4);
            let bits = features >> (32 * half) & 0xffff_ffff;
            self.set(0x0c, u32::try_from(bits).unwrap(), 4);
        }
        self.set(0x14, 0xb, 1);
        if self.get(0x14, 1) & 8 == 0 {
            return false;
        }
        self.set(0x16, 1, 2);
        for (register, address) in [(0x20, 0x1000), (0x28, 0x3000), (0x30, 0x4000)] {
            self.set(register, address, 4);
        }
        self.set(0x1c, 1, 2);
        self.set(0x14, 0xf, 1);
        true
    }

    /// Processes queue 1 like the device.
    fn serve(&mut self) -> u16 {
        assert_eq!(self.transport.take_kicked(), 0b10);
        let queue = self.transport.queue(1).expect("it runs");
        let mut chain = Chain::new(queue.config());
        let mut served = 0;
        while let Some(head) = queue.pop(&mut chain).unwrap() {
            queue.complete(head, 0).unwrap();
            served += 1;
        }
        let _ = queue.enable_kicks().unwrap();
        let notify = queue.flush().unwrap();
        self.transport.after(1, Some(notify));
        served
    }

    fn interrupt(&mut self) -> (bool, usize) {
        let mut messages = 0;
        let level = self
            .transport
            .interrupt(&self.function, &mut |_| messages += 1);
        (level, messages)
    }
}

/// Creates the driver's side of queue 1, at the device's current position.
fn driver(machine: &Machine) -> DriverQueue<HostRing<Memory>> {
    let state = machine.transport.state().unwrap();
    let running = state.queues[1].running.unwrap();
    let config = running.activate().unwrap();
    let ring = HostRing::new(&config, machine.memory.clone()).unwrap();
    DriverQueue::new(&config, ring, None).unwrap()
}

fn request(driver: &mut DriverQueue<HostRing<Memory>>) {
    let segment = Segment {
        address: GuestAddress(0x8000),
        length: 8,
    };
    driver.add(&[segment], &[]).unwrap();
    assert_eq!(driver.publish().unwrap(), Notify::Send);
}

#[test]
fn kick_leads_to_an_interrupt_that_reading_isr_clears() {
    let mut machine = Machine::new();
    assert!(machine.start(VERSION_1));
    let mut driver = driver(&machine);
    request(&mut driver);
    machine.set(0x3004, 1, 2);
    assert_eq!(machine.serve(), 1);
    assert_eq!(machine.interrupt(), (true, 0));
    assert_eq!(machine.get(0x1000, 1), 1, "the ISR register");
    assert_eq!(machine.interrupt(), (false, 0));
    assert_eq!(machine.transport.counters().kicks, [0, 1]);
}

#[test]
fn config_change_bumps_generation() {
    let mut machine = Machine::new();
    assert!(machine.start(VERSION_1));
    let first = machine.get(0x15, 1);
    machine.set(0x2001, 7, 1);
    assert_eq!(machine.get(0x2000, 4), 7 << 8);
    assert_eq!(machine.get(0x15, 1), first + 1);
    machine.transport.configuration_changed();
    assert_eq!(machine.interrupt(), (true, 0));
    assert_eq!(machine.get(0x1000, 1), 2);
}

#[test]
fn iommu_requires_access_platform() {
    let mut machine = Machine::new();
    assert!(!machine.start(VERSION_1 | ACCESS_PLATFORM), "not offered");
    machine.transport = machine.transport.translated();
    assert!(!machine.start(VERSION_1));
    assert!(machine.start(VERSION_1 | ACCESS_PLATFORM));
    assert_eq!(machine.device.features, VERSION_1);
}

#[test]
fn restore_keeps_queues_running() {
    let mut machine = Machine::new();
    assert!(machine.start(VERSION_1));
    let mut driver = driver(&machine);
    request(&mut driver);
    machine.set(0x3004, 1, 2);
    machine.serve();
    request(&mut driver);
    machine.set(0x3004, 1, 2);
    let saved = machine.transport.state().unwrap();
    let text = serde_json::to_string(&saved).unwrap();
    let saved: VirtioPciState = serde_json::from_str(&text).unwrap();

    let mut twin = Machine::with_memory(machine.memory.clone());
    twin.transport.restore(&saved).unwrap();
    assert_eq!(twin.transport.state().unwrap(), saved);
    assert_eq!(twin.serve(), 1, "the request that waited");
    assert_eq!(twin.interrupt(), (true, 0));
}

#[test]
fn mismatched_states_are_rejected() {
    let mut machine = Machine::new();
    assert!(machine.start(VERSION_1));
    let saved = machine.transport.state().unwrap();
    let refused = |change: &dyn Fn(&mut VirtioPciState)| {
        let mut state = saved.clone();
        change(&mut state);
        Machine::new().transport.restore(&state).unwrap_err()
    };
    let error = refused(&|state| state.queues.truncate(1));
    assert!(matches!(error, InvalidState::Queues { given: 1, own: 2 }));
    let error = refused(&|state| state.msix = None);
    assert!(matches!(error, InvalidState::Messages));
    let error = refused(&|state| state.pending.1 = 4);
    assert!(matches!(error, InvalidState::Pending));
    // Vectors 0 to 2 exist: one per queue, and one for the configuration.
    let error = refused(&|state| state.queues[1].vector = 3);
    assert!(matches!(error, InvalidState::Vector { vector: 3 }));
    let error = refused(&|state| state.config_vector = 0xfffe);
    assert!(matches!(error, InvalidState::Vector { vector: 0xfffe }));
    let error = refused(&|state| {
        let running = state.queues[1].running.as_mut().unwrap();
        running.config.descriptors = 1 << 40;
    });
    assert!(
        matches!(error, InvalidState::Queue { queue: 1, .. }),
        "{error}"
    );
}

#[test]
fn registers_survive_random_accesses() {
    let mut machine = Machine::new();
    machine
        .memory
        .write_obj(0_u64, GuestAddress(0x3000))
        .unwrap();
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = |bound: u64| seeded_rng::xorshift64(&mut random) % bound;
    for round in 0..100_000 {
        if round % 1_000 == 0 {
            machine.start(VERSION_1);
        }
        let offset = match next(4) {
            0 => next(0x38),
            1 => 0x3000 + next(16),
            _ => next(0x8000),
        };
        let length = usize::try_from(next(9)).unwrap();
        let mut data = next(u64::MAX).to_le_bytes();
        let Machine {
            device, transport, ..
        } = &mut machine;
        match next(2) {
            0 => transport.read(offset, &mut data[..length], device),
            _ => transport.write(offset, &data[..length], device),
        }
        transport.take_kicked();
    }
}

#[test]
fn pf_offers_sriov_and_vfs_lack_intx() {
    let Machine {
        mut device, memory, ..
    } = Machine::new();
    let identity = Identity {
        device_type: 42,
        class: [0xff, 0, 0],
        queues: 2,
        queue_size: 16,
        config_length: 4,
    };
    let rings = || {
        let memory = memory.clone();
        Box::new(move |config: &_| HostRing::new(config, memory.clone()))
    };
    let upper_features = |transport: &mut VirtioPci<_>, device: &mut Echo| {
        let mut bytes = [0; 4];
        transport.write(0, &[1, 0, 0, 0], device);
        transport.read(4, &mut bytes, device);
        u32::from_le_bytes(bytes)
    };
    let (mut physical, function) = VirtioPci::new_physical(identity, 3, rings());
    assert_eq!(upper_features(&mut physical, &mut device), 1 | 1 << 5);
    assert_eq!(function.space().u32(0), 0x106a_1af4);

    let mut own = VirtioPci::new_virtual(identity, rings());
    assert_eq!(upper_features(&mut own, &mut device), 1);
    // Signal a configuration change to the running driver. Without MSI-X, an ordinary function
    // would assert its interrupt pin.
    let space = ConfigSpace::virtual_function(pci_config::Header::default());
    for status in [1, 3] {
        own.write(0x14, &[status], &mut device);
    }
    own.write(8, &[1, 0, 0, 0], &mut device);
    own.write(0xc, &[1, 0, 0, 0], &mut device);
    own.write(0x14, &[0xb], &mut device);
    own.write(0x14, &[0xf], &mut device);
    own.configuration_changed();
    assert!(!own.interrupt(&space, &mut |_| panic!("there are no messages yet")));
    let mut status = [0];
    own.read(0x14, &mut status, &mut device);
    assert_eq!(status, [0xf]);
    own.reset_function(&mut device);
    own.read(0x14, &mut status, &mut device);
    assert_eq!((status, device.features), ([0], 0));
}

#[test]
fn reset_clears_pending_msix_interrupt() {
    let mut machine = Machine::new();
    machine.enable_msix();
    assert!(machine.start(VERSION_1));
    machine.set(0x1a, 0, 2);
    machine.transport.after(1, Some(Notify::Send));
    assert_eq!(
        (machine.interrupt(), machine.get(0x5000, 4)),
        ((false, 0), 1)
    );
    machine.set(0x14, 0, 1);
    machine.set(0x400c, 0, 4);
    assert_eq!(
        (machine.interrupt(), machine.get(0x5000, 4)),
        ((false, 0), 0)
    );
}
