//! PCI bus 0 for concurrent vCPUs. BARs and their ioeventfds follow the guest's configuration.

use std::fmt;
use std::sync::Arc;

use kvm_ioctls::{IoEventAddress, NoDatamatch, VmFd};
use parking_lot::Mutex;
use pc_platform::layout::{PCI_MEMORY, PCI_PORTS};
use pci_config::{
    Bar, BarKind, Bdf, Bus, ConfigMechanism1, ConfigSpace, Function, Header, Occupied,
};
use vm_device::bus::{self, MmioAddress, MmioRange, PioAddress, PioRange};
use vm_device::device_manager::{IoManager, MmioManager, PioManager};
use vm_device::{DeviceMmio, DevicePio};
use vmm_sys_util::eventfd::EventFd;

/// A PCI function that several threads access.
pub trait PciDevice: Send + Sync {
    /// The function's address, which is also the source id of its DMA and interrupts.
    fn bdf(&self) -> Bdf;

    /// Reads configuration space.
    fn read_config(&self, offset: u16, data: &mut [u8]);

    /// Writes configuration space.
    fn write_config(&self, offset: u16, data: &[u8]);

    /// As [`ConfigSpace::bar`].
    fn bar(&self, index: usize) -> Option<Bar>;

    /// Reads at `offset` in BAR `index`.
    fn read_bar(&self, index: usize, offset: u64, data: &mut [u8]);

    /// Writes at `offset` in BAR `index`. This includes doorbells for which KVM refuses an
    /// ioeventfd, as it does if the guest lets BARs overlap.
    fn write_bar(&self, index: usize, offset: u64, data: &[u8]);

    /// The registers whose writes only need to wake a thread. The list must not change.
    fn doorbells(&self) -> &[Doorbell] {
        &[]
    }
}

/// A register that KVM connects to an ioeventfd. The written value is discarded.
#[derive(Debug)]
pub struct Doorbell {
    /// The index of the register's BAR.
    pub bar: usize,
    /// The offset in that BAR.
    pub offset: u64,
    /// Signalled by each write.
    pub eventfd: EventFd,
}

/// Configuration mechanism #1, and the address windows of `guest-boot`'s ACPI tables.
pub struct PciHostBridge {
    vm: Arc<VmFd>,
    state: Mutex<(ConfigMechanism1, Bus<Slot>)>,
}

enum Slot {
    /// Function 00:00.0, by which Linux recognizes a working configuration mechanism.
    Bridge(Box<ConfigSpace>),
    Device(Box<Plugged>),
}

struct Plugged {
    vm: Arc<VmFd>,
    device: Arc<dyn PciDevice>,
    /// The BARs that decode accesses.
    bars: [Option<Bar>; 6],
    /// A write to configuration space that the bus has routed here. The writing thread takes it
    /// before it unlocks the bus.
    routed_write: Option<(u16, Vec<u8>)>,
}

impl PciHostBridge {
    /// Creates a bus with only the bridge's own function, 00:00.0.
    #[must_use]
    pub fn new(vm: Arc<VmFd>) -> Self {
        // Red Hat's id for a generic host bridge.
        let header = Header {
            vendor: 0x1b36,
            device: 0x0008,
            class: [0x06, 0, 0],
            ..Header::default()
        };
        let mut bus = Bus::default();
        let bridge = Slot::Bridge(Box::new(ConfigSpace::new(header)));
        bus.insert(Bdf::from_requester_id(0), bridge)
            .expect("the bus is empty");
        Self {
            vm,
            state: Mutex::new((ConfigMechanism1::default(), bus)),
        }
    }

    /// Adds a function. Linux assigns addresses to BARs that have none.
    ///
    /// # Errors
    ///
    /// If there is already a function at its address.
    pub fn insert(&self, device: Arc<dyn PciDevice>) -> Result<(), Occupied> {
        let bdf = device.bdf();
        let plugged = Plugged {
            vm: Arc::clone(&self.vm),
            device,
            bars: [None; 6],
            routed_write: None,
        };
        let bus = &mut self.state.lock().1;
        bus.insert(bdf, Slot::Device(Box::new(plugged)))?;
        if let Some(Slot::Device(plugged)) = bus.function_mut(bdf) {
            plugged.update_bars();
        }
        Ok(())
    }

    /// Claims the ports from 0xcf8 on, and [`PCI_MEMORY`].
    ///
    /// # Errors
    ///
    /// If another device has one of these addresses.
    pub fn register(self: Arc<Self>, bus: &mut IoManager) -> Result<(), bus::Error> {
        let first = ConfigMechanism1::BASE;
        let ports = PioRange::new(PioAddress(first), PCI_PORTS.end() - first + 1)?;
        let (first, last) = (u64::from(*PCI_MEMORY.start()), u64::from(*PCI_MEMORY.end()));
        bus.register_pio(ports, self.clone())?;
        bus.register_mmio(MmioRange::new(MmioAddress(first), last - first + 1)?, self)
    }

