//! The PC's address and IRQ map: the layout of `guest-boot`, plus device addresses.

pub use pc_platform::layout::*;

/// The IOMMU's conventional base address, which guests that ignore the DMAR table assume.
pub const IOMMU: u64 = 0xfed9_0000;
/// The size of the IOMMU's register region.
pub const IOMMU_LENGTH: u64 = 0x1000;
/// The I/O APIC's requester ID: 00:04.0. It matches the optional `edu` device, because test guests
/// expect that device's INTx interrupts to carry its own ID.
pub const IOAPIC_SOURCE: u16 = (EDU_SLOT as u16) << 3;

/// Device number of the network adapter on PCI bus 0.
pub const NETWORK_SLOT: u8 = 3;
/// The NIC's initial MMIO address.
pub const NETWORK_MEMORY: u32 = 0xfeb0_0000;
/// The NIC's initial port address.
pub const NETWORK_PORTS: u16 = 0xc000;
/// The NIC's INTA# line.
pub const NETWORK_IRQ: u8 = 11;
/// The `edu` test device's PCI device number.
pub const EDU_SLOT: u8 = 4;
/// The `edu` device's initial MMIO address.
pub const EDU_MEMORY: u32 = 0xfe00_0000;
/// The `edu` device's INTA# line.
pub const EDU_IRQ: u8 = 10;
/// The assigned device's PCI device number.
pub const ASSIGNED_SLOT: u8 = 5;
/// The assigned device's INTA# line.
pub const ASSIGNED_IRQ: u8 = 5;
/// The allocation range for the assigned device's memory BARs.
pub const ASSIGNED_MEMORY: std::ops::Range<u64> = 0xe000_0000..0xfe00_0000;
/// The allocation range for the assigned device's I/O BARs.
pub const ASSIGNED_PORTS: std::ops::Range<u64> = 0xd000..0x1_0000;
/// The allocation range for all other memory BARs.
pub const SLOT_MEMORY: std::ops::Range<u64> = 0xfe10_0000..0xfeb0_0000;
/// The allocation range for all other I/O BARs.
pub const SLOT_PORTS: std::ops::Range<u64> = 0xc100..0xd000;
/// The INTA# line that all other functions share.
pub const SLOT_IRQ: u8 = NETWORK_IRQ;

#[cfg(test)]
mod tests {
    use super::*;
    use pc_devices::{AcpiPm, Mc146818, ResetControl};

    #[test]
    fn acpi_constants_match_devices() {
        assert_eq!(pci_interrupt(NETWORK_SLOT), Some(NETWORK_IRQ));
        assert_eq!(pci_interrupt(ASSIGNED_SLOT), Some(ASSIGNED_IRQ));
        assert_eq!(pci_interrupt(6), Some(SLOT_IRQ));
        let control = (ACPI_PM_CONTROL, ACPI_PM_TIMER, ACPI_PM_GPE0);
        assert_eq!(
            control,
            (AcpiPm::PM1A_CONTROL, AcpiPm::PM_TIMER, AcpiPm::GPE0)
        );
        #[cfg(feature = "iommu")]
        assert_eq!(IOMMU_LENGTH, vtd::registers::LENGTH);
        assert_eq!(CMOS_CENTURY, Mc146818::CENTURY);
        assert_eq!(RESET_PORT, ResetControl::PORTS[0].0);
        assert_eq!(RESET_VALUE, ResetControl::RESET_VALUE);
    }
}
