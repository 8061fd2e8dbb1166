//! Connects a PCI function to the IOMMU, the irqchip and an I/O thread.

use std::fmt;

use pc_platform::layout::pci_interrupt;
use pci_config::{Bdf, MsiMessage};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};
use vtd::{DmaMemory, SourceId};

use crate::{Doorbell, Error, Ram, SplitIrqchip, kvm_error_for_step};

/// Function 0 of a device on bus 0, for implementing [`PciDevice`](crate::PciDevice). Its DMA and
/// its interrupts have the same source id.
pub struct PciSlot {
    number: u8,
    irqchip: SplitIrqchip,
    eventfd: EventFd,
}

impl PciSlot {
    /// Connects device `number`.
    ///
    /// # Errors
    ///
    /// If `guest-boot`'s ACPI tables give it no interrupt line, or an eventfd cannot be created.
    pub fn new(irqchip: &SplitIrqchip, number: u8) -> Result<Self, Error> {
        pci_interrupt(number).ok_or(Error::Slot(number))?;
        Ok(Self {
            number,
            irqchip: irqchip.clone(),
            eventfd: EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)
                .map_err(kvm_error_for_step("create an eventfd"))?,
        })
    }

    /// The function's address.
    #[must_use]
    pub fn bdf(&self) -> Bdf {
        Bdf::from_requester_id(self.source_id().0)
    }

    /// Memory as the function sees it.
    #[must_use]
    pub fn dma_memory(&self) -> DmaMemory<Ram> {
        self.irqchip.iommu().dma_memory(self.source_id())
    }

    /// Sends an MSI, as the guest has programmed it.
    pub fn send_msi(&self, message: MsiMessage) {
        self.irqchip.send_msi(self.source_id(), message);
    }

    /// Sets the level of INTA#. A line that slots share is asserted while any of them asserts it.
    pub fn set_intx(&self, level: bool) {
        self.irqchip.set_intx(self.number, level);
    }

    /// The eventfd on which the I/O thread waits for this function.
    #[must_use]
    pub fn eventfd(&self) -> &EventFd {
        &self.eventfd
    }

    /// Signals the eventfd.
    pub fn wake(&self) {
        // This fails only if the count is at its maximum, and so already signalled.
        let _ = self.eventfd.write(1);
    }

    /// Clears the eventfd. Call this before the work, so that a later signal causes another round.
    pub fn clear_wake(&self) {
        // This fails only if it was not signalled.
        let _ = self.eventfd.read();
    }

    /// A register at `offset` in BAR `bar` that signals the eventfd.
    ///
    /// # Errors
    ///
    /// If the process has too many open files.
    pub fn doorbell(&self, bar: usize, offset: u64) -> Result<Doorbell, Error> {
        let eventfd = self.eventfd.try_clone();
        Ok(Doorbell {
            bar,
            offset,
            eventfd: eventfd.map_err(kvm_error_for_step("duplicate an eventfd"))?,
        })
    }

    fn source_id(&self) -> SourceId {
        SourceId::new(0, self.number, 0)
    }
}

impl fmt::Debug for PciSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PciSlot").field(&self.number).finish()
    }
}

/// A device's clock.
#[cfg(any(feature = "e1000", feature = "virtio"))]
pub(crate) fn nanoseconds_since(start: std::time::Instant) -> u64 {
    start.elapsed().as_nanos().try_into().unwrap_or(u64::MAX)
}
