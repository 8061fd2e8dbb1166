//! The board's ACPI tables.

use guest_boot::{AcpiTables, PciRoot};
#[cfg(feature = "iommu")]
use vtd::Capabilities;

/// There is no IOMMU without the feature `iommu`.
#[cfg(not(feature = "iommu"))]
type Capabilities = std::convert::Infallible;

/// Builds the ACPI tables for a board with `processors` vCPUs and an optional IOMMU. Extend them
/// with [`AcpiTables::with_generation_id`] or [`AcpiTables::with_table`].
#[must_use]
pub fn describe(processors: u8, pci: PciRoot, iommu: Option<&Capabilities>) -> AcpiTables {
    let tables = AcpiTables::new(processors).with_pci(pci);
    match iommu {
        Some(capabilities) => tables.with_table(dmar_table(capabilities)),
        None => tables,
    }
}

#[cfg(feature = "iommu")]
fn dmar_table(capabilities: &Capabilities) -> Vec<u8> {
    use crate::layout::{IOAPIC_ID, IOAPIC_SOURCE, IOMMU};

    let source = vtd::SourceId(IOAPIC_SOURCE);
    let dmar = vtd::dmar::Dmar::single_unit(capabilities, IOMMU, IOAPIC_ID, source);
    let table = dmar.table(AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
    table.as_slice().to_vec()
}

#[cfg(not(feature = "iommu"))]
fn dmar_table(capabilities: &Capabilities) -> Vec<u8> {
    match *capabilities {}
}
