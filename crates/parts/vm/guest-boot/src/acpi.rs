//! The ACPI tables of a PC: RSDP, XSDT, FADT, FACS, DSDT and MADT; followed by the MP table, their
//! predecessor.
//!
//! Reference: ACPI 6.5, chapter 5.

mod dsdt;
mod firmware;

use acpi_tables::Aml;
use acpi_tables::facs::FACS;
use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::gas::{self, AccessSize, GAS};
use acpi_tables::madt::{EnabledStatus, IoApic, ProcessorLocalApic};
use acpi_tables::mcfg::MCFG;
use acpi_tables::rsdp::Rsdp;
use acpi_tables::sdt::Sdt;
use acpi_tables::xsdt::XSDT;

use crate::layout::{
    ACPI_PM, ACPI_PM_CONTROL, ACPI_PM_GPE0, ACPI_PM_TIMER, ACPI_TABLES, CMOS_CENTURY,
    GENERATION_EVENTS, GENERATION_ID, IOAPIC, IOAPIC_ID, LAPIC, MP_TABLE, PCI_CONFIGURATION,
    RESET_PORT, RESET_VALUE, SCI,
};
use crate::mp_table::mp_table;

/// Whether the tables describe a PCI bus. Otherwise no operating system looks for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PciRoot {
    /// No PCI bus is described.
    Hidden,
    /// The PCI bus is described, with the interrupts of its devices.
    Shown,
}

/// The tables of a PC: ACPI's, and the MP table for kernels without ACPI.
#[derive(Clone, Debug)]
pub struct AcpiTables {
    processors: u8,
    pci: PciRoot,
    /// CPUID leaf 1 of the processors: EAX and EDX.
    identity: (u32, u32),
    more: Vec<Vec<u8>>,
    has_generation_id: bool,
    has_ecam: bool,
}

impl AcpiTables {
    /// The OEM id, also for tables that are created elsewhere.
    pub const OEM: [u8; 6] = *b"SOFTMT";
    /// The OEM table id.
    pub const OEM_TABLE: [u8; 8] = *b"SOFTMACH";

    /// Creates tables for a machine with this number of processors and no PCI bus.
    #[must_use]
    pub fn new(processors: u8) -> Self {
        Self {
            processors,
            pci: PciRoot::Hidden,
            identity: (0, 0),
            more: Vec::new(),
            has_generation_id: false,
            has_ecam: false,
        }
    }

    /// Sets whether a PCI bus is described.
    #[must_use]
    pub fn with_pci(self, pci: PciRoot) -> Self {
        Self { pci, ..self }
    }

    /// Sets the processor's identification in the MP table: EAX and EDX of CPUID leaf 1.
    #[must_use]
    pub fn with_processor(self, signature: u32, features: u32) -> Self {
        let identity = (signature, features);
        Self { identity, ..self }
    }

    /// Adds a VM generation ID at [`GENERATION_ID`]. A changed value, announced by an ACPI event,
    /// means that this machine was cloned or rolled back. Linux and Windows then reseed their RNGs.
    #[must_use]
    pub fn with_generation_id(self) -> Self {
        let has_generation_id = true;
        Self {
            has_generation_id,
            ..self
        }
    }

    /// Announces that configuration space is also accessible as memory, starting at
    /// [`PCI_CONFIGURATION`], so that extended capabilities such as SR-IOV are found. For machines
    /// with a PCI bus.
    #[must_use]
    pub fn with_ecam(self) -> Self {
        let has_ecam = true;
        Self { has_ecam, ..self }
    }

    /// Adds a complete table, such as a DMAR.
    #[must_use]
    pub fn with_table(mut self, table: Vec<u8>) -> Self {
        self.more.push(table);
        self
    }

