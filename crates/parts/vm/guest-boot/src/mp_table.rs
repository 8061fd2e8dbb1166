//! The MP table (`MultiProcessor` Specification 1.4, chapter 4), in which kernels without ACPI find
//! processors and interrupts.

use crate::acpi::PciRoot;
use crate::layout::{IOAPIC, IOAPIC_ID, LAPIC, SCI, pci_interrupt};

/// Returns the floating pointer structure and the configuration table for memory at `address`.
pub(crate) fn mp_table(
    address: u32,
    processors: u8,
    identity: (u32, u32),
    pci: PciRoot,
) -> Vec<u8> {
    let pointer_length = 16;
    let mut table = vec![0; HEADER];
    let mut entries = 0_u16;
    let mut add = |entry: &[u8]| {
        table.extend_from_slice(entry);
        entries += 1;
    };
    for id in 0..processors {
        add(&processor_entry(id, identity));
    }
    let functions: Vec<_> = match pci {
        PciRoot::Shown => (0..32)
            .filter_map(|slot| Some((slot, pci_interrupt(slot)?)))
            .collect(),
        PciRoot::Hidden => Vec::new(),
    };
    let isa = u8::from(pci == PciRoot::Shown);
    if pci == PciRoot::Shown {
        add(b"\x01\x00PCI   ");
    }
    add(&[1, isa, b'I', b'S', b'A', b' ', b' ', b' ']);
    let [a, b, c, d] = address_to_u32(IOAPIC).to_le_bytes();
    add(&[2, IOAPIC_ID, IOAPIC_VERSION, ENABLED, a, b, c, d]);
    for &(slot, irq) in &functions {
        add(&io_interrupt_entry(ACTIVE_HIGH | LEVEL, 0, slot << 2, irq));
    }
    for irq in (0..16).filter(|&irq| irq != CASCADE) {
        if functions.iter().all(|&(_, taken)| taken != irq) {
            let flags = if irq == SCI { ACTIVE_HIGH | LEVEL } else { 0 };
            add(&io_interrupt_entry(
                flags,
                isa,
                irq,
                if irq == 0 { 2 } else { irq },
            ));
        }
    }
    // Add the local interrupt entries: the 8259A pair on LINT0 of the first processor, and NMI on
    // LINT1 of every processor.
    add(&[4, EXTERNAL, 0, 0, isa, 0, 0, 0]);
    add(&[4, NMI, 0, 0, isa, 0, 0xff, 1]);

    let length = u16::try_from(table.len()).expect("a few hundred bytes");
    table[..4].copy_from_slice(b"PCMP");
    table[4..6].copy_from_slice(&length.to_le_bytes());
    table[6] = REVISION;
    table[8..28].copy_from_slice(b"SOFTMETLMACHINE     ");
    table[34..36].copy_from_slice(&entries.to_le_bytes());
    table[36..40].copy_from_slice(&address_to_u32(LAPIC).to_le_bytes());
    table[7] = zero_sum_checksum(&table);

    let mut pointer = b"_MP_".to_vec();
    pointer.extend((address + pointer_length).to_le_bytes());
    pointer.extend([1, REVISION, 0, 0, 0, 0, 0, 0]);
    pointer[10] = zero_sum_checksum(&pointer);
    pointer.extend(table);
    pointer
}

fn processor_entry(id: u8, (signature, features): (u32, u32)) -> [u8; 20] {
    let flags = ENABLED | if id == 0 { BOOTSTRAP } else { 0 };
    let mut entry = [0; 20];
    entry[..4].copy_from_slice(&[0, id, LAPIC_VERSION, flags]);
    entry[4..8].copy_from_slice(&signature.to_le_bytes());
    entry[8..12].copy_from_slice(&features.to_le_bytes());
    entry
}

/// Describes the connection of a bus interrupt to a pin of the I/O APIC.
fn io_interrupt_entry(flags: u8, bus: u8, source: u8, pin: u8) -> [u8; 8] {
    [3, 0, flags, 0, bus, source, IOAPIC_ID, pin]
}

/// Returns the checksum that makes the sum zero.
fn zero_sum_checksum(bytes: &[u8]) -> u8 {
    let sum = bytes
        .iter()
        .fold(0, |sum: u8, &byte| sum.wrapping_add(byte));
    sum.wrapping_neg()
}

fn address_to_u32(address: u64) -> u32 {
    u32::try_from(address).expect("controllers lie below 4 GiB")
}

const HEADER: usize = 44;
const REVISION: u8 = 4;
const LAPIC_VERSION: u8 = 0x14;
const IOAPIC_VERSION: u8 = 0x20;
const ENABLED: u8 = 1 << 0;
const BOOTSTRAP: u8 = 1 << 1;
const ACTIVE_HIGH: u8 = 0b01;
const LEVEL: u8 = 0b11 << 2;
const NMI: u8 = 1;
const EXTERNAL: u8 = 3;
/// The IRQ through which the second 8259A is cascaded to the first.
const CASCADE: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mp_table_lists_all_cpus() {
        let bytes = mp_table(0xf_0000, 3, (0, 0), PciRoot::Shown);
        let (pointer, table) = bytes.split_at(16);
        assert_eq!(
            (&pointer[..4], zero_sum_checksum(pointer)),
            (&b"_MP_"[..], 0)
        );
        assert_eq!(pointer[4..8], 0xf_0010_u32.to_le_bytes());
        assert_eq!((&table[..4], zero_sum_checksum(table)), (&b"PCMP"[..], 0));
        assert_eq!(
            usize::from(table[4]) | usize::from(table[5]) << 8,
            table.len()
        );
        let mut at = HEADER;
        let mut found = Vec::new();
        while at < table.len() {
            let length = if table[at] == 0 { 20 } else { 8 };
            found.push(&table[at..at + length]);
            at += length;
        }
        assert_eq!(found.len(), usize::from(table[34]));
        let processors: Vec<_> = found.iter().filter(|entry| entry[0] == 0).collect();
        let shown: Vec<_> = processors
            .iter()
            .map(|entry| (entry[1], entry[3]))
            .collect();
        assert_eq!(shown, [(0, 3), (1, 1), (2, 1)]);
        // The timer is routed to pin 2, and INTA# of PCI slot 3 to pin 11, which no ISA interrupt
        // uses.
        assert!(found.contains(&&[3, 0, 0, 0, 1, 0, IOAPIC_ID, 2][..]));
        assert!(found.contains(&&[3, 0, 13, 0, 0, 3 << 2, IOAPIC_ID, 11][..]));
        assert_eq!(
            found
                .iter()
                .filter(|entry| entry[0] == 3 && entry[7] == 11)
                .count(),
            27,
            "devices of the PCI bus, and none of ISA's"
        );
    }
}
