//! ACPI and MP tables that describe the machine to the guest.

use guest_boot::{AcpiTables, PciRoot};
use pc_board::{APIC_TIMER_HZ, TSC_HZ};
use vtd::Capabilities;
use x86_dbt::cpuid::CRYSTAL_HZ;
use x86_dbt::{Cpuid, Features, Vendor};

/// Builds the tables for `processors` vCPUs and an optional IOMMU, as an image to load at
/// [`ACPI_TABLES`](crate::boot::layout::ACPI_TABLES). The RSDP comes first; the MP table is at
/// [`MP_TABLE`](crate::boot::layout::MP_TABLE).
#[must_use]
pub fn acpi_tables(processors: u8, pci: PciRoot, iommu: Option<&Capabilities>) -> Vec<u8> {
    describe(processors, pci, iommu).bytes()
}

/// Like [`acpi_tables`], but returns tables that can still be extended with
/// [`AcpiTables::with_generation_id`] or [`AcpiTables::with_table`].
#[must_use]
pub fn describe(processors: u8, pci: PciRoot, iommu: Option<&Capabilities>) -> AcpiTables {
    let cpuid = Cpuid::new(Vendor::Amd, Features::DEFAULT, TSC_HZ);
    let [_, _, _, features] = cpuid.leaf(1, 0, 0);
    pc_board::describe(processors, pci, iommu).with_processor(cpuid.signature(), features)
}

const _: () = assert!(
    APIC_TIMER_HZ == CRYSTAL_HZ as u64,
    "the processor tells guests how fast the board's APIC timers count"
);
