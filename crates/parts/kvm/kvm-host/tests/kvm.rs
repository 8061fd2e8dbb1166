//! Tests interrupt routes and doorbells on KVM.

mod host_io;
mod vcpus;

use std::sync::{Arc, Mutex};

use apic::{IoApic, IoApicVersion};
use kvm_host::{
    Doorbell, Error, MemorySlots, PciDevice, PciHostBridge, PciSlot, Ram, SplitIrqchip,
    VcpuThreads, VirtioFunction,
};
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd, VmFd};
use pci_config::{Bar, BarKind, Bdf, ConfigSpace, Header, MsiMessage};
use soft_kvm as _;
use virtio_pci::virtqueue::{
    ActiveConfig, Device, DriverQueue, Handled, HostRing, Identity, Request, Round, VirtioDevice,
    features, testing,
};
use virtio_rng::{RngFeatures, VirtioRng};
use vm_device::DevicePio;
use vm_device::bus::PioAddress;
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use vmm_sys_util::signal::{SIGRTMIN, block_signal};
use vtd::registers::{GCMD, IQA, IQT, IRE, IRTA, QIE, SIRTP};
use vtd::{Capabilities, SourceId, Unit, format};

const DEVICE: SourceId = SourceId::new(0, 3, 0);

/// A real-mode vCPU at address 0x800.
fn create_vm() -> (Arc<VmFd>, Ram, MemorySlots, SplitIrqchip, VcpuFd) {
    let vm = Arc::new(Kvm::new().unwrap().create_vm().unwrap());
    let ram = Ram::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap();
    let slots = MemorySlots::new(vm.clone(), ram.clone()).unwrap();
    let (unit, ioapic) = (
        Unit::new(Capabilities::legacy()),
        IoApic::new(1, IoApicVersion::V20),
    );
    let irqchip = SplitIrqchip::new(vm.clone(), ram.clone(), unit, ioapic, SourceId(0)).unwrap();
    let vcpu = vm.create_vcpu(0).unwrap();
    let (mut sregs, mut regs) = (vcpu.get_sregs().unwrap(), vcpu.get_regs().unwrap());
    (sregs.cs.base, sregs.cs.selector, regs.rip) = (0, 0, 0x800);
    vcpu.set_sregs(&sregs).unwrap();
    vcpu.set_regs(&regs).unwrap();
    (vm, ram, slots, irqchip, vcpu)
}

#[test]
fn irqfd_route_follows_interrupt_remapping_entry() {
    let (_, ram, _slots, irqchip, mut vcpu) = create_vm();
    let mut lapic = vcpu.get_lapic().unwrap();
    lapic.regs[0xf1] = 1; // Software enable.
    vcpu.set_lapic(&lapic).unwrap();
    // `sti; hlt`. Each handler writes the port of its vector, and waits for a higher one.
    ram.write_obj([0xfb, 0xf4_u8], GuestAddress(0x800)).unwrap();
    for vector in [0x40, 0x50] {
        let handler = 0x800 + u64::from(vector);
        ram.write_obj(handler, GuestAddress(4 * u64::from(vector)))
            .unwrap();
        ram.write_obj([0xe6, vector, 0xfb, 0xf4_u8], GuestAddress(handler))
            .unwrap();
    }
    let iommu = irqchip.iommu();
    for (register, value) in [(IQA, 0x2000), (IRTA, 0x3800), (GCMD, SIRTP | QIE | IRE)] {
        iommu.write(register, &value.to_le_bytes());
    }
    let mut tail = 0;
    let mut send_with = |entry: [u64; 2]| {
        ram.write_obj(entry, GuestAddress(0x3000)).unwrap();
        ram.write_obj(
            format::invalidate_interrupt_entry(0),
            GuestAddress(0x2000 + tail),
        )
        .unwrap();
        tail += 16;
        iommu.write(IQT, &tail.to_le_bytes());
        let vtd::Message { address, data } = format::remappable_msi(0);
        irqchip.send_msi(DEVICE, MsiMessage { address, data });
    };
    for vector in [0x40, 0x50] {
        send_with(format::interrupt_entry(DEVICE, vector, 0));
        let exit = vcpu.run().unwrap();
        assert!(
            matches!(exit, VcpuExit::IoOut(port, _) if port == u16::from(vector)),
            "{exit:?}"
        );
    }
    send_with([0, 0]);
    // Check that the second interrupt used the irqfd, and that only the third caused a fault.
    let counters = iommu.with_unit(|unit, _| unit.counters());
    assert_eq!(
        (counters.interrupts_remapped, counters.faults_recorded),
        (1, 1)
    );
    irqchip.check().unwrap();
}

