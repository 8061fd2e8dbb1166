//! Reads the VM generation ID. The VMM changes these 16 bytes whenever the VM is cloned or restored
//! to an earlier state.
//!
//! See Microsoft's Virtual Machine Generation ID (2012). The ID's address is given in AML code in
//! the ACPI tables. This module searches the AML for the name instead of interpreting it.
#![expect(unsafe_code, reason = "reads what the machine writes to memory")]

use core::ptr::with_exposed_provenance;
use core::sync::atomic::{AtomicUsize, Ordering};

use crate::start;

/// The address of the VM generation ID; 0 if the machine has none.
static ID_ADDRESS: AtomicUsize = AtomicUsize::new(0);

/// Searches the machine's ACPI tables for the VM generation ID.
pub(super) fn init() {
    let id_address = start::acpi_tables()
        .filter(|table| matches!(table.first_chunk(), Some(b"DSDT" | b"SSDT")))
        .find_map(find_id_address)
        .and_then(|address| start::physical_to_virtual(address, 16));
    ID_ADDRESS.store(id_address.unwrap_or(0), Ordering::Relaxed);
}

/// Returns the current VM generation ID, or zeros if the machine has none.
pub(super) fn current_id() -> [u8; 16] {
    match ID_ADDRESS.load(Ordering::Relaxed) {
        0 => [0; 16],
        // SAFETY: according to the machine's tables the ID exists, and it is mapped. The VMM writes
        // it only while this processor is stopped.
        id_address => unsafe { with_exposed_provenance::<[u8; 16]>(id_address).read_volatile() },
    }
}

/// Finds the `ADDR` package of the generation ID device, which holds the low and high halves of the
/// address. An `ADDR` method is not supported.
fn find_id_address(table: &[u8]) -> Option<u64> {
    let device = bytes_after(table, b"VM_Gen_Counter")?;
    // A package starts with its opcode, its length (one byte for a short package) and its element
    // count. See ACPI 6.5, 20.2.5.4.
    let [0x12, _, 2, halves @ ..] = bytes_after(device, b"ADDR")? else {
        return None;
    };
    let (low, rest) = parse_aml_integer(halves)?;
    let (high, _) = parse_aml_integer(rest)?;
    Some(low | high << 32)
}

/// Returns the bytes after the first occurrence of `name`.
fn bytes_after<'a>(bytes: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let at = bytes.windows(name.len()).position(|part| part == name)?;
    Some(&bytes[at + name.len()..])
}

/// Decodes an AML integer of up to 32 bits, and returns it with the remaining bytes. See ACPI 6.5,
/// 20.2.3.
fn parse_aml_integer(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (&operator, rest) = bytes.split_first()?;
    let length = match operator {
        0 | 1 => return Some((operator.into(), rest)),
        0x0a => 1,
        0x0b => 2,
        0x0c => 4,
        _ => return None,
    };
    let (digits, rest) = rest.split_at_checked(length)?;
    let number = digits.iter().rev();
    Some((
        number.fold(0, |number, &digit| number << 8 | u64::from(digit)),
        rest,
    ))
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::find_id_address;

    fn table(address: &[u8]) -> Vec<u8> {
        [b"DSDT....\x08_DDN\x0dVM_Gen_Counter\0\x08ADDR", address].concat()
    }

    #[test]
    fn aml_address_package_is_parsed() {
        let read = |address: &[u8]| find_id_address(&table(address));
        assert_eq!(
            read(&[0x12, 8, 2, 0x0c, 0, 0xf0, 0x0e, 0, 0]),
            Some(0xe_f000)
        );
        assert_eq!(
            read(&[0x12, 8, 2, 0x0b, 1, 2, 0x0a, 3]),
            Some(0x3_0000_0201)
        );
        for wrong in [
            &[][..],
            &[0x12],
            &[0x12, 8, 2, 0x0c, 0],
            &[0x12, 8, 3, 0, 0, 0],
            &[0x14, 8, 2, 0, 0],
        ] {
            assert_eq!(read(wrong), None, "{wrong:?}");
        }
        assert_eq!(find_id_address(b"DSDT ADDR\x12\x08\x02\0\0"), None);
    }
}
