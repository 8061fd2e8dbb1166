//! What the guest can do while a virtio device waits for the host. A test hangs if one of its
//! accesses waits too.

mod devices;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use kvm_host::{
    Error, MemorySlots, PciDevice, PciHostBridge, Ram, SplitIrqchip, VirtioFunction,
    VirtioMmioDevice,
};
use kvm_ioctls::VmFd;
use virtio_blk::{BlkConfig, BlkFeatures, VirtioBlk};
use virtio_pci::virtqueue::testing::{self, Forwarder, segment};
use virtio_pci::virtqueue::{ActiveConfig, DriverQueue, HostRing, KeptRequest, features};
use virtio_rng::{RngFeatures, VirtioRng};
use vm_device::bus::{MmioAddress, PioAddress};
use vm_device::{DeviceMmio, DevicePio};
use vm_memory::{Bytes, GuestAddress};
use vtd::registers::{GCMD, IQA, IQT, QIE, RTADDR, SRTP, TE};
use vtd::{DmaMemory, DomainId, Iova, format};

use crate::{QUEUE_SIZE, create_vm, start_driver_with};
use devices::{Gate, SlowDisk, TestDevice};

type Dma = DmaMemory<Ram>;
type Driver<'r> = DriverQueue<HostRing<&'r Ram>>;

const STATUS: u64 = 0x14;
const QUEUE_RESET: u64 = 0x3a;
const CAPACITY: u64 = 0x2000;
const WRITEBACK: u64 = 0x2020;
// Request types of a block device (virtio 1.3, 5.2.6).
const WRITE: u64 = 1;
const FLUSH: u64 = 4;

/// A VM whose IOMMU maps the first MiB one to one for slots 3 and 5.
struct Guest {
    vm: Arc<VmFd>,
    ram: Ram,
    slots: MemorySlots,
    irqchip: SplitIrqchip,
}

impl Guest {
    fn new() -> Self {
        let (vm, ram, slots, irqchip, _) = create_vm();
        let root = format::root_entry(0x2000);
        ram.write_obj(root, GuestAddress(0x1000)).unwrap();
        for slot in [3, 5] {
            let context = format::context_entry(DomainId(1), 0x3000, 3);
            let at = GuestAddress(0x2000 + 16 * 8 * slot);
            ram.write_obj(context, at).unwrap();
        }
        let pages = (0..256).map(|page| (0x5000 + 8 * page, page << 12));
        for (entry, next) in pages.chain([(0x3000, 0x4000), (0x4000, 0x5000)]) {
            ram.write_obj(next | 3_u64, GuestAddress(entry)).unwrap();
        }
        let commands = [SRTP, QIE, QIE | TE].map(|command| (GCMD, command));
        for (register, value) in [(RTADDR, 0x1000), (IQA, 0x6000)]
            .into_iter()
            .chain(commands)
        {
            irqchip.iommu().write(register, &value.to_le_bytes());
        }
        Self {
            vm,
            ram,
            slots,
            irqchip,
        }
    }

    /// Unmaps the page at `address` as Linux does, and returns whether the IOMMU has confirmed it.
    fn unmap(&self, address: u64) -> bool {
        let (ram, iommu, mut tail) = (&self.ram, self.irqchip.iommu(), [0; 8]);
        iommu.read(IQT, &mut tail);
        let tail = u64::from_le_bytes(tail);
        for cleared in [0x5000 + 8 * (address >> 12), 0x7000] {
            ram.write_obj(0_u64, GuestAddress(cleared)).unwrap();
        }
        let invalidation = format::invalidate_pages(DomainId(1), Iova(address), 0);
        let descriptors = [invalidation, format::wait(0x7000, 1)];
        ram.write_obj(descriptors[0], GuestAddress(0x6000 + tail))
            .unwrap();
        ram.write_obj(descriptors[1], GuestAddress(0x6010 + tail))
            .unwrap();
        iommu.write(IQT, &(tail + 0x20).to_le_bytes());
        self.is_unmapped()
    }

    fn is_unmapped(&self) -> bool {
        self.ram.read_obj::<u32>(GuestAddress(0x7000)).unwrap() == 1
    }

