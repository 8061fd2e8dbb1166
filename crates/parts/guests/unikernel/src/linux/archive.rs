//! Reads initramfs archives in cpio's "newc" format. See
//! Documentation/driver-api/early-userspace/buffer-format.rst in Linux.

/// A file, directory or link of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry<'a> {
    /// The path without the leading separators.
    pub(super) name: &'a [u8],
    pub(super) mode: u32,
    pub(super) modified: u32,
    pub(super) data: &'a [u8],
}

/// Iterates over an archive's entries, up to the first invalid header.
pub(super) struct Entries<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        loop {
            // There may be zeros between archives.
            let zeros = self.0.iter().take_while(|&&byte| byte == 0).count();
            let at = &self.0[zeros..];
            let header = at.get(..HEADER_SIZE)?;
            if !header.starts_with(b"07070") {
                return None;
            }
            let field = |index: usize| {
                let digits = str::from_utf8(&header[6 + index * 8..14 + index * 8]);
                u32::from_str_radix(digits.ok()?, 16).ok()
            };
            let (mode, modified, size) = (field(1)?, field(5)?, field(6)? as usize);
            let name_end = HEADER_SIZE + field(11)? as usize;
            // The name and the data are each padded to a multiple of 4 bytes.
            let start = name_end.next_multiple_of(4);
            let data = at.get(start..start.checked_add(size)?)?;
            let name = at.get(HEADER_SIZE..name_end)?;
            self.0 = at.get((start + size).next_multiple_of(4)..).unwrap_or(&[]);
            // Names may be padded with zeros, so that files begin at a page boundary.
            let name = name.split(|&byte| byte == 0).next().unwrap_or(name);
            if name == b"TRAILER!!!" {
                continue;
            }
            let name = match name {
                b"." => b"",
                _ => name.strip_prefix(b"./").unwrap_or(name),
            };
            return Some(Entry {
                name,
                mode,
                modified,
                data,
            });
        }
    }
}

const HEADER_SIZE: usize = 110;

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use alloc::vec::Vec;

    fn add(archive: &mut Vec<u8>, name: &str, data: &[u8]) {
        let fields = [
            1,
            0o100_644,
            0,
            0,
            1,
            77,
            data.len(),
            0,
            0,
            0,
            0,
            name.len() + 1,
            0,
        ];
        archive.extend(b"070701");
        for field in fields {
            archive.extend(format!("{field:08X}").bytes());
        }
        archive.extend(name.bytes().chain([0]));
        archive.resize(archive.len().next_multiple_of(4), 0);
        archive.extend(data);
        archive.resize(archive.len().next_multiple_of(4), 0);
    }

    fn found(archive: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
        Entries(archive).map(|entry| (entry.name, entry.data))
    }

    #[test]
    fn concatenated_archives_parse_and_damaged_ones_do_not_panic() {
        let mut archive = Vec::new();
        for name in ["./etc/a", ".b"] {
            add(&mut archive, name, b"12345");
            add(&mut archive, "TRAILER!!!", b"");
            archive.resize(archive.len().next_multiple_of(512), 0);
        }
        let all: [(&[u8], &[u8]); 2] = [(b"etc/a", b"12345"), (b".b", b"12345")];
        assert!(found(&archive).eq(all));
        for end in 0..archive.len() {
            assert!(found(&archive[..end]).count() <= 2);
        }
        for at in 0..archive.len() {
            let mut damaged = archive.clone();
            damaged[at] ^= 0x5a;
            assert!(found(&damaged).count() <= 4, "{at}");
        }
    }
}
