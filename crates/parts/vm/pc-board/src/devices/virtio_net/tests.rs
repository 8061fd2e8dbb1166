use std::collections::VecDeque;
use std::io::sink;
use std::sync::Arc;

use pc_chipset::memory::Ram;
use pc_chipset::{Board, BoardConfig, SerialPort};
use virtqueue::{DriverQueue, GuestRing, Segment};
use vm_memory::GuestAddress;

use super::*;
use guest_boot::kernel::allocate_ram;

const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
// Offsets of the `virtio-pci` structures in the BAR.
const COMMON: u64 = 0x0000;
const ISR: u64 = 0x1000;
const NOTIFY: u64 = 0x3000;
const TABLE: u64 = 0x4000;
const PENDING: u64 = 0x5000;
const WINDOW: u64 = 0x8000;
const VENDOR_SPECIFIC: u8 = 9;
const NEEDS_RESET: u8 = 0x40;
/// The transmit queue's index.
const TRANSMIT: u16 = 1;

fn device() -> VirtioPci {
    device_and_function().0
}

fn device_and_function() -> (VirtioPci, ConfigSpace) {
    let ram = allocate_ram(1 << 20).unwrap();
    let (_, memory) = board_and_memory(BoardConfig::new(1 << 20, Box::new(sink())), &ram);
    VirtioPci::new::<TestBackend>(MAC, NetFeatures::ALL, 1, &memory, true)
}

/// A board, and the memory that its function 00:06.0 sees.
fn board_and_memory(config: BoardConfig, ram: &Ram) -> (Board, Arc<BusMemory>) {
    let mut board = Board::new(config);
    let mut memory = None;
    let plugged = board.plug(|socket| {
        memory = Some(socket.memory(ram));
        SerialPort::com2(Box::new(sink()))
    });
    plugged.unwrap();
    (board, memory.unwrap())
}

/// An in-memory network backend.
#[derive(Default)]
struct TestBackend {
    sent: Vec<usize>,
    waiting: VecDeque<Vec<u8>>,
}