    fn driver(&self, config: &ActiveConfig) -> Driver<'_> {
        DriverQueue::new(config, HostRing::new(config, &self.ram).unwrap(), None).unwrap()
    }

    fn start(&self, function: &impl PciDevice, optional: u64, base: u64) -> Driver<'_> {
        self.driver(&start_driver_with(function, 1, optional, base)[0])
    }

    /// Sends a block request whose header is at `at`, with one sector of data for a write.
    fn send(&self, driver: &mut Driver<'_>, kind: u64, at: u64) {
        self.ram.write_obj([kind, 0], GuestAddress(at)).unwrap();
        let readable = segment(at, if kind == WRITE { 16 + 512 } else { 16 });
        driver.add(&[readable], &[segment(at + 0x800, 1)]).unwrap();
        let _ = driver.publish().unwrap();
    }

    fn forwarder(
        &self,
    ) -> (
        VirtioFunction<Forwarder<Dma>, ()>,
        Receiver<KeptRequest<Dma>>,
    ) {
        let mut requests = None;
        let make_device = |memory: &Dma| {
            let (mut device, receiver) = Forwarder::new(memory);
            device.identity.queue_size = QUEUE_SIZE;
            requests = Some(receiver);
            device
        };
        let function = VirtioFunction::with_dma_memory(&self.irqchip, 5, make_device, ());
        (function.unwrap(), requests.unwrap())
    }

    fn slow_disk(&self) -> (VirtioFunction<VirtioBlk, SlowDisk>, Gate) {
        let ((gate, test), operations) = (Gate::pair(), Vec::new());
        let (device, disk) = (
            VirtioBlk::new(BlkConfig::new(1024)),
            SlowDisk { gate, operations },
        );
        (
            VirtioFunction::new(&self.irqchip, 5, device, disk).unwrap(),
            test,
        )
    }
}

fn offer_buffer(driver: &mut Driver<'_>, address: u64) {
    driver.add(&[], &[segment(address, 8)]).unwrap();
    let _ = driver.publish().unwrap();
}

fn read(function: &impl PciDevice, offset: u64, length: usize) -> u32 {
    let mut bytes = [0; 4];
    function.read_bar(0, offset, &mut bytes[..length]);
    u32::from_le_bytes(bytes)
}

#[test]
fn registers_unmaps_and_other_devices_proceed_during_a_flush() {
    let guest = Guest::new();
    let (disk, gate) = guest.slow_disk();
    let mut driver = guest.start(&disk, BlkFeatures::FLUSH.0, 0x1_0000);
    let (device, source) = (VirtioRng::new(RngFeatures::ALL), |to: &mut [u8]| to.fill(1));
    let rng = VirtioFunction::new(&guest.irqchip, 3, device, source).unwrap();
    let mut rng_driver = guest.start(&rng, 0, 0x2_0000);
    guest.send(&mut driver, WRITE, 0x3_0000);
    guest.send(&mut driver, FLUSH, 0x3_1000);
    thread::scope(|scope| {
        let gate = gate;
        scope.spawn(|| disk.poll());
        gate.await_blocked();
        assert_eq!(
            (read(&disk, STATUS, 1), read(&disk, CAPACITY, 4)),
            (0xf, 1024)
        );
        assert!(guest.unmap(0x5_0000), "an unrelated page");
        assert!(guest.unmap(0x3_0000), "the buffer of a finished request");
        offer_buffer(&mut rng_driver, 0x4_0000);
        rng.poll();
        assert_eq!(rng_driver.take_used().unwrap().unwrap().written, 8);
        assert!(guest.unmap(0x4_0000), "the other device's buffer");
        disk.write_bar(0, STATUS, &[0]);
        assert_ne!(read(&disk, STATUS, 1), 0, "the flush still has its buffers");
    });
    assert_eq!((read(&disk, STATUS, 1), read(&disk, 0x1000, 1)), (0, 0));
    assert_eq!(disk.with(|device, _| device.features()), BlkFeatures(0));

    let mut driver = guest.start(&disk, BlkFeatures::FLUSH.0, 0x6_0000);
    guest.send(&mut driver, WRITE, 0x3_2000);
    disk.poll();
    assert!(driver.take_used().unwrap().is_some());
}

#[test]
fn write_after_a_switch_to_write_through_during_a_flush_is_durable() {
    for layout in [0, features::RING_PACKED] {
        let guest = Guest::new();
        let (disk, gate) = guest.slow_disk();
        let cache = BlkFeatures::FLUSH.with(BlkFeatures::CONFIG_WCE);
        let mut driver = guest.start(&disk, cache.0 | layout, 0x1_0000);
        guest.send(&mut driver, FLUSH, 0x3_0000);
        thread::scope(|scope| {
            let gate = gate;
            scope.spawn(|| disk.poll());
            gate.await_blocked();
            assert_eq!(read(&disk, WRITEBACK, 1), 1);
            disk.write_bar(0, WRITEBACK, &[0]);
            assert_eq!(read(&disk, WRITEBACK, 1), 0);
            guest.send(&mut driver, WRITE, 0x3_1000);
        });
        while disk.eventfd().read().is_ok() {
            disk.poll();
        }
        let operations = disk.with(|_, disk| disk.operations.clone());
        assert_eq!(operations, ["flush", "write", "flush"]);
    }
}

