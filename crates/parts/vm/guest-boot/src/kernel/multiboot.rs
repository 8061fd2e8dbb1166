//! A Multiboot 1 kernel: an ELF image of either class, or any image whose header contains load
//! addresses, started in 32-bit protected mode.
//!
//! Reference: Multiboot Specification 0.6.96, sections 3.1 (header), 3.2 (machine state) and 3.3
//! (boot information).

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError};

use super::boot_data::{
    BootData, COMMAND_LINE_CAPACITY, e820_type, low_ram_bytes, total_ram_bytes, write_descriptors,
    write_text,
};
use super::image::{Image, LoadSegment};
use super::{LoadError, Loader, check_command_line, len_u64, u32_at};
use crate::layout::{CONVENTIONAL_END, HIGH_MEMORY, MULTIBOOT_INFO, memory_map};
use pc_platform::start::{MULTIBOOT_DESCRIPTORS, StartState};

pub(super) fn is_multiboot(bytes: &[u8]) -> bool {
    Header::find(bytes).is_some()
}

pub(super) fn load(
    ram: &impl GuestMemoryBackend,
    loader: &Loader<'_>,
) -> Result<StartState, LoadError> {
    let kernel = loader.guest.kernel;
    let (bytes, name) = (&kernel.bytes, || kernel.name.clone());
    let command_line = format!("{} {}", kernel.name, loader.guest.command_line);
    check_command_line(&command_line, COMMAND_LINE_CAPACITY)?;
    let image = Header::find(bytes)
        .and_then(|header| header.parse_image(bytes))
        .ok_or_else(|| LoadError::NotAKernel { name: name() })?;
    let room = low_ram_bytes(ram);
    let end = image.pieces.iter().map(LoadSegment::memory_end).max();
    let boot_data = BootData::plan(ram, loader, end.unwrap_or(0))?;
    for piece in &image.pieces {
        let (needed, found) = (piece.file_end(), len_u64(bytes));
        let Some(data) = piece.file_bytes(bytes) else {
            return Err(LoadError::Truncated {
                name: name(),
                needed,
                found,
            });
        };
        if piece.memory_end() > room {
            return Err(boot_data.too_little_memory());
        }
        ram.write_slice(data, GuestAddress(piece.address))
            .map_err(LoadError::BootData)?;
    }
    write_multiboot_info(ram, loader, &boot_data, &command_line).map_err(LoadError::BootData)?;
    Ok(StartState::multiboot(image.entry))
}

// Offsets from `MULTIBOOT_INFO` of the data that the Multiboot information structure points to.
const MEMORY_MAP_AT: u64 = 0x100;
const LOADER_NAME_AT: u64 = 0x200;
const MODULES_AT: u64 = 0x400;
const COMMAND_LINE_AT: u64 = 0x1000;