    /// Returns all tables as an image to load at [`ACPI_TABLES`], with the RSDP first. The MP table
    /// is at [`MP_TABLE`].
    ///
    /// # Panics
    ///
    /// If the ACPI tables do not fit into the 64 KiB below the MP table.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        let (processors, pci) = (self.processors, self.pci);
        let mut image = vec![0; 64];
        let facs = append_table(&mut image, &encode_aml(&FACS::new()));
        let dsdt = append_table(&mut image, self.dsdt().as_slice());
        let events = if self.has_generation_id {
            GENERATION_EVENTS
        } else {
            ACPI_PM + ACPI_PM_GPE0
        };
        let fadt = append_table(&mut image, &fadt(facs, dsdt, events));
        let madt = append_table(&mut image, madt(processors, pci).as_slice());
        let mut xsdt = XSDT::new(Self::OEM, Self::OEM_TABLE, 1);
        xsdt.add_entry(fadt);
        xsdt.add_entry(madt);
        if self.has_ecam {
            xsdt.add_entry(append_table(&mut image, &mcfg()));
        }
        for table in &self.more {
            xsdt.add_entry(append_table(&mut image, table));
        }
        let xsdt = append_table(&mut image, &encode_aml(&xsdt));
        let rsdp = encode_aml(&Rsdp::new(Self::OEM, xsdt));
        image[..rsdp.len()].copy_from_slice(&rsdp);
        let room = usize::try_from(MP_TABLE - ACPI_TABLES).expect("64 KiB");
        let id = usize::try_from(GENERATION_ID - ACPI_TABLES).expect("60 KiB");
        let free = if self.has_generation_id { id } else { room };
        assert!(image.len() <= free, "ACPI tables of {} bytes", image.len());
        image.resize(room, 0);
        let address = u32::try_from(MP_TABLE).expect("below 1 MiB");
        image.extend(mp_table(address, processors, self.identity, pci));
        image
    }
}

/// Appends a table at the next multiple of 64, as required for the FACS, and returns its address.
fn append_table(image: &mut Vec<u8>, table: &[u8]) -> u64 {
    image.resize(image.len().next_multiple_of(64), 0);
    let at = ACPI_TABLES + u64::try_from(image.len()).expect("tables are small");
    image.extend_from_slice(table);
    at
}

fn fadt(facs: u64, dsdt: u64, events: u16) -> Vec<u8> {
    let low = |address: u64| u32::try_from(address).expect("tables lie below 1 MiB");
    let block = |offset: u16| u32::from(ACPI_PM + offset);
    let mut fadt = FADTBuilder::new(AcpiTables::OEM, AcpiTables::OEM_TABLE, 1)
        .firmware_ctrl_32(low(facs))
        .dsdt_32(low(dsdt))
        .flag(Flags::Wbinvd)
        .flag(Flags::ProcC1)
        .flag(Flags::SlpButton)
        .flag(Flags::FixRtc)
        .flag(Flags::TmrValExt)
        .flag(Flags::ResetRegSup)
        .gpe_info(events.into(), 0, 4, 0, 0);
    fadt.sci_int = u16::from(SCI).into();
    fadt.pm1a_evt_blk = block(0).into();
    fadt.pm1_evt_len = 4;
    fadt.pm1a_cnt_blk = block(ACPI_PM_CONTROL).into();
    fadt.pm1_cnt_len = 2;
    fadt.pm_tmr_blk = block(ACPI_PM_TIMER).into();
    fadt.pm_tmr_len = 4;
    // Declare that C2 and C3 are unsupported, which ACPI encodes as latencies above 100 and 1000.
    fadt.p_lvl2_lat = 101.into();
    fadt.p_lvl3_lat = 1001.into();
    fadt.century = CMOS_CENTURY;
    fadt.iapc_boot_arch = (LEGACY_DEVICES | HAS_8042 | VGA_NOT_PRESENT).into();
    fadt.reset_reg = GAS::new(
        gas::AddressSpace::SystemIo,
        8,
        0,
        AccessSize::ByteAccess,
        RESET_PORT.into(),
    );
    fadt.reset_value = RESET_VALUE;
    encode_aml(&fadt.finalize())
}

