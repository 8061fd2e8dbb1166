//! Partition tables: GPT (UEFI 2.10, 5.3) and MBR.

use machine::devices::disk_image::{DiskImage, SECTOR};

/// An entry of a partition table.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) number: u32,
    /// The partition's first sector.
    pub(super) start: u64,
    pub(super) uuid: String,
    pub(super) label: String,
}

/// Reads the partitions of a disk. The result is empty if the partition table is missing or
/// damaged.
pub(super) fn read_partitions(disk: &DiskImage) -> Vec<Partition> {
    let read = |sector: u64, count: usize| {
        let mut bytes = vec![0; count * SECTOR];
        disk.read(sector, &mut bytes).ok().map(|()| bytes)
    };
    let Some(boot) = read(0, 1).filter(|boot| boot.ends_with(&[0x55, 0xaa])) else {
        return Vec::new();
    };
    if let Some(header) = read(1, 1).filter(|header| header.starts_with(b"EFI PART")) {
        let (count, size) = (u32_at(&header, 80), u32_at(&header, 84));
        let size = usize::try_from(size).unwrap_or(0);
        if !(128..=4096).contains(&size) {
            return Vec::new();
        }
        let count = usize::try_from(count).unwrap_or(0).min(ENTRIES_MAX);
        let table = read(u64_at(&header, 72), (count * size).div_ceil(SECTOR));
        return parse_gpt_entries(&table.unwrap_or_default(), size);
    }
    parse_mbr_entries(&boot)
}

fn parse_gpt_entries(table: &[u8], size: usize) -> Vec<Partition> {
    let entries = (1..).zip(table.chunks_exact(size));
    let used = entries.filter(|(_, entry)| entry[..16] != [0; 16]);
    used.map(|(number, entry)| {
        let units = entry[56..128].as_chunks::<2>().0.iter();
        let units: Vec<u16> = units.map(|unit| u16::from_le_bytes(*unit)).collect();
        let label = String::from_utf16_lossy(&units);
        Partition {
            number,
            start: u64_at(entry, 32),
            uuid: guid(&entry[16..32]),
            label: label.trim_end_matches('\0').to_owned(),
        }
    })
    .collect()
}

/// Reads the four primary MBR entries. Logical partitions are ignored.
fn parse_mbr_entries(boot: &[u8]) -> Vec<Partition> {
    let disk = u32_at(boot, 0x1b8);
    let entries = (1..).zip(boot[0x1be..0x1fe].as_chunks::<16>().0);
    let used = entries.filter(|&(_, entry)| entry[4] != 0 && u32_at(entry, 12) != 0);
    used.map(|(number, entry)| Partition {
        number,
        start: u32_at(entry, 8).into(),
        uuid: format!("{disk:08x}-{number:02x}"),
        label: String::new(),
    })
    .collect()
}

/// Formats a GUID, whose first three fields are little-endian (UEFI 2.10, appendix A).
fn guid(bytes: &[u8]) -> String {
    let order = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
    super::file_system::uuid(&order.map(|at: usize| bytes[at]))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// The maximum number of GPT entries to read.
const ENTRIES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use machine::devices::disk_image::Access;
    use std::io::Write;

    fn partitions(sectors: &[(usize, &[u8])]) -> Vec<Partition> {
        let mut bytes = vec![0; 64 * SECTOR];
        for (at, part) in sectors {
            bytes[*at..at + part.len()].copy_from_slice(part);
        }
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&bytes).unwrap();
        read_partitions(&DiskImage::open(file.path(), Access::Read).unwrap())
    }

    #[test]
    fn mbr_partuuid_uses_disk_signature() {
        let entry = [0, 0, 0, 0, 0x83, 0, 0, 0, 8, 0, 0, 0, 9, 0, 0, 0];
        let signature: &[u8] = &[0x55, 0xaa];
        let found = partitions(&[
            (0x1b8, &[0x0d, 0xf0, 0xad, 0x0b]),
            (0x1ce, &entry),
            (510, signature),
        ]);
        let expected = Partition {
            number: 2,
            start: 8,
            uuid: "0badf00d-02".to_owned(),
            label: String::new(),
        };
        assert_eq!(found, [expected]);
        assert_eq!(partitions(&[(0x1ce, &entry)]), []);
    }

    #[test]
    fn gpt_has_identifiers_and_labels() {
        let mut header = b"EFI PART".to_vec();
        header.resize(92, 0);
        (header[72], header[80], header[84]) = (2, 4, 128);
        let mut entry = vec![0; 128];
        entry[0] = 1;
        for (at, byte) in (16..32).zip(0..) {
            entry[at] = byte;
        }
        (entry[32], entry[56], entry[58]) = (34, b'd', b'c');
        let found = partitions(&[(510, &[0x55, 0xaa]), (512, &header), (1024 + 128, &entry)]);
        let expected = Partition {
            number: 2,
            start: 34,
            uuid: "03020100-0504-0706-0809-0a0b0c0d0e0f".to_owned(),
            label: "dc".to_owned(),
        };
        assert_eq!(found, [expected]);
        header[84] = 1;
        assert_eq!(partitions(&[(510, &[0x55, 0xaa]), (512, &header)]), []);
    }
}
