//! A user-space I/O APIC and MSI router that remap interrupts through an IOMMU and deliver them to
//! KVM's local APICs.
//!
//! Locks are taken in this order: a device's, the IOMMU's, the router's.

use std::ops::RangeInclusive;
use std::sync::Arc;

use apic::{IoApic, IoApicState};
use kvm_ioctls::VmFd;
use parking_lot::Mutex;
use pc_platform::layout::pci_interrupt;
use pci_config::MsiMessage;
use vm_device::DeviceMmio;
use vm_device::bus::MmioAddress;
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};
use vtd::{Event, EventHandler, Message, SharedUnit, SourceId, Unit};

use crate::routing::{enable_split_irqchip, set_msi_routes, signal_msi};
use crate::{Error, Ram, kvm_error_for_step};

/// The maximum number of irqfds. The guest chooses the messages, and any beyond this number take
/// the slow path.
const IRQFDS_MAX: usize = 256;

/// The interrupt controllers of a VM with an IOMMU. KVM's own I/O APIC would bypass remapping.
///
/// On a bus, it occupies the I/O APIC's [`LENGTH`](IoApic::LENGTH) bytes. Clones share all state.
#[derive(Clone, Debug)]
pub struct SplitIrqchip {
    iommu: SharedUnit<Ram>,
    router: Arc<Mutex<Router>>,
}

#[derive(Debug)]
struct Router {
    vm: Arc<VmFd>,
    ioapic: IoApic,
    ioapic_source: SourceId,
    /// The PCI slots that assert INTA#, one bit each.
    intx: u32,
    /// A bitmask of the slots that have set their INTA# level. After a restore, the I/O APIC may
    /// have pins asserted for other slots too.
    known_intx: u32,
    /// In the order of their GSIs, which follow the I/O APIC's.
    irqfds: Vec<Irqfd>,
    /// The routing table last given to KVM. Replacing it waits for an RCU grace period, so an
    /// unchanged table is not set again.
    routes: Vec<(u32, MsiMessage)>,
    /// The first error, kept here because bus accesses cannot return one.
    error: Option<Error>,
}

#[derive(Debug)]
struct Irqfd {
    request: (SourceId, Message),
    eventfd: EventFd,
    is_routed: bool,
}

impl SplitIrqchip {
    /// Creates KVM's local APICs, and shares `unit`. `ioapic_source` is the I/O APIC's source id in
    /// the DMAR table. The irqchip owns the VM's routing table.
    ///
    /// # Errors
    ///
    /// If the VM already has an irqchip or a vCPU.
    pub fn new(
        vm: Arc<VmFd>,
        ram: Ram,
        unit: Unit,
        ioapic: IoApic,
        ioapic_source: SourceId,
    ) -> Result<Self, Error> {
        enable_split_irqchip(&vm).map_err(kvm_error_for_step("create a split irqchip"))?;
        let mut router = Router {
            vm,
            ioapic,
            ioapic_source,
            intx: 0,
            known_intx: 0,
            irqfds: Vec::new(),
            routes: Vec::new(),
            error: None,
        };
        router.update_routes(&unit, &ram);
        let router = Arc::new(Mutex::new(router));
        let iommu = SharedUnit::new(unit, ram, IommuEvents(Arc::clone(&router)));
        let irqchip = Self { iommu, router };
        irqchip.check().map(|()| irqchip)
    }

    /// The IOMMU, to put on the bus and to get each device's memory.
    #[must_use]
    pub fn iommu(&self) -> &SharedUnit<Ram> {
        &self.iommu
    }

    /// Sends a device's MSI, as the guest has programmed it. From its second use on, a message is
    /// sent through an irqfd, whose route is kept in sync with the guest's interrupt remapping
    /// entry.
    pub fn send_msi(&self, source_id: SourceId, MsiMessage { address, data }: MsiMessage) {
        let message = Message { address, data };
        if self.router.lock().write_irqfd((source_id, message)) {
            return;
        }
        // Take the slow path through the IOMMU, which can record a fault or post the interrupt.
        self.iommu.with_unit(|unit, ram| {
            let mut router = self.router.lock();
            if let Some(remapped) = unit.send_msi(ram, source_id, message) {
                router.signal(remapped);
                // Try to add an irqfd for next time. If that fails, for example for lack of file
                // descriptors, the message keeps using the slow path.
                let _ = router.add_irqfd((source_id, message));
                router.update_routes(unit, ram);
            }
        });
    }

    /// Sets the level of an I/O APIC pin that only one device uses. PCI functions, which share
    /// pins, use [`PciSlot::set_intx`](crate::PciSlot::set_intx).
    ///
    /// # Panics
    ///
    /// If there is no such pin.
    pub fn set_irq_line(&self, pin: u8, level: bool) {
        self.with_ioapic(|router| router.ioapic.set_line(pin, level));
    }

