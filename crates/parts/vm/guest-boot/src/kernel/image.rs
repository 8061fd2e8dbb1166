//! The program headers of an ELF image, 32 or 64 bits wide: the addresses of its segments, its
//! entry point, and its boot protocol.

use object::read::elf::{FileHeader, ProgramHeader};
use object::{LittleEndian, elf};

/// Bytes of the file and their address in memory.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LoadSegment {
    pub(super) offset: u64,
    pub(super) size: u64,
    pub(super) address: u64,
    pub(super) memory: u64,
}

impl LoadSegment {
    pub(super) fn file_end(&self) -> u64 {
        self.offset.saturating_add(self.size)
    }

    pub(super) fn memory_end(&self) -> u64 {
        self.address.saturating_add(self.memory.max(self.size))
    }

    pub(super) fn file_bytes<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let start = usize::try_from(self.offset).ok()?;
        bytes.get(start..usize::try_from(self.file_end()).ok()?)
    }
}

/// The segments to load, and the physical address of the entry point.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) entry: u64,
    pub(super) pieces: Vec<LoadSegment>,
}

impl Image {
    /// Reads the loadable segments of an ELF image of either class; `None` for other files, and if
    /// there are none.
    pub(super) fn of_elf(bytes: &[u8]) -> Option<Self> {
        match bytes.get(..6)? {
            b"\x7fELF\x01\x01" => read::<elf::FileHeader32<LittleEndian>>(bytes),
            b"\x7fELF\x02\x01" => read::<elf::FileHeader64<LittleEndian>>(bytes),
            _ => None,
        }
    }
}

fn read<H: FileHeader<Endian = LittleEndian>>(bytes: &[u8]) -> Option<Image> {
    let header = H::parse(bytes).ok()?;
    let mut entry = header.e_entry(LittleEndian).into();
    let mut pieces = Vec::new();
    for segment in header.program_headers(LittleEndian, bytes).ok()? {
        if segment.p_type(LittleEndian) != elf::PT_LOAD {
            continue;
        }
        let piece = LoadSegment {
            offset: segment.p_offset(LittleEndian).into(),
            size: segment.p_filesz(LittleEndian).into(),
            address: segment.p_paddr(LittleEndian).into(),
            memory: segment.p_memsz(LittleEndian).into(),
        };
        // Translate the entry point to a physical address. It is a virtual address, but the kernel
        // starts with paging off or with an identity mapping.
        let start: u64 = segment.p_vaddr(LittleEndian).into();
        let is_code = segment.p_flags(LittleEndian).contains(elf::PF_X);
        let own: u64 = header.e_entry(LittleEndian).into();
        if is_code && own.checked_sub(start).is_some_and(|at| at < piece.size) {
            entry = piece.address.wrapping_add(own - start);
        }
        pieces.push(piece);
    }
    (!pieces.is_empty()).then_some(Image { entry, pieces })
}

/// Information in the notes of a 64-bit image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Notes {
    /// Whether the image has a PVH entry point.
    pub(super) pvh: bool,
    /// Whether the image is a Linux kernel.
    pub(super) linux: bool,
}

impl Notes {
    pub(super) fn from_elf(bytes: &[u8]) -> Self {
        let mut found = Self::default();
        let Ok(header) = elf::FileHeader64::<LittleEndian>::parse(bytes) else {
            return found;
        };
        let headers = header.program_headers(LittleEndian, bytes);
        for segment in headers.unwrap_or_default() {
            let Ok(Some(mut notes)) = segment.notes(LittleEndian, bytes) else {
                continue;
            };
            while let Ok(Some(note)) = notes.next() {
                found.pvh |= note.name() == b"Xen" && note.n_type(LittleEndian) == PHYS32_ENTRY;
                found.linux |= note.name() == b"Linux";
            }
        }
        found
    }
}

/// The type of the ELF note that holds the PVH entry point (`XEN_ELFNOTE_PHYS32_ENTRY`).
const PHYS32_ENTRY: elf::NoteType = elf::NoteType(18);