#[test]
fn write_that_waits_for_the_device_holds_no_lock() {
    let guest = Guest::new();
    let (disk, gate) = guest.slow_disk();
    let (disk, pci) = (Arc::new(disk), PciHostBridge::new(guest.vm.clone()));
    pci.insert(disk.clone()).unwrap();
    let mut driver = guest.start(&*disk, BlkFeatures::FLUSH.0, 0x1_0000);
    guest.send(&mut driver, FLUSH, 0x3_0000);
    // Selects the command register of slot 5.
    pci.pio_write(PioAddress(0xcf8), 0, &0x8000_2804_u32.to_le_bytes());
    thread::scope(|scope| {
        let gate = gate;
        scope.spawn(|| disk.poll());
        gate.await_blocked();
        // The guest turns bus mastering off, and no DMA may follow that write.
        let writer = scope.spawn(|| {
            pci.pio_write(PioAddress(0xcf8), 4, &[2]);
            driver_has_used(&guest.ram)
        });
        let mut command = [6];
        while command != [2] {
            pci.pio_read(PioAddress(0xcf8), 4, &mut command);
        }
        assert_eq!(read(&*disk, STATUS, 1), 0xf);
        gate.release();
        assert!(writer.join().unwrap());
    });
}

fn driver_has_used(ram: &Ram) -> bool {
    !testing::used_elements(ram, &testing::config(0, QUEUE_SIZE, 0x1_0000)).is_empty()
}

#[test]
fn negotiation_waits_for_a_borrowed_device() {
    let guest = Guest::new();
    let (disk, _) = guest.slow_disk();
    thread::scope(|scope| {
        disk.with(|_, _| {
            scope.spawn(|| start_driver_with(&disk, 1, 0, 0x1_0000));
            // The driver's first write of the status includes FEATURES_OK.
            while read(&disk, STATUS, 1) == 0 {
                thread::yield_now();
            }
            assert_eq!(read(&disk, STATUS, 1), 3);
        });
    });
    assert_eq!(read(&disk, STATUS, 1), 0xf);
}

#[test]
fn unmap_waits_only_for_a_buffer_that_the_device_still_has_mapped() {
    let (guest, (inside, gate)) = (Guest::new(), Gate::pair());
    let function = VirtioFunction::new(&guest.irqchip, 5, TestDevice(inside), ()).unwrap();
    let mut driver = guest.start(&function, 0, 0x1_0000);
    offer_buffer(&mut driver, 0x3_0000);
    offer_buffer(&mut driver, 0x3_1000);
    guest.slots.set_dirty_logging(true).unwrap();
    thread::scope(|scope| {
        let gate = gate;
        scope.spawn(|| function.poll());
        gate.await_blocked();
        gate.release();
        gate.await_blocked();
        assert!(driver.take_used().unwrap().is_some());
        assert!(guest.unmap(0x3_0000), "a completed buffer");
        assert!(guest.unmap(0x5_0000), "an unrelated page");
        assert!(!guest.unmap(0x3_1000), "a buffer in use");
    });
    assert!(guest.is_unmapped());
    let dirty = guest.slots.take_dirty_pages().unwrap();
    assert!(dirty.contains(&GuestAddress(0x3_0000)) && dirty.contains(&GuestAddress(0x3_1000)));
}

#[test]
fn asynchronous_device_wakes_its_thread_and_delays_resets() {
    for (register, value, length) in [(STATUS, 0, 1), (QUEUE_RESET, 1, 2)] {
        let guest = Guest::new();
        let (function, requests) = guest.forwarder();
        let mut driver = guest.start(&function, features::RING_RESET, 0x1_0000);
        offer_buffer(&mut driver, 0x3_0000);
        offer_buffer(&mut driver, 0x3_1000);
        function.poll();
        assert!(function.eventfd().read().is_err());
        requests.try_recv().unwrap().complete(3);
        function.eventfd().read().unwrap();
        function.poll();
        assert_eq!(driver.take_used().unwrap().unwrap().written, 3);
        assert_eq!(read(&function, 0x1000, 1), 1);

        function.write_bar(0, register, &[value, 0][..length]);
        function.poll();
        assert_ne!(read(&function, register, length), 0);
        let request = requests.try_recv().unwrap();
        assert!(request.is_cancelled());
        request.complete(3);
        assert_eq!(read(&function, register, length), 0);
        function.poll();
        assert!(driver.take_used().unwrap().is_none());
    }
}

