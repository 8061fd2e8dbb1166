//! ACPI tables for firmware that places them in memory itself, such as SeaBIOS. They are passed as
//! files, along with a loader script (QEMU, `hw/acpi/bios-linker-loader.c`).

use super::AcpiTables;
use crate::layout::{ACPI_TABLES, MP_TABLE};

impl AcpiTables {
    /// Returns files with the names that firmware expects in `fw_cfg`.
    ///
    /// # Panics
    ///
    /// Like [`bytes`](Self::bytes).
    #[must_use]
    pub fn firmware_files(&self) -> Vec<(String, Vec<u8>)> {
        let mut image = self.bytes();
        image.truncate(usize::try_from(MP_TABLE - ACPI_TABLES).unwrap_or(0));
        // Trim the trailing zeros, but keep up to 7 of them, because the last table ends with an
        // address whose upper bytes are 0.
        let end = image.iter().rposition(|&byte| byte != 0);
        image.truncate(end.map_or(0, |end| end + 8));
        let mut script = TableLoader::default();
        script.allocate(TABLES, 64, HIGH_MEMORY);
        script.allocate(RSDP, 16, LOW_MEMORY);
        let xsdt = make_address_relative(&mut image, 24, 8);
        let tables: Vec<usize> = (xsdt + HEADER..xsdt + read_u32_as_usize(&image, xsdt + 4))
            .step_by(8)
            .map(|entry| {
                script.add_pointer(TABLES, entry, 8);
                make_address_relative(&mut image, entry, 8)
            })
            .collect();
        for table in tables.into_iter().chain([xsdt]) {
            if image[table..].starts_with(b"FACP") {
                for (field, size) in FADT_POINTERS {
                    if make_address_relative(&mut image, table + field, size) != 0 {
                        script.add_pointer(TABLES, table + field, size);
                    }
                }
            }
            script.add_checksum(
                TABLES,
                table + 9,
                table,
                read_u32_as_usize(&image, table + 4),
            );
        }
        let rsdp = image[..RSDP_LENGTH].to_vec();
        script.add_pointer(RSDP, 24, 8);
        script.add_checksum(RSDP, 8, 0, 20);
        script.add_checksum(RSDP, 32, 0, RSDP_LENGTH);
        let files = [(RSDP, rsdp), (TABLES, image), (SCRIPT, script.0)];
        files.map(|(name, bytes)| (name.to_owned(), bytes)).into()
    }
}

/// Converts an address in the tables to an offset in their file, and returns it; 0 is left
/// unchanged.
fn make_address_relative(image: &mut [u8], at: usize, size: u8) -> usize {
    let field = &mut image[at..at + usize::from(size)];
    let mut bytes = [0; 8];
    bytes[..field.len()].copy_from_slice(field);
    let place = u64::from_le_bytes(bytes).saturating_sub(ACPI_TABLES);
    field.copy_from_slice(&place.to_le_bytes()[..field.len()]);
    usize::try_from(place).unwrap_or(0)
}

fn read_u32_as_usize(image: &[u8], at: usize) -> usize {
    let bytes = image[at..at + 4].try_into().map_or(0, u32::from_le_bytes);
    usize::try_from(bytes).unwrap_or(0)
}

/// QEMU's table loader script, whose commands have 128 bytes each.
#[derive(Default)]
struct TableLoader(Vec<u8>);

impl TableLoader {
    fn allocate(&mut self, file: &str, alignment: u32, zone: u8) {
        self.push_command(1, &[file], &alignment.to_le_bytes(), &[zone]);
    }

    /// Appends a command that adds the load address of the tables to the pointer at offset `at` of
    /// `file`.
    fn add_pointer(&mut self, file: &str, at: usize, size: u8) {
        self.push_command(2, &[file, TABLES], &to_u32_le_bytes(at), &[size]);
    }

    /// Sets the checksum at `at` so that the bytes add up to 0.
    fn add_checksum(&mut self, file: &str, at: usize, start: usize, length: usize) {
        let range = [to_u32_le_bytes(start), to_u32_le_bytes(length)].concat();
        self.push_command(3, &[file], &to_u32_le_bytes(at), &range);
    }