impl Cable for TestBackend {
    fn send(&mut self, frame: &[u8], _: u64) {
        self.sent.push(frame.len());
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn forget(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

/// Processes the transmit queue and returns the lengths of the frames sent.
fn process(device: &mut VirtioPci) -> Vec<usize> {
    let mut cable = TestBackend::default();
    device.process(&mut cable, 0);
    cable.sent
}

/// The level of INTA# and the data of each MSI.
fn interrupt(device: &mut VirtioPci, function: &ConfigSpace) -> (bool, Vec<u32>) {
    let mut messages = Vec::new();
    let level = device.interrupt(function, &mut |message| messages.push(message.data));
    (level, messages)
}

fn set(device: &mut VirtioPci, offset: u64, value: u32, length: usize) {
    device.write(COMMON + offset, &value.to_le_bytes()[..length]);
}

fn get(device: &mut VirtioPci, offset: u64, length: usize) -> u32 {
    let mut bytes = [0; 4];
    device.read(COMMON + offset, &mut bytes[..length]);
    u32::from_le_bytes(bytes)
}

/// Initializes the device up to `DRIVER_OK`, enabling only the transmit queue.
fn start(device: &mut VirtioPci, features: NetFeatures) {
    set(device, 0x14, 1, 1);
    set(device, 0x14, 3, 1);
    for half in 0..2 {
        let bits = features.0 >> (32 * half) & 0xffff_ffff;
        set(device, 0x08, half, 4);
        set(device, 0x0c, u32::try_from(bits).unwrap(), 4);
    }
    set(device, 0x14, 0xb, 1);
    assert_eq!(get(device, 0x14, 1) & 8, 8, "FEATURES_OK");
    set(device, 0x16, TRANSMIT.into(), 2);
    for (register, address) in [(0x20, 0x1000), (0x28, 0x3000), (0x30, 0x4000)] {
        set(device, register, address, 4);
        set(device, register + 4, 0, 4);
    }
    set(device, 0x1c, 1, 2);
    set(device, 0x14, 0xf, 1);
}

#[test]
fn driver_initializes_nic_and_transmits_frame() {
    let (mut device, function) = device_and_function();
    start(&mut device, NetFeatures::VERSION_1);
    send(&mut device);
    assert_eq!(interrupt(&mut device, &function), (true, vec![]));
    let mut isr = [0];
    device.read(ISR, &mut isr);
    assert_eq!(isr, [1]);
    assert_eq!(interrupt(&mut device, &function), (false, vec![]));
    assert_eq!(device.exits().kicks, [0, 1, 0]);
}

/// Sends one packet through a fresh transmit queue.
fn send(device: &mut VirtioPci) {
    let config = *device
        .transport
        .registers
        .queue(TRANSMIT)
        .expect("it runs")
        .config();
    let ring = GuestRing::new(&config, Arc::clone(device.transport.memory()));
    let mut driver = DriverQueue::new(&config, ring, None).unwrap();
    let packet = Segment {
        address: GuestAddress(0x8000),
        length: 76,
    };
    driver.add(&[packet], &[]).unwrap();
    assert!(driver.publish().unwrap().is_due());
    device.write(NOTIFY + 4, &[1, 0]);
    assert!(device.has_work());
    assert_eq!(process(device), [64]);
}

/// Finds the MSI-X capability and enables it.
fn enable_messages(function: &mut ConfigSpace) {
    let mut at = [0x34];
    function.read(0x34, &mut at);
    loop {
        let mut head = [0; 2];
        function.read(at[0].into(), &mut head);
        if head[0] == 0x11 {
            break;
        }
        at[0] = head[1];
    }
    function.write(u16::from(at[0]) + 2, &0x8000_u16.to_le_bytes());
}

#[test]
fn queue_uses_its_msix_vector() {
    let (mut device, mut function) = device_and_function();
    enable_messages(&mut function);
    set(&mut device, 0x16, TRANSMIT.into(), 2);
    set(&mut device, 0x1a, 2, 2);
    assert_eq!(get(&mut device, 0x1a, 2), 2);
    start(&mut device, NetFeatures::VERSION_1);
    let entry = [0xfee0_0000, 0, 0x55, 0].map(u32::to_le_bytes);
    for (word, offset) in entry.iter().zip((TABLE + 32..).step_by(4)) {
        device.write(offset, word);
    }
    send(&mut device);
    assert_eq!(interrupt(&mut device, &function), (false, vec![0x55]));
    assert_eq!(interrupt(&mut device, &function), (false, vec![]));
    let mut isr = [0];
    device.read(ISR, &mut isr);
    assert_eq!(isr, [0], "4.1.4.5: messages leave it alone");
}

#[test]
fn masked_msix_stays_pending() {
    let (mut device, mut function) = device_and_function();
    enable_messages(&mut function);
    set(&mut device, 0x16, TRANSMIT.into(), 2);
    set(&mut device, 0x1a, 0, 2);
    start(&mut device, NetFeatures::VERSION_1);
    send(&mut device);
    assert_eq!(interrupt(&mut device, &function), (false, vec![]));
    let mut pending = [0; 4];
    device.read(PENDING, &mut pending);
    assert_eq!(pending, [1, 0, 0, 0]);
    device.write(TABLE + 12, &[0; 4]);
    assert_eq!(interrupt(&mut device, &function), (false, vec![0]));
}

#[test]
fn message_waits_for_bus_mastering_and_the_nic_can_be_saved_meanwhile() {
    let (mut device, mut function) = device_and_function();
    let set_command = |device: &mut VirtioPci, function: &mut ConfigSpace, bits| {
        function.write(4, &[bits]);
        device.write_window(4, function);
    };
    set_command(&mut device, &mut function, 6);
    enable_messages(&mut function);
    set(&mut device, 0x16, TRANSMIT.into(), 2);
    set(&mut device, 0x1a, 0, 2);
    start(&mut device, NetFeatures::VERSION_1);
    send(&mut device);
    set_command(&mut device, &mut function, 2);
    device.write(TABLE + 12, &[0; 4]);
    let saved = device.save().unwrap();
    device.restore(saved).unwrap();
    assert_eq!(interrupt(&mut device, &function), (false, vec![]));
    set_command(&mut device, &mut function, 6);
    assert_eq!(interrupt(&mut device, &function), (false, vec![0]));
}

#[test]
fn out_of_range_msix_vector_reads_back_as_no_vector() {
    let mut device = device();
    for register in [0x10, 0x1a] {
        set(&mut device, register, 3, 2);
        assert_eq!(get(&mut device, register, 2), 3);
        set(&mut device, register, 4, 2);
        assert_eq!(get(&mut device, register, 2), 0xffff);
    }
}

#[test]
fn enabled_queue_ignores_register_writes() {
    let mut device = device();
    start(&mut device, NetFeatures::VERSION_1);
    let before = *device.transport.registers.queue(TRANSMIT).unwrap().config();
    set(&mut device, 0x18, 3, 2);
    set(&mut device, 0x20, 0xffff_fff0, 4);
    set(&mut device, 0x1c, 1, 2);
    set(&mut device, 0x14, 0xf, 1);
    assert_eq!(
        *device.transport.registers.queue(TRANSMIT).unwrap().config(),
        before
    );
}

#[test]
fn kicks_for_inactive_queues_are_ignored() {
    let mut device = device();
    for offset in (NOTIFY..WINDOW).step_by(4) {
        device.write(offset, &[0; 2]);
    }
    assert!(!device.has_work());
    start(&mut device, NetFeatures::VERSION_1);
    device.write(NOTIFY, &[0; 2]);
    device.write(NOTIFY + 0xffc, &[0xff; 4]);
    assert!(!device.has_work(), "only the transmit queue runs");
    set(&mut device, 0x14, 0, 1);
    device.write(NOTIFY + 4, &[1, 0]);
    assert!(!device.has_work(), "after reset");
}

#[test]
fn unoffered_features_fail_negotiation() {
    let mut device = device();
    set(&mut device, 0x08, 1, 4);
    set(&mut device, 0x0c, 1 << 31, 4);
    set(&mut device, 0x14, 0xb, 1);
    assert_eq!(get(&mut device, 0x14, 1), 3);
}

#[test]
fn invalid_ring_address_sets_needs_reset() {
    let (mut device, function) = device_and_function();
    set(&mut device, 0x16, TRANSMIT.into(), 2);
    set(&mut device, 0x20, 0xfeb0_0000, 4);
    set(&mut device, 0x1c, 1, 2);
    set(&mut device, 0x08, 1, 4);
    set(&mut device, 0x0c, 1, 4);
    set(&mut device, 0x14, 0xf, 1);
    assert_ne!(get(&mut device, 0x14, 1) & u32::from(NEEDS_RESET), 0);
    assert!(interrupt(&mut device, &function).0);
}

/// Random register accesses, mixed with received frames.
#[test]
fn registers_survive_random_accesses() {
    let mut device = device();
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = |bound: u64| seeded_rng::xorshift64(&mut random) % bound;
    for round in 0..200_000 {
        if round % 1_000 == 0 {
            device.write(COMMON + 0x14, &[0]);
            start(&mut device, NetFeatures::VERSION_1);
        }
        let offset = match next(4) {
            0 => COMMON + next(0x38),
            1 => NOTIFY + next(16),
            _ => next(WINDOW),
        };
        let length = usize::try_from(next(9)).unwrap();
        let mut data = next(u64::MAX).to_le_bytes();
        match next(4) {
            0 => device.read(offset, &mut data[..length]),
            1 => {
                let mut cable = TestBackend::default();
                cable.waiting.push_back(vec![0xff; 60]);
                device.receive(&mut cable, 0);
            }
            _ => device.write(offset, &data[..length]),
        }
        process(&mut device);
    }
}

/// Tests with three-level IOMMU tables that identity-map low memory for 00:06.0.
#[cfg(feature = "iommu")]
mod with_iommu {
    use pc_chipset::{IommuConfig, Mmio, layout};
    use vm_memory::Bytes;
    use vtd::registers::{GCMD, IOTLB, IVT, RTADDR, SRTP, TE};
    use vtd::{Capabilities, SourceId};

    use super::*;

    const ROOT: u64 = 0x8_0000;
    const PAGES: u64 = 0x8_4000;
    const SOURCE: SourceId = SourceId::new(0, 6, 0);

    struct Machine {
        device: VirtioPci,
        board: Board,
        ram: Ram,
    }

    impl Machine {
        fn new() -> Self {
            let ram = allocate_ram(1 << 20).unwrap();
            let mut config = BoardConfig::new(1 << 20, Box::new(sink()));
            config.iommu = Some(IommuConfig {
                capabilities: Capabilities::legacy(),
                ram: ram.clone(),
            });
            let (board, memory) = board_and_memory(config, &ram);
            let (device, _) =
                VirtioPci::new::<TestBackend>(MAC, NetFeatures::ALL, 1, &memory, true);
            let mut machine = Self { device, board, ram };
            let context = ROOT + 0x1000 + u64::from(SOURCE.devfn()) * 16;
            let words = [
                (ROOT, 0x8_1001),
                (context, 0x8_2001),
                (context + 8, 0x101),
                (0x8_2000, 0x8_3003),
                (0x8_3000, PAGES | 3),
            ];
            for (at, word) in words {
                machine.poke(at, word);
            }
            for page in 0..0x80 {
                machine.map_page(page << 12, page << 12 | 3);
            }
            machine.command(RTADDR, &ROOT.to_le_bytes());
            machine.command(GCMD, &SRTP.to_le_bytes());
            machine.command(GCMD, &TE.to_le_bytes());
            machine
        }

        fn poke(&self, at: u64, word: u64) {
            self.ram.write_obj(word, GuestAddress(at)).unwrap();
        }

        /// Writes the entry of a page.
        fn map_page(&self, page: u64, entry: u64) {
            self.poke(PAGES + (page >> 12) * 8, entry);
        }

        fn map_rings(&self, base: u64) {
            for page in [0x1000, 0x2000, 0x3000, 0x4000] {
                self.map_page(page, (base + page) | 3);
            }
        }

        fn command(&mut self, register: u64, bytes: &[u8]) {
            self.board.mmio_write(layout::IOMMU + register, bytes);
        }

        fn invalidate(&mut self) {
            self.command(IOTLB, &(IVT | 1 << 60).to_le_bytes());
        }

        /// Makes the packet at 0x8000 available as the `count`th buffer in the rings at `base`, and
        /// runs the device.
        fn send(&mut self, base: u64, count: u16) -> usize {
            self.poke(base + 0x1000, 0x8000);
            self.poke(base + 0x1008, 76);
            let slot = base + 0x3004 + u64::from(count - 1) * 2;
            self.ram.write_obj(0_u16, GuestAddress(slot)).unwrap();
            let index = GuestAddress(base + 0x3002);
            self.ram.write_obj(count, index).unwrap();
            self.device.write(NOTIFY + 4, &[1, 0]);
            process(&mut self.device).len()
        }

        fn used_ring_index(&self, base: u64) -> u16 {
            self.ram.read_obj(GuestAddress(base + 0x4002)).unwrap()
        }
    }

    #[test]
    fn rings_are_translated_on_each_access() {
        let mut machine = Machine::new();
        let [old, new] = [0x1_0000, 0x2_0000];
        machine.map_rings(old);
        let features = NetFeatures(NetFeatures::VERSION_1.0 | NetFeatures::ACCESS_PLATFORM.0);
        start(&mut machine.device, features);
        assert_eq!((machine.send(old, 1), machine.used_ring_index(old)), (1, 1));

        // The driver remaps the rings. The stale translation is used until it invalidates the
        // IOTLB.
        machine.map_rings(new);
        assert_eq!((machine.send(old, 2), machine.used_ring_index(old)), (1, 2));
        let mut rings = vec![0; 0x5000];
        let at = GuestAddress(old);
        machine.ram.read_slice(&mut rings, at).unwrap();
        machine.ram.write_slice(&rings, GuestAddress(new)).unwrap();
        machine.invalidate();
        assert_eq!((machine.send(new, 3), machine.used_ring_index(new)), (1, 3));
        assert_eq!(machine.used_ring_index(old), 2);

        // The driver unmaps the used ring: the device needs a reset, and memory is unchanged.
        machine.map_page(0x4000, 0);
        machine.invalidate();
        machine.send(new, 4);
        assert_eq!(
            (machine.used_ring_index(old), machine.used_ring_index(new)),
            (2, 3)
        );
        assert_ne!(get(&mut machine.device, 0x14, 1) & 0x40, 0, "NEEDS_RESET");
        let faults = machine
            .board
            .remapping_counters()
            .unwrap()
            .0
            .faults_recorded;
        assert!(faults > 0);
    }

    #[test]
    fn iommu_requires_access_platform() {
        let mut machine = Machine::new();
        let device = &mut machine.device;
        set(device, 0x14, 3, 1);
        set(device, 0x08, 1, 4);
        set(device, 0x0c, 1, 4);
        set(device, 0x14, 0xb, 1);
        assert_eq!(get(device, 0x14, 1) & 8, 0, "FEATURES_OK");
    }
}

/// The offset of the capability for a structure of this type.
fn capability(function: &ConfigSpace, kind: u8) -> u16 {
    let mut at = function.u16(0x34) & 0xff;
    loop {
        let head = function.u32(at.into()).to_le_bytes();
        if head[0] == VENDOR_SPECIFIC && head[3] == kind {
            return at;
        }
        at = head[1].into();
        assert_ne!(at, 0, "no capability of type {kind}");
    }
}

#[test]
fn pci_cfg_capability_reaches_registers() {
    let (mut device, mut function) = device_and_function();
    let window = capability(&function, 5);
    let data = window + 16;
    let aim = |function: &mut ConfigSpace, offset: u64, length: u32| {
        let offset = u32::try_from(offset).unwrap();
        function.write(window + 8, &offset.to_le_bytes());
        function.write(window + 12, &length.to_le_bytes());
    };
    aim(&mut function, COMMON + 0x12, 2);
    device.read_window(data, &mut function);
    assert_eq!(function.u32(data.into()), u32::from(VirtioNet::QUEUES));
    aim(&mut function, COMMON + 0x14, 1);
    function.write(data, &[3]);
    device.write_window(data, &function);
    assert_eq!(get(&mut device, 0x14, 1), 3, "the device status");
    // Accesses with other lengths, or outside the virtio structures, are ignored (virtio
    // 4.1.4.9.2).
    for (offset, length) in [(COMMON + 0x14, 3), (COMMON + 0x12, 4), (WINDOW, 4)] {
        aim(&mut function, offset, length);
        function.write(data, &[0]);
        device.write_window(data, &function);
        assert_eq!(get(&mut device, 0x14, 1), 3);
    }
}

#[test]
fn config_generation_changes_with_the_configuration() {
    let mut device = device();
    let before = get(&mut device, 0x15, 1);
    assert_eq!(get(&mut device, 0x15, 1), before);
    device.net.set_link(false);
    let after = get(&mut device, 0x15, 1);
    assert_ne!(after, before);
    assert_eq!(get(&mut device, 0x15, 1), after);
}
