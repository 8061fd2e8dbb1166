//! The addresses, ports and interrupts on which a board and a kernel loader must agree.

/// RAM below this address is contiguous from zero; the rest continues at 4 GiB.
pub const LOW_RAM_END: u64 = 0xc000_0000;
/// The I/O APIC.
pub const IOAPIC: u64 = 0xfec0_0000;
/// The id of the I/O APIC.
pub const IOAPIC_ID: u8 = 1;
/// First port of the ACPI power-management block.
pub const ACPI_PM: u16 = 0x600;
/// Port of the general-purpose events in machines with a generation id: status and enable, two
/// bytes each.
pub const GENERATION_EVENTS: u16 = 0x620;
/// The event that announces a new generation id.
pub const GENERATION_EVENT: u8 = 5;
/// The generation id, 16 bytes, on its own page between the ACPI tables and the MP table.
pub const GENERATION_ID: u64 = 0xe_f000;
/// The system control interrupt.
pub const SCI: u8 = 9;
/// The `SLP_TYP` for power off, as defined in the DSDT.
pub const S5_SLEEP_TYPE: u8 = 5;
/// First port of the serial port, and its interrupt.
pub const COM1: u16 = 0x3f8;
/// Address of the memory-mapped configuration space (ECAM), in machines that have it: 4 KiB per
/// function of bus 0.
pub const PCI_CONFIGURATION: u32 = 0xd000_0000;
/// The size of the ECAM region in bytes.
pub const PCI_CONFIGURATION_LENGTH: u32 = 1 << 20;

/// The address of RAM beyond the first [`LOW_RAM_END`] bytes, above the device window.
pub const HIGH_RAM: u64 = 1 << 32;
/// The end of conventional memory, followed by the EBDA, video memory and ROMs of a PC.
pub const CONVENTIONAL_END: u64 = 0x9_fc00;
/// The ACPI tables, found by scanning from `0xe_0000` (ACPI 6.5, 5.2.5.1).
pub const ACPI_TABLES: u64 = 0xe_0000;
/// The MP table, found by scanning from here (`MultiProcessor` Specification 1.4, chapter 4).
pub const MP_TABLE: u64 = 0xf_0000;
/// The start of extended memory.
pub const HIGH_MEMORY: u64 = 0x10_0000;
/// The local APIC after reset.
pub const LAPIC: u64 = 0xfee0_0000;

/// The descriptor table required by the boot protocol.
pub const BOOT_GDT: u64 = 0x500;
/// PVH start information, its module list and its memory map.
pub const PVH_START_INFO: u64 = 0x6000;
/// The zero page.
pub const ZERO_PAGE: u64 = 0x7000;
/// The `setup_data` of the zero page: a seed for Linux.
pub const SETUP_DATA: u64 = 0x1_0000;
/// Identity page tables: one PML4, one page of directory pointers, four page directories.
pub const BOOT_PAGE_TABLES: u64 = 0x9000;
/// The kernel command line.
pub const COMMAND_LINE: u64 = 0x2_0000;
/// The Multiboot information, module list and memory map, followed one page later by the command
/// line. They are placed above the load addresses of small kernels.
pub const MULTIBOOT_INFO: u64 = 0x8_0000;
/// The command lines of a kernel's modules, up to [`CONVENTIONAL_END`].
pub const MODULE_TEXTS: u64 = 0x9_2000;
/// Maximum length of a command line in bytes, without its terminating zero.
pub const COMMAND_LINE_MAX: usize = 0xffff;

/// Offset of the control register in the ACPI PM register block.
pub const ACPI_PM_CONTROL: u16 = 4;
/// Offset of the timer in the ACPI PM register block.
pub const ACPI_PM_TIMER: u16 = 8;
/// Offset of the general-purpose event registers in the ACPI PM register block.
pub const ACPI_PM_GPE0: u16 = 12;
/// The port of the reset register.
pub const RESET_PORT: u16 = 0xcf9;
/// The value that resets the machine.
pub const RESET_VALUE: u8 = 0x06;
/// The CMOS address of the century.
pub const CMOS_CENTURY: u8 = 0x32;

/// Returns the interrupt for INTA# of a device on PCI bus 0: line 5 for device 5, and line 11 for
/// all others. `None` for device numbers without an interrupt in the tables.
#[must_use]
pub fn pci_interrupt(device: u8) -> Option<u8> {
    match device {
        5 => Some(5),
        3 | 6..32 => Some(11),
        _ => None,
    }
}

/// The address window for the memory of PCI functions.
pub const PCI_MEMORY: std::ops::RangeInclusive<u32> = 0xe000_0000..=0xfebf_ffff;
/// The window for the ports of PCI functions.
pub const PCI_PORTS: std::ops::RangeInclusive<u16> = 0x0d00..=0xffff;

/// An entry of the memory map provided by the firmware.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapEntry {
    /// Start address.
    pub start: u64,
    /// Length in bytes.
    pub size: u64,
    /// Whether the range is RAM for the guest; otherwise it is reserved.
    pub usable: bool,
}

/// Returns the memory map of a PC with `ram` bytes of RAM.
#[must_use]
pub fn memory_map(ram: u64) -> Vec<MapEntry> {
    let entry = |start: u64, end: u64, usable| MapEntry {
        start,
        size: end - start,
        usable,
    };
    let low_end = ram.min(LOW_RAM_END);
    let mut map = vec![
        entry(0, CONVENTIONAL_END.min(low_end), true),
        entry(CONVENTIONAL_END, 0xa_0000, false),
        entry(ACPI_TABLES, HIGH_MEMORY, false),
    ];
    if low_end > HIGH_MEMORY {
        map.push(entry(HIGH_MEMORY, low_end, true));
    }
    if ram > LOW_RAM_END {
        map.push(entry(HIGH_RAM, HIGH_RAM + (ram - LOW_RAM_END), true));
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_ram_is_contiguous_except_legacy_hole() {
        let map = memory_map(256 << 20);
        assert_eq!(map.last().unwrap().start, HIGH_MEMORY);
        let usable: u64 = map
            .iter()
            .filter(|entry| entry.usable)
            .map(|entry| entry.size)
            .sum();
        assert_eq!(usable, (256 << 20) - (HIGH_MEMORY - CONVENTIONAL_END));
    }

    #[test]
    fn large_memory_continues_above_4_gib() {
        let map = memory_map(5 << 30);
        let last = map.last().unwrap();
        assert_eq!((last.start, last.size), (1 << 32, 2 << 30));
    }
}