    fn push_command(&mut self, command: u32, files: &[&str], number: &[u8], rest: &[u8]) {
        let end = self.0.len() + 128;
        self.0.extend(command.to_le_bytes());
        for file in files {
            let next = self.0.len() + 56;
            self.0.extend(file.as_bytes());
            self.0.resize(next, 0);
        }
        self.0.extend(number);
        self.0.extend(rest);
        self.0.resize(end, 0);
    }
}

fn to_u32_le_bytes(number: usize) -> [u8; 4] {
    u32::try_from(number)
        .expect("tables are small")
        .to_le_bytes()
}

const RSDP: &str = "etc/acpi/rsdp";
const TABLES: &str = "etc/acpi/tables";
const SCRIPT: &str = "etc/table-loader";
const HIGH_MEMORY: u8 = 1;
/// The allocation zone for the RSDP, in the low memory where operating systems search for it.
const LOW_MEMORY: u8 = 2;
const RSDP_LENGTH: usize = 36;
const HEADER: usize = 36;
/// The offset and size of the FADT's 32-bit and 64-bit pointers to the FACS and the DSDT.
const FADT_POINTERS: [(usize, u8); 4] = [(36, 4), (40, 4), (132, 8), (140, 8)];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PciRoot;

    /// Executes the loader script as SeaBIOS does in `src/fw/romfile_loader.c`.
    #[test]
    fn table_loader_script_relocates_tables() {
        let tables = AcpiTables::new(2).with_pci(PciRoot::Shown);
        let mut files = tables.firmware_files();
        let (_, script) = files.pop().unwrap();
        let base = 0x7ff_0000_u64;
        let find = |name: &[u8]| {
            let name = name[..56].split(|&byte| byte == 0).next().unwrap();
            usize::from(name != RSDP.as_bytes())
        };
        for command in script.as_chunks::<128>().0 {
            let file = &mut files[find(&command[4..])].1;
            let word = |at: usize| read_u32_as_usize(command, at);
            match command[0] {
                1 => assert!(matches!(command[64], 1 | 2)),
                2 => {
                    assert_eq!(find(&command[60..]), 1, "all point to the tables");
                    let (at, size) = (word(116), usize::from(command[120]));
                    let mut value = [0; 8];
                    value[..size].copy_from_slice(&file[at..at + size]);
                    let value = u64::from_le_bytes(value) + base;
                    file[at..at + size].copy_from_slice(&value.to_le_bytes()[..size]);
                }
                3 => {
                    let (at, start, length) = (word(60), word(64), word(68));
                    let sum = file[start..start + length].iter();
                    let sum = sum.fold(0_u8, |sum, &byte| sum.wrapping_add(byte));
                    file[at] = file[at].wrapping_sub(sum);
                }
                other => panic!("{other}"),
            }
        }
        let sound =
            |bytes: &[u8]| bytes.iter().fold(0_u8, |sum, &byte| sum.wrapping_add(byte)) == 0;
        let (rsdp, tables) = (&files[0].1, &files[1].1);
        assert!(rsdp.starts_with(b"RSD PTR ") && sound(rsdp) && sound(&rsdp[..20]));
        let table = |bytes: &[u8]| {
            let address = u64::from_le_bytes(bytes[..8].try_into().unwrap());
            let at = usize::try_from(address - base).unwrap();
            &tables[at..at + read_u32_as_usize(tables, at + 4)]
        };
        let xsdt = table(&rsdp[24..]);
        assert!(xsdt.starts_with(b"XSDT") && sound(xsdt));
        let [fadt, madt] = [36, 44].map(|entry| table(&xsdt[entry..]));
        assert!(fadt.starts_with(b"FACP") && sound(fadt));
        assert!(madt.starts_with(b"APIC") && sound(madt));
        let address = [&fadt[40..44], &[0; 4]].concat();
        let dsdt = table(&address);
        assert!(dsdt.starts_with(b"DSDT") && sound(dsdt));
    }
}