    /// Sets the INTA# level of a slot, which must have an interrupt pin. The device serializes
    /// these calls.
    pub(crate) fn set_intx(&self, slot: u8, level: bool) {
        let (bit, level) = (1 << slot, u32::from(level) << slot);
        let router = self.router.lock();
        if router.known_intx & bit != 0 && router.intx & bit == level {
            return;
        }
        drop(router);
        let pin = pci_interrupt(slot).expect("PciSlot has checked it");
        self.with_ioapic(|router| {
            router.known_intx |= bit;
            router.intx = router.intx & !bit | level;
            let mut sharing = (0..32).filter(|&other| pci_interrupt(other) == Some(pin));
            let is_asserted = sharing.any(|other| router.intx >> other & 1 != 0);
            router.ioapic.set_line(pin, is_asserted);
        });
    }

    /// Handles `KVM_EXIT_IOAPIC_EOI`.
    pub fn end_of_interrupt(&self, vector: u8) {
        self.with_ioapic(|router| router.ioapic.end_of_interrupt(vector));
    }

    /// The I/O APIC's state, for a snapshot. After a restore, each device sets its level again.
    #[must_use]
    pub fn ioapic_state(&self) -> IoApicState {
        self.router.lock().ioapic.state()
    }

    /// Checks that no interrupt was lost. [`VcpuThreads`](crate::VcpuThreads) calls this.
    ///
    /// # Errors
    ///
    /// Returns the first system call that has failed.
    pub fn check(&self) -> Result<(), Error> {
        self.router.lock().error.clone().map_or(Ok(()), Err)
    }

    fn with_ioapic(&self, change: impl FnOnce(&mut Router)) {
        self.iommu.with_unit(|unit, ram| {
            let router = &mut *self.router.lock();
            change(router);
            // Update the routes first, because KVM reports EOIs only for vectors that have a route.
            router.update_routes(unit, ram);
            let mut result = Ok(());
            router.ioapic.send_pending_writes(|address, data| {
                let remapped = unit.send_msi(ram, router.ioapic_source, Message { address, data });
                let sent =
                    remapped.map_or(Ok(false), |message| signal_msi(&router.vm, msi(message)));
                sent.inspect_err(|&error| result = Err(error)) == Ok(true)
            });
            router.record(result.map_err(kvm_error_for_step("signal an MSI")));
        });
    }
}

impl DeviceMmio for SplitIrqchip {
    fn mmio_read(&self, _: MmioAddress, offset: u64, data: &mut [u8]) {
        self.router.lock().ioapic.read(offset, data);
    }

    fn mmio_write(&self, _: MmioAddress, offset: u64, data: &[u8]) {
        self.with_ioapic(|router| router.ioapic.write(offset, data));
    }
}

impl Router {
    /// Signals the request's irqfd, and returns whether it has a route.
    fn write_irqfd(&self, request: (SourceId, Message)) -> bool {
        let irqfd = self.irqfds.iter().find(|irqfd| irqfd.request == request);
        irqfd.is_some_and(|irqfd| irqfd.is_routed && irqfd.eventfd.write(1).is_ok())
    }

    fn add_irqfd(&mut self, request: (SourceId, Message)) -> std::io::Result<()> {
        let count = self.irqfds.len();
        if count == IRQFDS_MAX || self.irqfds.iter().any(|irqfd| irqfd.request == request) {
            return Ok(());
        }
        let eventfd = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?;
        let gsi = u32::from(IoApic::PINS) + u32::try_from(count).expect("below IRQFDS_MAX");
        self.vm.register_irqfd(&eventfd, gsi)?;
        self.irqfds.push(Irqfd {
            request,
            eventfd,
            is_routed: false,
        });
        Ok(())
    }

    fn update_routes(&mut self, unit: &Unit, ram: &Ram) {
        let route = |(source_id, message)| unit.interrupt_route(ram, source_id, message).map(msi);
        let pins = (0..IoApic::PINS).map(|pin| {
            let (address, data) = self.ioapic.level_msi(pin)?;
            route((self.ioapic_source, Message { address, data }))
        });
        let irqfds = self.irqfds.iter_mut().map(|irqfd| {
            let route = route(irqfd.request);
            irqfd.is_routed = route.is_some();
            route
        });
        let routes = (0..).zip(pins.chain(irqfds));
        let routes: Vec<_> = routes
            .filter_map(|(gsi, route)| Some((gsi, route?)))
            .collect();
        if routes != self.routes {
            self.record(
                set_msi_routes(&self.vm, &routes)
                    .map_err(kvm_error_for_step("set the GSI routing")),
            );
            self.routes = routes;
        }
    }

    fn signal(&mut self, message: Message) {
        self.record(
            signal_msi(&self.vm, msi(message)).map_err(kvm_error_for_step("signal an MSI")),
        );
    }

    fn record<T>(&mut self, result: Result<T, Error>) {
        if let Err(error) = result {
            self.error.get_or_insert(error);
        }
    }
}

struct IommuEvents(Arc<Mutex<Router>>);

impl EventHandler<Ram> for IommuEvents {
    fn event(&mut self, _: &mut Unit, _: &Ram, event: Event) {
        // Handle only interrupt messages. The other events are for devices that cache translations,
        // which `DmaMemory` does not.
        if let Event::Message(message) = event {
            self.0.lock().signal(message);
        }
    }

    fn interrupt_routes_changed(&mut self, unit: &Unit, ram: &Ram, _: RangeInclusive<u16>) {
        self.0.lock().update_routes(unit, ram);
    }
}

fn msi(Message { address, data }: Message) -> MsiMessage {
    MsiMessage { address, data }
}
