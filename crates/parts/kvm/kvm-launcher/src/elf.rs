//! Reads the few properties of an ELF file that select a transport.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The start of a 64-bit ELF file. Linkers put the program headers and notes there.
pub(crate) struct Elf(Vec<u8>);

impl Elf {
    pub(crate) fn read(path: &Path) -> Option<Self> {
        let mut bytes = Vec::new();
        File::open(path)
            .ok()?
            .take(64 << 10)
            .read_to_end(&mut bytes)
            .ok()?;
        bytes.starts_with(b"\x7fELF\x02").then_some(Self(bytes))
    }

    fn read_le_integer(&self, at: usize, length: usize) -> Option<usize> {
        let bytes = self.0.get(at..at.checked_add(length)?)?;
        Some(
            bytes
                .iter()
                .rev()
                .fold(0, |all, byte| all << 8 | usize::from(*byte)),
        )
    }

    pub(crate) fn has_entry_point(&self) -> bool {
        self.read_le_integer(24, 8).is_some_and(|entry| entry != 0)
    }

    pub(crate) fn is_static(&self) -> bool {
        const INTERPRETER: usize = 3;
        const HEADER: usize = 56;
        let kinds = || -> Option<Vec<_>> {
            let (first, count) = (self.read_le_integer(32, 8)?, self.read_le_integer(56, 2)?);
            (0..count)
                .map(|number| self.read_le_integer(first.checked_add(number * HEADER)?, 4))
                .collect()
        };
        kinds().is_some_and(|kinds| !kinds.contains(&INTERPRETER))
    }

    pub(crate) fn is_go(&self) -> bool {
        /// The type and the name of the note with Go's build ID.
        const NOTE: &[u8] = b"\x04\0\0\0Go\0\0";
        self.0
            .windows(NOTE.len())
            .step_by(4)
            .any(|bytes| bytes == NOTE)
    }
}
