//! An e1000 as a PCI function with a level-triggered interrupt.

use std::time::Instant;

use e1000::{Backend, E1000, Host, PollStatus, SharedE1000};
use parking_lot::Mutex;
use pci_config::{Bar, BarKind, Bdf, ConfigSpace, Header, InterruptPin};
use vm_device::bus::{MmioAddress, PioAddress};
use vm_device::{DeviceMmio, DevicePio};
use vmm_sys_util::eventfd::EventFd;
use vtd::DmaMemory;

use crate::slot::{PciSlot, nanoseconds_since};
use crate::{Error, PciDevice, Ram, SplitIrqchip};

const IO_BAR: usize = 1;

/// An [`E1000`] behind the IOMMU.
///
/// vCPUs only access registers. An I/O thread calls [`poll`](Self::poll), which does all DMA.
#[derive(Debug)]
pub struct E1000Function {
    adapter: SharedE1000<Wiring>,
    dma: DmaMemory<Ram>,
}

#[derive(Debug)]
struct Wiring {
    config: Mutex<ConfigSpace>,
    slot: PciSlot,
    start: Instant,
}

impl E1000Function {
    /// Creates function 0 of device number `slot`, for [`PciHostBridge::insert`].
    ///
    /// [`PciHostBridge::insert`]: crate::PciHostBridge::insert
    ///
    /// # Errors
    ///
    /// If the slot has no interrupt line, or an eventfd cannot be created.
    pub fn new(irqchip: &SplitIrqchip, slot: u8, adapter: E1000) -> Result<Self, Error> {
        let mut config = ConfigSpace::new(Header {
            vendor: E1000::VENDOR,
            device: E1000::DEVICE,
            revision: E1000::REVISION,
            class: E1000::CLASS,
            subsystem_vendor: E1000::SUBSYSTEM_VENDOR,
            subsystem: E1000::SUBSYSTEM,
            ..Header::default()
        });
        let prefetchable = false;
        (config.add_bar(0, BarKind::Memory32 { prefetchable }, E1000::MEMORY_LENGTH))
            .and_then(|()| config.add_bar(IO_BAR, BarKind::Io, E1000::IO_LENGTH))
            .expect("the sizes are powers of two");
        config.set_interrupt_pin(InterruptPin::A);
        let slot = PciSlot::new(irqchip, slot)?;
        let dma = slot.dma_memory();
        let wiring = Wiring {
            config: Mutex::new(config),
            slot,
            start: Instant::now(),
        };
        let adapter = SharedE1000::new(adapter, wiring);
        adapter.set_bus_master(false);
        Ok(Self { adapter, dma })
    }

    /// An eventfd that becomes readable when [`poll`](Self::poll) should be called. Polling clears
    /// it.
    #[must_use]
    pub fn eventfd(&self) -> &EventFd {
        self.adapter.host().slot.eventfd()
    }

    /// Transmits and receives. Also call this after an event of the backend, and when the returned
    /// timeout expires.
    pub fn poll(&self, backend: &mut dyn Backend) -> PollStatus {
        self.adapter.host().slot.clear_wake();
        self.adapter.poll(&self.dma, backend)
    }

    /// Calls `work` with the locked adapter, for instance to read counters or to change the link.
    pub fn with<T>(&self, work: impl FnOnce(&mut E1000) -> T) -> T {
        self.adapter.with(work)
    }
}

impl Wiring {
    /// Changes the configuration space and updates INTA#, which follows the adapter unless the
    /// command register disables it.
    fn change_config<T>(&self, change: impl FnOnce(&mut ConfigSpace) -> T) -> T {
        let mut config = self.config.lock();
        let result = change(&mut config);
        self.slot.set_intx(config.intx());
        result
    }
}

impl Host for Wiring {
    fn now(&self) -> u64 {
        nanoseconds_since(self.start)
    }

    // Wakes the I/O thread. The tail register cannot use an ioeventfd, which would discard the
    // written value.
    fn wake(&self) {
        self.slot.wake();
    }

    fn set_interrupt(&self, level: bool) {
        self.change_config(|config| config.set_interrupt_status(level));
    }
}

impl PciDevice for E1000Function {
    fn bdf(&self) -> Bdf {
        self.adapter.host().slot.bdf()
    }

    fn read_config(&self, offset: u16, data: &mut [u8]) {
        self.adapter.host().config.lock().read(offset, data);
    }

    fn write_config(&self, offset: u16, data: &[u8]) {
        // Lock the adapter before the configuration space, to follow the lock order.
        let is_bus_master = self.adapter.host().change_config(|config| {
            config.write(offset, data);
            config.is_bus_master()
        });
        self.adapter.set_bus_master(is_bus_master);
    }

    fn bar(&self, index: usize) -> Option<Bar> {
        self.adapter.host().config.lock().bar(index)
    }

    fn read_bar(&self, index: usize, offset: u64, data: &mut [u8]) {
        match (index, offset.try_into()) {
            (IO_BAR, Ok(port)) => self.adapter.pio_read(PioAddress(0), port, data),
            _ => self.adapter.mmio_read(MmioAddress(0), offset, data),
        }
    }

    fn write_bar(&self, index: usize, offset: u64, data: &[u8]) {
        match (index, offset.try_into()) {
            (IO_BAR, Ok(port)) => self.adapter.pio_write(PioAddress(0), port, data),
            _ => self.adapter.mmio_write(MmioAddress(0), offset, data),
        }
    }
}
