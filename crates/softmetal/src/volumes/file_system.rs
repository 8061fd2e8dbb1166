//! Identifies file systems by their magic numbers, and reads UUID and label.

use std::fmt::Write;

/// The identity in a superblock.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileSystem {
    /// The name of the Linux module.
    pub(super) driver: &'static str,
    pub(super) uuid: String,
    pub(super) label: String,
}

/// The locations of the magic number, UUID and label in one type of file system.
struct Kind {
    driver: &'static str,
    magic: (usize, &'static [u8]),
    uuid: Option<(usize, Identifier)>,
    /// The offset and maximum length.
    label: Option<(usize, usize)>,
}

/// How an identifier is written.
enum Identifier {
    Uuid,
    /// A FAT volume ID: four bytes, printed as two halves.
    Halves,
    /// An NTFS serial number: eight bytes.
    Eight,
}

/// Drivers that the guest may need for an unformatted disk.
pub(super) const DRIVERS: [&str; 5] = ["vfat", "exfat", "xfs", "btrfs", "f2fs"];

const KINDS: [Kind; 13] = [
    kind("ext4", (0x438, b"\x53\xef"))
        .with_uuid(0x468, Identifier::Uuid)
        .with_label(0x478, 16),
    kind("xfs", (0, b"XFSB"))
        .with_uuid(32, Identifier::Uuid)
        .with_label(108, 12),
    kind("btrfs", (0x1_0040, b"_BHRfS_M"))
        .with_uuid(0x1_0020, Identifier::Uuid)
        .with_label(0x1_012b, 256),
    kind("vfat", (0x52, b"FAT32"))
        .with_uuid(0x43, Identifier::Halves)
        .with_label(0x47, 11),
    kind("vfat", (0x36, b"FAT1"))
        .with_uuid(0x27, Identifier::Halves)
        .with_label(0x2b, 11),
    kind("exfat", (3, b"EXFAT   ")).with_uuid(100, Identifier::Halves),
    kind("ntfs3", (3, b"NTFS    ")).with_uuid(0x48, Identifier::Eight),
    kind("f2fs", (0x400, b"\x10\x20\xf5\xf2")).with_uuid(0x46c, Identifier::Uuid),
    kind("erofs", (0x400, b"\xe2\xe1\xf5\xe0"))
        .with_uuid(0x430, Identifier::Uuid)
        .with_label(0x440, 16),
    kind("squashfs", (0, b"hsqs")),
    kind("isofs", (0x8001, b"CD001")).with_label(0x8028, 32),
    kind("udf", (0x8801, b"NSR0")),
    kind("udf", (0x9001, b"NSR0")),
];

const fn kind(driver: &'static str, magic: (usize, &'static [u8])) -> Kind {
    Kind {
        driver,
        magic,
        uuid: None,
        label: None,
    }
}

impl Kind {
    const fn with_uuid(mut self, at: usize, identifier: Identifier) -> Self {
        self.uuid = Some((at, identifier));
        self
    }

    const fn with_label(mut self, at: usize, length: usize) -> Self {
        self.label = Some((at, length));
        self
    }
}

impl FileSystem {
    /// Identifies the file system from the first bytes of a volume.
    pub(super) fn from_superblock(volume: &[u8]) -> Option<Self> {
        let has = |at: usize, magic: &[u8]| {
            let rest = volume.get(at..);
            rest.is_some_and(|rest| rest.starts_with(magic))
        };
        let kind = KINDS.iter().find(|kind| has(kind.magic.0, kind.magic.1))?;
        let uuid = kind.uuid.as_ref().and_then(|(at, identifier)| {
            let bytes = volume.get(*at..at + 16)?;
            Some(identifier.format(bytes))
        });
        let label = kind.label.and_then(|(at, length)| {
            let bytes = volume.get(at..at + length)?;
            let end = bytes.iter().position(|&byte| byte == 0);
            let text = String::from_utf8_lossy(&bytes[..end.unwrap_or(length)]);
            Some(text.trim_end().to_owned())
        });
        Some(Self {
            driver: kind.driver,
            uuid: uuid.unwrap_or_default(),
            label: label.unwrap_or_default(),
        })
    }
}

impl Identifier {
    fn format(&self, bytes: &[u8]) -> String {
        let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight of 16 bytes"));
        match self {
            Self::Uuid => uuid(bytes),
            Self::Halves => format!("{:04X}-{:04X}", number >> 16 & 0xffff, number & 0xffff),
            Self::Eight => format!("{number:016X}"),
        }
    }
}

/// Formats 16 bytes as a UUID (RFC 9562).
pub(super) fn uuid(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (at, byte) in bytes.iter().enumerate() {
        if [4, 6, 8, 10].contains(&at) {
            text.push('-');
        }
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(parts: &[(usize, &[u8])]) -> Option<FileSystem> {
        let mut bytes = vec![0; 136 * 512];
        for (at, part) in parts {
            bytes[*at..at + part.len()].copy_from_slice(part);
        }
        FileSystem::from_superblock(&bytes)
    }

    #[test]
    fn superblock_gives_uuid_and_label() {
        let number: Vec<u8> = (0..16).collect();
        let uuid = "00010203-0405-0607-0809-0a0b0c0d0e0f";
        let found = volume(&[(0x438, b"\x53\xef"), (0x468, &number), (0x478, b"my root")]);
        let expected = |driver, uuid: &str, label: &str| FileSystem {
            driver,
            uuid: uuid.to_owned(),
            label: label.to_owned(),
        };
        assert_eq!(found, Some(expected("ext4", uuid, "my root")));
        let found = volume(&[(0x1_0040, b"_BHRfS_M"), (0x1_0020, &number)]);
        assert_eq!(found, Some(expected("btrfs", uuid, "")));
        let found = volume(&[
            (0x43, &number[..4]),
            (0x47, b"BOOT       "),
            (0x52, b"FAT32   "),
        ]);
        assert_eq!(found, Some(expected("vfat", "0302-0100", "BOOT")));
        assert_eq!(volume(&[]), None);
        assert_eq!(FileSystem::from_superblock(b"XFSB").unwrap().uuid, "");
    }
}