#[test]
fn shared_line_is_asserted_until_all_slots_deassert() {
    let (_, _, _slots, irqchip, _) = create_vm();
    let [first, second, alone] = [3, 6, 5].map(|number| PciSlot::new(&irqchip, number).unwrap());
    for (slot, level, lines) in [
        (&first, true, 1 << 11),
        (&second, true, 1 << 11),
        (&alone, true, 1 << 11 | 1 << 5),
        (&first, false, 1 << 11 | 1 << 5),
        (&second, false, 1 << 5),
    ] {
        slot.set_intx(level);
        assert_eq!(irqchip.ioapic_state().lines, lines);
    }
    for number in [0, 4, 32] {
        assert!(PciSlot::new(&irqchip, number).is_err());
    }
}

struct DoorbellDevice(Mutex<ConfigSpace>, [Doorbell; 1]);

impl PciDevice for DoorbellDevice {
    fn bdf(&self) -> Bdf {
        Bdf::from_requester_id(DEVICE.0)
    }
    fn read_config(&self, offset: u16, data: &mut [u8]) {
        self.0.lock().unwrap().read(offset, data);
    }
    fn write_config(&self, offset: u16, data: &[u8]) {
        self.0.lock().unwrap().write(offset, data);
    }
    fn bar(&self, index: usize) -> Option<Bar> {
        self.0.lock().unwrap().bar(index)
    }
    fn read_bar(&self, _: usize, offset: u64, data: &mut [u8]) {
        data.fill(offset.try_into().unwrap());
    }
    fn write_bar(&self, _: usize, _: u64, _: &[u8]) {}
    fn doorbells(&self) -> &[Doorbell] {
        &self.1
    }
}

#[test]
fn doorbell_address_follows_bar_relocation() {
    let (vm, ram, _slots, _irqchip, mut vcpu) = create_vm();
    let mut config = ConfigSpace::new(Header::default());
    config.add_bar(0, BarKind::Io, 16).unwrap();
    let doorbell = Doorbell {
        bar: 0,
        offset: 4,
        eventfd: EventFd::new(EFD_NONBLOCK).unwrap(),
    };
    let device = Arc::new(DoorbellDevice(Mutex::new(config), [doorbell]));
    let pci = PciHostBridge::new(vm);
    pci.insert(device.clone()).unwrap();
    for (register, value) in [(0x10, 0x1000), (0x04, 1), (0x10, 0x2000_u32)] {
        pci.pio_write(
            PioAddress(0xcf8),
            0,
            &(0x8000_1800_u32 | register).to_le_bytes(),
        );
        pci.pio_write(PioAddress(0xcf8), 4, &value.to_le_bytes());
    }
    for (port, expected) in [(0x1002, 0xff), (0x2002, 2), (0x2010, 0xff)] {
        let mut data = [0];
        pci.pio_read(PioAddress(port), 0, &mut data);
        assert_eq!(data, [expected]);
    }
    // Writes the ports 0x2004 and 0x1004.
    let code = [0xba, 0x04, 0x20, 0xee, 0xba, 0x04, 0x10, 0xee_u8];
    ram.write_obj(code, GuestAddress(0x800)).unwrap();
    assert!(matches!(vcpu.run().unwrap(), VcpuExit::IoOut(0x1004, _)));
    assert_eq!(device.1[0].eventfd.read().unwrap(), 1);
}

#[test]
fn device_deasserts_the_line_of_a_restored_ioapic() {
    let (_, ram, _slots, source, _) = create_vm();
    PciSlot::new(&source, 3).unwrap().set_intx(true);
    let ioapic = IoApic::try_from(source.ioapic_state()).unwrap();
    let vm = Arc::new(Kvm::new().unwrap().create_vm().unwrap());
    let unit = Unit::new(Capabilities::legacy());
    let restored = SplitIrqchip::new(vm, ram, unit, ioapic, SourceId(0)).unwrap();
    assert_eq!(restored.ioapic_state().lines, 1 << 11);
    PciSlot::new(&restored, 3).unwrap().set_intx(false);
    assert_eq!(restored.ioapic_state().lines, 0);
}

#[test]
fn failed_mapping_preserves_existing_memory_slots() {
    let (vm, _, slots, _irqchip, _) = create_vm();
    slots.set_dirty_logging(true).unwrap();
    let other = Ram::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
    MemorySlots::new(vm, other).unwrap_err();
    assert_eq!(slots.take_dirty_pages().unwrap(), []);
}

#[test]
fn vcpus_stop_even_if_kick_signal_was_blocked() {
    let (_, ram, _slots, irqchip, vcpu) = create_vm();
    // `inc byte [0x900]; hlt`
    let code = [0xfe, 0x06, 0x00, 0x09, 0xf4_u8];
    ram.write_obj(code, GuestAddress(0x800)).unwrap();
    block_signal(SIGRTMIN()).unwrap();
    let threads = VcpuThreads::start(vec![vcpu], &Arc::default(), &irqchip).unwrap();
    while ram.read_obj::<u8>(GuestAddress(0x900)).unwrap() == 0 {
        std::thread::yield_now();
    }
    assert_eq!(
        threads.stop().unwrap()[0].get_regs().unwrap().rip >> 4,
        0x80
    );
}

