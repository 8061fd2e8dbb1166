//! A 64-bit ELF image: a decompressed vmlinux or a unikernel, started through its PVH note or as
//! Linux.

use std::io::Cursor;
use std::ops::Range;

use linux_loader::loader::{Elf, KernelLoader, elf::PvhBootCapability};
use vm_memory::GuestMemoryBackend;

use super::boot_data::{BootData, COMMAND_LINE_CAPACITY, low_ram_bytes};
use super::bzimage::synthetic_header;
use super::image::Image;
use super::loader::Protocol;
use super::{LoadError, Loader, check_command_line, len_u64, u16_at, u32_at, u64_at};
use pc_platform::start::StartState;

pub(super) fn is_elf_kernel(bytes: &[u8]) -> bool {
    let class_64_little_endian = [2, 1];
    bytes.starts_with(b"\x7fELF")
        && bytes.get(4..6) == Some(&class_64_little_endian)
        && u16_at(bytes, 18) == Some(EM_X86_64)
}

pub(super) fn load(
    ram: &impl GuestMemoryBackend,
    loader: &Loader<'_>,
    protocol: Protocol,
) -> Result<StartState, LoadError> {
    let guest = &loader.guest;
    let name = || guest.kernel.name.clone();
    let bytes = &guest.kernel.bytes;
    // Linux's COMMAND_LINE_SIZE includes the terminating zero.
    check_command_line(guest.command_line, COMMAND_LINE_CAPACITY.min(2047))?;
    let extent = Extent::from_elf(bytes).ok_or_else(|| LoadError::NotAKernel { name: name() })?;
    if extent.file_end > len_u64(bytes) {
        let (needed, found) = (extent.file_end, len_u64(bytes));
        return Err(LoadError::Truncated {
            name: name(),
            needed,
            found,
        });
    }
    let boot_data = BootData::plan(ram, loader, extent.memory.end)?;
    if extent.memory.end > low_ram_bytes(ram) {
        return Err(boot_data.too_little_memory());
    }
    let loaded = Elf::load(ram, None, &mut Cursor::new(bytes), None).map_err(|source| {
        LoadError::Loader {
            name: name(),
            source,
        }
    })?;
    boot_data
        .write(ram, loader, synthetic_header())
        .map_err(LoadError::BootData)?;
    Ok(match (loaded.pvh_boot_cap, protocol) {
        (PvhBootCapability::PvhEntryPresent(entry), Protocol::Pvh) => StartState::pvh(entry.0),
        _ => {
            let physical = Image::of_elf(bytes).map(|image| image.entry);
            StartState::linux_64(physical.unwrap_or(loaded.kernel_load.0))
        }
    })
}

/// Returns the address ranges of the kernel and its modules. `None` if they do not fit.
pub(super) fn load_ranges(
    ram: &impl GuestMemoryBackend,
    loader: &Loader<'_>,
) -> Option<Vec<Range<u64>>> {
    let bytes = &loader.guest.kernel.bytes;
    let is_complete = |extent: &Extent| is_elf_kernel(bytes) && extent.file_end <= len_u64(bytes);
    let extent = Extent::from_elf(bytes).filter(is_complete)?;
    let boot_data = BootData::plan(ram, loader, extent.memory.end).ok()?;
    let modules = boot_data.modules().iter();
    let modules = modules.map(|module| module.address..module.address + module.length);
    Some(std::iter::once(extent.memory).chain(modules).collect())
}

/// The extent of the loadable segments in the file and in memory.
struct Extent {
    file_end: u64,
    memory: Range<u64>,
}

impl Extent {
    /// Computes the extent from the program headers. Returns `None` if there are no loadable
    /// segments. If the program header table is truncated, `file_end` is the end of that table
    /// according to the ELF header.
    fn from_elf(bytes: &[u8]) -> Option<Self> {
        let table = u64_at(bytes, 32)?;
        let entries = u64::from(u16_at(bytes, 56)?);
        let mut extent = Self {
            file_end: table.checked_add(entries * PROGRAM_HEADER)?,
            memory: Range {
                start: u64::MAX,
                end: 0,
            },
        };
        if extent.file_end > len_u64(bytes) {
            return Some(extent);
        }
        for index in 0..entries {
            let at = usize::try_from(table + index * PROGRAM_HEADER).ok()?;
            if u32_at(bytes, at)? == PT_LOAD {
                extent.include_segment(bytes, at)?;
            }
        }
        (extent.memory.end > 0).then_some(extent)
    }

    fn include_segment(&mut self, bytes: &[u8], at: usize) -> Option<()> {
        let (offset, address) = (u64_at(bytes, at + 8)?, u64_at(bytes, at + 24)?);
        let (file_size, memory_size) = (u64_at(bytes, at + 32)?, u64_at(bytes, at + 40)?);
        self.file_end = self.file_end.max(offset.saturating_add(file_size));
        let end = address.saturating_add(memory_size.max(file_size));
        self.memory = self.memory.start.min(address)..self.memory.end.max(end);
        Some(())
    }
}

const EM_X86_64: u16 = 62;
const PT_LOAD: u32 = 1;
const PROGRAM_HEADER: u64 = 56;