fn write_multiboot_info(
    ram: &impl GuestMemoryBackend,
    loader: &Loader<'_>,
    boot_data: &BootData,
    command_line: &str,
) -> Result<(), GuestMemoryError> {
    let low = |address: u64| u32::try_from(address).expect("planned below 2 GiB");
    let map = memory_map(total_ram_bytes(ram));
    let mut information = [0u32; 30];
    information[0] = HAS_MEMORY | HAS_COMMAND_LINE | HAS_MEMORY_MAP | HAS_LOADER_NAME;
    // Set `mem_lower` and `mem_upper`: the sizes in KiB of conventional memory, and of the memory
    // from 1 MiB to the first hole.
    information[1] = low(CONVENTIONAL_END >> 10);
    information[2] = low(low_ram_bytes(ram).saturating_sub(HIGH_MEMORY) >> 10);
    information[4] = low(MULTIBOOT_INFO + COMMAND_LINE_AT);
    information[11] = 24 * u32::try_from(map.len()).expect("a handful");
    information[12] = low(MULTIBOOT_INFO + MEMORY_MAP_AT);
    information[16] = low(MULTIBOOT_INFO + LOADER_NAME_AT);
    if !boot_data.modules().is_empty() {
        information[0] |= HAS_MODULES;
        information[5] = u32::try_from(boot_data.modules().len()).expect("a few");
        information[6] = low(MULTIBOOT_INFO + MODULES_AT);
    }
    boot_data.write_files(ram, loader)?;
    for (module, at) in boot_data
        .modules()
        .iter()
        .zip((MULTIBOOT_INFO + MODULES_AT..).step_by(16))
    {
        let end = module.address + module.length;
        let words = [low(module.address), low(end), low(module.text), 0];
        write_words(ram, at, &words)?;
    }
    write_words(ram, MULTIBOOT_INFO, &information)?;
    for (entry, at) in map
        .into_iter()
        .zip((MULTIBOOT_INFO + MEMORY_MAP_AT..).step_by(24))
    {
        // The entry's "size" field does not count its own four bytes.
        ram.write_obj(20u32, GuestAddress(at))?;
        ram.write_obj(entry.start, GuestAddress(at + 4))?;
        ram.write_obj(entry.size, GuestAddress(at + 12))?;
        ram.write_obj(e820_type(entry), GuestAddress(at + 20))?;
    }
    write_descriptors(ram, MULTIBOOT_DESCRIPTORS)?;
    write_text(ram, MULTIBOOT_INFO + LOADER_NAME_AT, "softmetal")?;
    write_text(ram, MULTIBOOT_INFO + COMMAND_LINE_AT, command_line)
}

fn write_words(
    ram: &impl GuestMemoryBackend,
    at: u64,
    words: &[u32],
) -> Result<(), GuestMemoryError> {
    for (&word, at) in words.iter().zip((at..).step_by(4)) {
        ram.write_obj(word, GuestAddress(at))?;
    }
    Ok(())
}

/// The Multiboot header, and its offset in the file.
struct Header {
    at: usize,
    flags: u32,
}

impl Header {
    /// Searches for the Multiboot header, which must be 4-byte aligned and lie completely within
    /// the first 8192 bytes of the image.
    fn find(bytes: &[u8]) -> Option<Self> {
        (0..SEARCHED - 12).step_by(4).find_map(|at| {
            let flags = u32_at(bytes, at + 4)?;
            let sum = MAGIC
                .wrapping_add(flags)
                .wrapping_add(u32_at(bytes, at + 8)?);
            (u32_at(bytes, at)? == MAGIC && sum == 0).then_some(Self { at, flags })
        })
    }

    fn parse_image(&self, bytes: &[u8]) -> Option<Image> {
        // If flag bit 16 is set, the header's address fields (offsets 12 to 28) describe the image.
        // Otherwise it must be an ELF file.
        if self.flags & HAS_ADDRESSES != 0 {
            return self.image_from_address_fields(bytes);
        }
        Image::of_elf(bytes)
    }

    fn image_from_address_fields(&self, bytes: &[u8]) -> Option<Image> {
        let field = |index: usize| u32_at(bytes, self.at + 12 + 4 * index).map(u64::from);
        let (header, load) = (field(0)?, field(1)?);
        let (load_end, bss_end) = (field(2)?, field(3)?);
        let offset = u64::try_from(self.at)
            .ok()?
            .checked_sub(header.checked_sub(load)?)?;
        let size = match load_end {
            0 => len_u64(bytes).checked_sub(offset)?,
            end => end.checked_sub(load)?,
        };
        let piece = LoadSegment {
            offset,
            size,
            address: load,
            memory: bss_end.saturating_sub(load).max(size),
        };
        Some(Image {
            entry: field(4)?,
            pieces: vec![piece],
        })
    }
}

const MAGIC: u32 = 0x1bad_b002;
const SEARCHED: usize = 8192;
const HAS_ADDRESSES: u32 = 1 << 16;
const HAS_MEMORY: u32 = 1 << 0;
const HAS_COMMAND_LINE: u32 = 1 << 2;
const HAS_MODULES: u32 = 1 << 3;
const HAS_MEMORY_MAP: u32 = 1 << 6;
const HAS_LOADER_NAME: u32 = 1 << 9;