#[test]
fn end_of_bus_mastering_and_a_pause_wait_for_an_asynchronous_request() {
    for is_pause in [false, true] {
        let guest = Guest::new();
        let (function, requests) = guest.forwarder();
        let (stops, stopping) = channel();
        function.with(|device, ()| device.stops = Some(stops));
        let mut driver = guest.start(&function, 0, 0x1_0000);
        offer_buffer(&mut driver, 0x3_0000);
        function.poll();
        let request = requests.try_recv().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                match is_pause {
                    true => function.drain(),
                    false => function.write_config(4, &[2]),
                }
                guest
                    .ram
                    .write_slice(b"mine", GuestAddress(0x3_0000))
                    .unwrap();
            });
            stopping.recv().unwrap();
            std::io::Write::write_all(&mut request.writer(), b"disk").unwrap();
            request.complete(4);
        });
        let found: [u8; 4] = guest.ram.read_obj(GuestAddress(0x3_0000)).unwrap();
        assert_eq!(&found, b"mine");
        assert_eq!(driver.take_used().unwrap().unwrap().written, 4);

        function.write_config(4, &[6]);
        offer_buffer(&mut driver, 0x3_1000);
        function.poll();
        requests.try_recv().unwrap().complete(0);
    }
}

#[test]
fn disk_serves_each_of_256_queues() {
    let guest = Guest::new();
    let mut config = BlkConfig::new(1024);
    config.queues = 256;
    let backend = SlowDisk {
        gate: Gate::pair().0,
        operations: Vec::new(),
    };
    let disk = VirtioFunction::new(&guest.irqchip, 5, VirtioBlk::new(config), backend).unwrap();
    let accepted = BlkFeatures::MQ.0 | BlkFeatures::FLUSH.0;
    let configs = start_driver_with(&disk, 256, accepted, 0x1_0000);
    let mut drivers: Vec<_> = configs.iter().map(|config| guest.driver(config)).collect();
    for driver in &mut drivers {
        guest.send(driver, WRITE, 0xa_0000);
    }
    disk.poll();
    for driver in &mut drivers {
        assert_eq!(driver.take_used().unwrap().unwrap().written, 1);
    }
}

#[test]
fn mmio_write_that_resets_returns_only_after_the_last_request() {
    const BASE: MmioAddress = MmioAddress(0xc000_0000);
    // These are `Status` and `QueueReady`.
    for register in [0x70, 0x44] {
        let guest = Guest::new();
        let (mut server, requests) = Forwarder::new(&Arc::new(guest.ram.clone()));
        server.identity.queue_size = QUEUE_SIZE;
        let (vm, ram) = (guest.vm.clone(), guest.ram.clone());
        let device = VirtioMmioDevice::new(vm, &guest.irqchip, ram, BASE, 16, server, ()).unwrap();
        let set = |offset, value: u64| device.mmio_write(BASE, offset, &value.to_le_bytes()[..4]);
        let config = testing::config(0, QUEUE_SIZE, 0x1_0000);
        let (mut driver, areas) = (guest.driver(&config), config.config());
        let writes = [(0x24, 1), (0x20, 1), (0x70, 0xb), (0x80, areas.descriptors)];
        let more = [
            (0x90, areas.driver),
            (0xa0, areas.device),
            (0x44, 1),
            (0x70, 0xf),
        ];
        for (offset, value) in writes.into_iter().chain(more) {
            set(offset, value);
        }
        offer_buffer(&mut driver, 0x3_0000);
        offer_buffer(&mut driver, 0x3_1000);
        device.poll();
        requests.try_recv().unwrap().complete(0);
        device.poll();
        assert_eq!(guest.irqchip.ioapic_state().lines, 1 << 16);

        let request = requests.try_recv().unwrap();
        thread::scope(|scope| {
            let vcpu = scope.spawn(|| {
                set(register, 0);
                guest.ram.read_obj::<u8>(GuestAddress(0x3_1000)).unwrap()
            });
            while !request.is_cancelled() {
                thread::yield_now();
            }
            // Another vCPU acknowledges the interrupt meanwhile.
            set(0x64, 1);
            device.poll();
            assert_eq!(guest.irqchip.ioapic_state().lines, 0);
            std::io::Write::write_all(&mut request.writer(), &[7]).unwrap();
            drop(request);
            device.poll();
            assert_eq!(vcpu.join().unwrap(), 7);
        });
    }
}

#[test]
fn mmio_device_needs_an_existing_pin() {
    let Guest {
        vm,
        ram,
        irqchip,
        slots: _slots,
    } = Guest::new();
    let device = TestDevice(Gate::pair().0);
    let made = VirtioMmioDevice::new(vm, &irqchip, ram, MmioAddress(1 << 31), 24, device, ());
    assert!(matches!(made, Err(Error::Pin(24))));
}