#[test]
fn triple_fault_is_not_mistaken_for_a_pause() {
    let (_, ram, _slots, irqchip, vcpu) = create_vm();
    // `ud2` in protected mode, without an IDT.
    let mut sregs = vcpu.get_sregs().unwrap();
    (sregs.cr0, sregs.idt.limit) = (sregs.cr0 | 1, 0);
    vcpu.set_sregs(&sregs).unwrap();
    ram.write_obj([0x0f, 0x0b_u8], GuestAddress(0x800)).unwrap();
    let threads = VcpuThreads::start(vec![vcpu], &Arc::default(), &irqchip).unwrap();
    while !threads.has_ended() {
        std::thread::yield_now();
    }
    assert!(matches!(threads.stop(), Err(Error::Shutdown)));
}

const QUEUE_SIZE: u16 = 64;

/// Initializes the device as a driver does (virtio 1.3, 4.1.4.3), and returns the queues.
fn start_driver(function: &impl PciDevice, queues: u64) -> Vec<ActiveConfig> {
    start_driver_with(function, queues, 0, 1 << 16)
}

/// Also accepts the `optional` features, and puts the rings at multiples of `base`.
fn start_driver_with(
    function: &impl PciDevice,
    queues: u64,
    optional: u64,
    base: u64,
) -> Vec<ActiveConfig> {
    let accepted = features::VERSION_1 | features::ACCESS_PLATFORM | optional;
    let set = |offset, value: u64, length| {
        function.write_bar(0, offset, &value.to_le_bytes()[..length]);
    };
    function.write_config(4, &[6]); // Memory and bus mastering.
    for half in 0..2 {
        set(0x08, half, 4);
        set(0x0c, accepted >> (32 * half), 4);
    }
    set(0x14, 0xb, 1);
    // The rings of many queues must fit into the memory that the IOMMU maps.
    let stride = base.min(0x8_0000 / queues);
    let enable = |queue| {
        let config = testing::config(accepted, QUEUE_SIZE, base + queue * stride);
        set(0x16, queue, 2);
        set(0x18, QUEUE_SIZE.into(), 2);
        set(0x20, config.config().descriptors, 8);
        set(0x28, config.config().driver, 8);
        set(0x30, config.config().device, 8);
        set(0x1c, 1, 2);
        config
    };
    let configs = (0..queues).map(enable).collect();
    set(0x14, 0xf, 1);
    configs
}

/// Discards this many inputs, which alternate between two queues, as filtered frames can.
struct Discarding(u16);

impl VirtioDevice for Discarding {
    fn reset(&mut self) {}
}

impl Device for Discarding {
    fn identity(&self) -> Identity {
        Identity {
            device_type: 1,
            class: [2, 0, 0],
            queues: 2,
            queue_size: QUEUE_SIZE,
            config_length: 0,
        }
    }
    fn is_ready(&self, _: u16, (): &()) -> bool {
        false
    }
    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        self.0 -= u16::from(self.wants(&()) == 1 << round.queue());
    }
    fn handle<M: vm_memory::GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        (): &mut (),
    ) -> Handled {
        request.put_back()
    }
    fn wants(&self, _: &()) -> u64 {
        u64::from(self.0 > 0) << (self.0 % 2)
    }
}

#[test]
fn device_is_polled_while_it_discards_input() {
    let (_, _, _slots, irqchip, _) = create_vm();
    let function = VirtioFunction::new(&irqchip, 3, Discarding(20), ()).unwrap();
    start_driver(&function, 2);
    while function.eventfd().read().is_ok() {
        function.poll();
    }
    assert_eq!(function.with(|device, ()| device.0), 0);
}

/// `VirtioRng` serves only a few requests per call, so the function must keep polling it without
/// further kicks.
#[test]
fn one_queue_notification_serves_all_requests_in_a_full_ring() {
    let (_, ram, _slots, irqchip, _) = create_vm();
    let source = |bytes: &mut [u8]| bytes.fill(1);
    let rng = VirtioFunction::new(&irqchip, 3, VirtioRng::new(RngFeatures::ALL), source).unwrap();
    let config = start_driver(&rng, 1)[0];
    let ring = HostRing::new(&config, &ram).unwrap();
    let mut driver = DriverQueue::new(&config, ring, None).unwrap();
    for _ in 0..QUEUE_SIZE {
        driver.add(&[], &[testing::segment(0x8000, 4)]).unwrap();
    }
    let _ = driver.publish().unwrap();
    rng.doorbells()[0].eventfd.write(1).unwrap();
    while rng.eventfd().read().is_ok() {
        rng.poll();
    }
    let used = std::iter::from_fn(|| driver.take_used().unwrap());
    assert_eq!(used.count(), usize::from(QUEUE_SIZE));
}