fn madt(processors: u8, pci: PciRoot) -> Sdt {
    let low = |address: u64| u32::try_from(address).expect("below 4 GiB");
    let mut madt = Sdt::new(*b"APIC", 44, 5, AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
    madt.write_u32(36, low(LAPIC));
    madt.write_u32(40, PCAT_COMPAT);
    for id in 0..processors {
        let enabled = EnabledStatus::Enabled;
        madt.append_slice(&encode_aml(&ProcessorLocalApic::new(id, id, enabled)));
    }
    madt.append_slice(&encode_aml(&IoApic::new(IOAPIC_ID, low(IOAPIC), 0)));
    // Route the timer's IRQ 0 to pin 2, and declare the SCI level-triggered and active high.
    madt.append_slice(&source_override(0, 2, 0));
    madt.append_slice(&source_override(SCI, SCI, ACTIVE_HIGH | LEVEL));
    if pci == PciRoot::Shown {
        let flags = ACTIVE_HIGH | LEVEL;
        for irq in [5, 11] {
            madt.append_slice(&source_override(irq, irq, flags));
        }
    }
    madt.append_slice(&local_apic_nmi());
    madt
}

/// Interrupt source override structure, 5.2.12.5.
fn source_override(irq: u8, pin: u8, flags: u16) -> [u8; 10] {
    let [low, high] = flags.to_le_bytes();
    [2, 10, 0, irq, pin, 0, 0, 0, low, high]
}

/// Local APIC NMI structure, 5.2.12.7: LINT1 of every processor.
fn local_apic_nmi() -> [u8; 6] {
    [4, 6, 0xff, 0, 0, 1]
}

/// Builds the MCFG table, which gives the address of the memory-mapped configuration space of bus 0
/// (PCI Firmware 3.3, 4.1.2).
fn mcfg() -> Vec<u8> {
    let mut mcfg = MCFG::new(AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
    mcfg.add_ecam(PCI_CONFIGURATION.into(), 0, 0, 0);
    encode_aml(&mcfg)
}

fn encode_aml(table: &dyn Aml) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.to_aml_bytes(&mut bytes);
    bytes
}

// Bits of the FADT's IAPC_BOOT_ARCH field (table 5.10).
const LEGACY_DEVICES: u16 = 1 << 0;
const HAS_8042: u16 = 1 << 1;
const VGA_NOT_PRESENT: u16 = 1 << 2;
/// The MADT flag which says that the machine also has two 8259A PICs (table 5.20).
const PCAT_COMPAT: u32 = 1 << 0;
// The polarity and trigger mode flags of an interrupt source override (table 5.26, MPS INTI flags).
const ACTIVE_HIGH: u16 = 0b01;
const LEVEL: u16 = 0b11 << 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn with_a_table(processors: u8) -> Vec<u8> {
        let dmar = Sdt::new(*b"DMAR", 48, 1, AcpiTables::OEM, AcpiTables::OEM_TABLE, 1);
        let tables = AcpiTables::new(processors).with_pci(PciRoot::Shown);
        tables.with_table(dmar.as_slice().to_vec()).bytes()
    }

    fn u32_at(bytes: &[u8], at: usize) -> u32 {
        u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
    }

    /// Reads the table at a physical address as a guest would, taking the length from its header.
    fn table(image: &[u8], address: u64) -> &[u8] {
        let at = usize::try_from(address - ACPI_TABLES).unwrap();
        let length = usize::try_from(u32_at(image, at + 4)).unwrap();
        &image[at..at + length]
    }

    fn sum(bytes: &[u8]) -> u8 {
        bytes
            .iter()
            .fold(0, |sum: u8, &byte| sum.wrapping_add(byte))
    }

    #[test]
    fn all_tables_are_reachable_with_valid_checksums() {
        let image = with_a_table(1);
        assert_eq!(&image[..8], b"RSD PTR ");
        assert_eq!((sum(&image[..20]), sum(&image[..36])), (0, 0));
        let xsdt = table(&image, u64::from(u32_at(&image, 24)));
        assert_eq!((&xsdt[..4], sum(xsdt)), (&b"XSDT"[..], 0));
        let names: Vec<_> = xsdt[36..]
            .chunks(8)
            .map(|entry| table(&image, u64::from_le_bytes(entry.try_into().unwrap())))
            .inspect(|table| assert_eq!(sum(table), 0))
            .map(|table| std::str::from_utf8(&table[..4]).unwrap())
            .collect();
        assert_eq!(names, ["FACP", "APIC", "DMAR"]);
    }

    #[test]
    fn fadt_points_to_facs_dsdt_and_pm_registers() {
        let image = with_a_table(1);
        let xsdt = table(&image, u64::from(u32_at(&image, 24)));
        let fadt = table(&image, u64::from(u32_at(xsdt, 36)));
        assert_eq!(&table(&image, u32_at(fadt, 36).into())[..4], b"FACS");
        let dsdt = table(&image, u32_at(fadt, 40).into());
        assert_eq!((&dsdt[..4], sum(dsdt)), (&b"DSDT"[..], 0));
        assert_eq!(u32_at(fadt, 56), 0x600);
        assert_eq!(u32_at(fadt, 64), 0x604);
        assert_eq!(u32_at(fadt, 76), 0x608);
        assert_eq!((fadt[108], fadt[128]), (0x32, 6));
    }

    #[test]
    fn the_madt_lists_every_processor() {
        let image = AcpiTables::new(4).bytes();
        let xsdt = table(&image, u64::from(u32_at(&image, 24)));
        let madt = table(&image, u64::from(u32_at(xsdt, 44)));
        assert_eq!((&madt[..4], sum(madt)), (&b"APIC"[..], 0));
        // Processor local APIC structure, 5.2.12.2: type, length, processor, id, enabled.
        let listed: Vec<_> = madt[44..].chunks(8).take(4).collect();
        let expected = [0u8, 1, 2, 3].map(|id| [0, 8, id, id, 1, 0, 0, 0]);
        assert_eq!(listed, expected);
    }

    #[test]
    fn vm_generation_id_adds_acpi_device_and_gpe_block() {
        let image = AcpiTables::new(1).with_generation_id().bytes();
        let xsdt = table(&image, u64::from(u32_at(&image, 24)));
        let fadt = table(&image, u64::from(u32_at(xsdt, 36)));
        assert_eq!((u32_at(fadt, 80), fadt[92]), (0x620, 4));
        let dsdt = table(&image, u32_at(fadt, 40).into());
        let has = |text: &[u8]| dsdt.windows(text.len()).any(|bytes| bytes == text);
        assert!(has(b"VMGENCTR") && has(b"_E05"));
        // ADDR is a package of two double words.
        assert!(has(b"ADDR\x12\x08\x02\x0c\0\xf0\x0e\0\0"), "{dsdt:02x?}");
        let without = AcpiTables::new(1).bytes();
        assert_eq!(
            without.len(),
            image.len(),
            "the same to all that do not ask"
        );
    }

    #[test]
    fn ecam_has_mcfg_and_reserved_range() {
        let tables = AcpiTables::new(1).with_pci(PciRoot::Shown);
        let image = tables.clone().with_ecam().bytes();
        let xsdt = table(&image, u64::from(u32_at(&image, 24)));
        let mcfg = table(&image, u64::from(u32_at(xsdt, 52)));
        assert_eq!((&mcfg[..4], sum(mcfg), mcfg.len()), (&b"MCFG"[..], 0, 60));
        // Check the base address. The segment, the first bus and the last bus are all 0.
        assert_eq!((u32_at(mcfg, 44), u32_at(mcfg, 52)), (0xd000_0000, 0));
        let reserved = [0x86, 9, 0, 1, 0, 0, 0, 0xd0, 0, 0, 0x10, 0];
        let has = |image: &[u8]| image.windows(12).any(|bytes| bytes == reserved);
        assert!(has(&image) && !has(&tables.bytes()));
    }

    #[test]
    fn the_tables_fit_below_1_mib() {
        assert!(with_a_table(8).len() < 0x2_0000);
    }
}