    /// Returns device, BAR and offset. The access itself needs no lock of the bus.
    fn decode(
        &self,
        is_io: bool,
        address: u64,
        length: usize,
    ) -> Option<(Arc<dyn PciDevice>, usize, u64)> {
        self.state.lock().1.iter().find_map(|(_, slot)| {
            let Slot::Device(plugged) = slot else {
                return None;
            };
            plugged.bars.iter().enumerate().find_map(|(index, bar)| {
                let bar = bar.filter(|bar| (bar.kind == BarKind::Io) == is_io)?;
                let offset = address.checked_sub(bar.address)?;
                (offset + length as u64 <= bar.size)
                    .then(|| (Arc::clone(&plugged.device), index, offset))
            })
        })
    }

    /// Writes a port of the configuration mechanism. A function may wait for its device, so it
    /// receives the write without the lock, which the accesses to all other functions need.
    fn write_mechanism(&self, port: u16, data: &[u8]) {
        let mut state = self.state.lock();
        let (mechanism, bus) = &mut *state;
        mechanism.write(bus, port, data);
        let is_routed = |slot: &Slot| matches!(slot, Slot::Device(to) if to.routed_write.is_some());
        let Some((bdf, _)) = bus.iter().find(|(_, slot)| is_routed(slot)) else {
            return;
        };
        if let Some(Slot::Device(plugged)) = bus.function_mut(bdf)
            && let Some((offset, data)) = plugged.routed_write.take()
        {
            let device = Arc::clone(&plugged.device);
            drop(state);
            device.write_config(offset, &data);
            state = self.state.lock();
        }
        if let Some(Slot::Device(plugged)) = state.1.function_mut(bdf) {
            plugged.update_bars();
        }
    }

    fn read(&self, is_io: bool, address: u64, data: &mut [u8]) {
        match self.decode(is_io, address, data.len()) {
            Some((device, bar, offset)) => device.read_bar(bar, offset, data),
            None => data.fill(0xff),
        }
    }

    fn write(&self, is_io: bool, address: u64, data: &[u8]) {
        if let Some((device, bar, offset)) = self.decode(is_io, address, data.len()) {
            device.write_bar(bar, offset, data);
        }
    }
}

impl Plugged {
    fn update_bars(&mut self) {
        let new = std::array::from_fn(|index| self.device.bar(index).filter(|bar| bar.enabled));
        let old = std::mem::replace(&mut self.bars, new);
        for doorbell in self.device.doorbells() {
            let (old, new) = (old[doorbell.bar], new[doorbell.bar]);
            if old == new {
                continue;
            }
            // Ignore ioeventfd errors. Without an ioeventfd, the guest's write causes an exit and
            // is handled by `write_bar`.
            if let Some(address) = old.and_then(|bar| doorbell.address(bar)) {
                let _ = self
                    .vm
                    .unregister_ioevent(&doorbell.eventfd, &address, NoDatamatch);
            }
            if let Some(address) = new.and_then(|bar| doorbell.address(bar)) {
                let _ = self
                    .vm
                    .register_ioevent(&doorbell.eventfd, &address, NoDatamatch);
            }
        }
    }
}

impl Doorbell {
    /// The ioeventfd address of a BAR. `None` outside the bridge's windows, where an ioeventfd
    /// could hide another device.
    fn address(&self, bar: Bar) -> Option<IoEventAddress> {
        let address = bar.address.checked_add(self.offset)?;
        match bar.kind {
            BarKind::Io => PCI_PORTS
                .contains(&address.try_into().ok()?)
                .then_some(IoEventAddress::Pio(address)),
            _ => PCI_MEMORY
                .contains(&address.try_into().ok()?)
                .then_some(IoEventAddress::Mmio(address)),
        }
    }
}

impl Function for Slot {
    fn read_config(&mut self, offset: u16, data: &mut [u8]) {
        match self {
            Self::Bridge(space) => space.read(offset, data),
            Self::Device(plugged) => plugged.device.read_config(offset, data),
        }
    }

    fn write_config(&mut self, offset: u16, data: &[u8]) {
        match self {
            Self::Bridge(space) => space.write(offset, data),
            Self::Device(plugged) => plugged.routed_write = Some((offset, data.to_vec())),
        }
    }
}

impl DevicePio for PciHostBridge {
    fn pio_read(&self, base: PioAddress, offset: u16, data: &mut [u8]) {
        let port = base.0 + offset;
        if PCI_PORTS.contains(&port) {
            return self.read(true, port.into(), data);
        }
        let (mechanism, bus) = &mut *self.state.lock();
        mechanism.read(bus, port, data);
    }

    fn pio_write(&self, base: PioAddress, offset: u16, data: &[u8]) {
        let port = base.0 + offset;
        if PCI_PORTS.contains(&port) {
            return self.write(true, port.into(), data);
        }
        self.write_mechanism(port, data);
    }
}

impl DeviceMmio for PciHostBridge {
    fn mmio_read(&self, base: MmioAddress, offset: u64, data: &mut [u8]) {
        self.read(false, base.0 + offset, data);
    }

    fn mmio_write(&self, base: MmioAddress, offset: u64, data: &[u8]) {
        self.write(false, base.0 + offset, data);
    }
}

impl fmt::Debug for PciHostBridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PciHostBridge").finish_non_exhaustive()
    }
}
