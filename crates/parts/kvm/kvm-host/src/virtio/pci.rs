//! A virtio device as a PCI function: kicks arrive by ioeventfd, and MSI-X interrupts leave by
//! irqfd.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pci_config::{Bar, Bdf, ConfigSpace, InterruptPin};
use virtio_pci::VirtioPci;
use virtio_pci::virtqueue::{Device, Runner};
use vmm_sys_util::eventfd::EventFd;
use vtd::DmaMemory;

use super::ring::OrderedRing;
use super::{HostTransport, Hosted, MakeRing, Registers};
use crate::{Doorbell, Error, PciDevice, PciSlot, Ram, SplitIrqchip};

/// The virtio device `D` with its backend `B`, behind the IOMMU. It offers queue reset if the
/// device supports it.
///
/// vCPUs only access registers. An I/O thread calls [`poll`](Self::poll), which does all DMA. While
/// the device waits for its backend, a vCPU waits with it only if it negotiates features, turns bus
/// mastering off, or writes device configuration that is not
/// [plain](virtio_pci::VirtioDevice::plain_config).
///
/// The guest's unmapping of a buffer waits only while the device holds a slice of that buffer. A
/// device that passes host addresses to a system call must keep their slices, as `IoVecs` does.
pub struct VirtioFunction<D, B> {
    hosted: Hosted<PciRegisters, D, B>,
    slot: Arc<PciSlot>,
    /// One for each queue; all signal the slot's eventfd.
    doorbells: Vec<Doorbell>,
}

struct PciRegisters {
    config: ConfigSpace,
    pci: VirtioPci<OrderedRing<DmaMemory<Ram>>, MakeRing<DmaMemory<Ram>>>,
    slot: Arc<PciSlot>,
}

impl<D: Device<B>, B> VirtioFunction<D, B> {
    /// Creates function 0 of device number `slot`, for [`PciHostBridge::insert`].
    ///
    /// [`PciHostBridge::insert`]: crate::PciHostBridge::insert
    ///
    /// # Errors
    ///
    /// If the slot has no interrupt line, or an eventfd cannot be created.
    pub fn new(irqchip: &SplitIrqchip, slot: u8, device: D, backend: B) -> Result<Self, Error> {
        Self::with_dma_memory(irqchip, slot, |_| device, backend)
    }

    /// Like [`new`](Self::new), for a device that needs the function's memory to keep requests.
    ///
    /// # Errors
    ///
    /// As `new`.
    pub fn with_dma_memory(
        irqchip: &SplitIrqchip,
        slot: u8,
        make_device: impl FnOnce(&DmaMemory<Ram>) -> D,
        backend: B,
    ) -> Result<Self, Error> {
        let slot = Arc::new(PciSlot::new(irqchip, slot)?);
        let memory = slot.dma_memory();
        let device = make_device(&memory);
        let identity = device.identity();
        let hosted = Hosted::new(
            Runner::new(device, backend),
            memory,
            slot.eventfd(),
            |make_ring| {
                let (pci, mut config) = VirtioPci::with_queue_reset(identity, true, make_ring);
                config.set_interrupt_pin(InterruptPin::A);
                PciRegisters {
                    config,
                    // Without ACCESS_PLATFORM, the driver would bypass the IOMMU.
                    pci: pci.translated(),
                    slot: Arc::clone(&slot),
                }
            },
        )?;
        let offset = |queue| hosted.state.lock().registers.pci.notify_offset(queue);
        let doorbells = (0..identity.queues)
            .map(|queue| slot.doorbell(0, offset(queue)))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            hosted,
            slot,
            doorbells,
        })
    }

    /// An eventfd that becomes readable when [`poll`](Self::poll) should be called. Polling clears
    /// it.
    pub fn eventfd(&self) -> &EventFd {
        self.slot.eventfd()
    }

    /// Serves the queues, and interrupts the guest. Also call this after an event of the backend,
    /// and when the returned timeout expires.
    pub fn poll(&self) -> Option<Duration> {
        self.hosted.poll()
    }

    /// Waits until an asynchronous device has returned its requests. To pause a VM, stop the vCPUs
    /// and the I/O thread, and then call this. The device accesses no memory until the next poll.
    pub fn drain(&self) {
        self.hosted.drain(Registers::allows_dma);
    }

    /// Calls `work` with the device and backend, as soon as no other thread uses them. If that
    /// gives the device work, call [`poll`](Self::poll) afterwards.
    pub fn with<T>(&self, work: impl FnOnce(&mut D, &mut B) -> T) -> T {
        self.hosted.with(work)
    }
}

impl Registers for PciRegisters {
    type Memory = DmaMemory<Ram>;

    fn transport(&mut self) -> &mut HostTransport<Self::Memory> {
        self.pci.transport_mut()
    }

    fn allows_dma(&self) -> bool {
        self.config.is_bus_master()
    }

    fn deliver_interrupts(&mut self) {
        let send = &mut |message| self.slot.send_msi(message);
        let level = self.pci.interrupt(&self.config, send);
        self.config.set_interrupt_status(level);
        self.slot.set_intx(self.config.intx());
    }
}

impl<D: Device<B> + Send, B: Send> PciDevice for VirtioFunction<D, B> {
    fn bdf(&self) -> Bdf {
        self.slot.bdf()
    }

    fn read_config(&self, offset: u16, data: &mut [u8]) {
        self.hosted.access(|registers, device| {
            (registers.pci).read_window(offset, &mut registers.config, device);
            registers.config.read(offset, data);
        });
    }

    fn write_config(&self, offset: u16, data: &[u8]) {
        let has_ended_dma = self.hosted.write(|registers, device| {
            let allowed_dma = registers.allows_dma();
            registers.config.write(offset, data);
            (registers.pci).write_window(offset, &registers.config, device);
            allowed_dma && !registers.allows_dma()
        });
        // The guest may reuse the buffers as soon as this write returns, as it does for kexec.
        if has_ended_dma {
            self.hosted.drain(|registers| !registers.allows_dma());
        }
    }

    fn bar(&self, index: usize) -> Option<Bar> {
        self.hosted.state.lock().registers.config.bar(index)
    }

    fn read_bar(&self, _: usize, offset: u64, data: &mut [u8]) {
        (self.hosted).access(|registers, device| registers.pci.read(offset, data, device));
    }

    fn write_bar(&self, _: usize, offset: u64, data: &[u8]) {
        (self.hosted).write(|registers, device| registers.pci.write(offset, data, device));
    }

    fn doorbells(&self) -> &[Doorbell] {
        &self.doorbells
    }
}

impl<D, B> fmt::Debug for VirtioFunction<D, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("VirtioFunction").field(&self.slot).finish()
    }
}
