//! The data next to the kernel: initramfs and other modules, command line, zero page, PVH start
//! information, page tables and descriptors.

use linux_loader::loader::bootparam::{boot_e820_entry, boot_params, setup_header};
use linux_loader::loader::elf::start_info::{
    hvm_memmap_table_entry, hvm_modlist_entry, hvm_start_info,
};
use vm_memory::{
    ByteValued, Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestMemoryRegion,
};

use super::{LoadError, Loader, Ram, bios, len_u64};
use crate::layout::{
    ACPI_TABLES, BOOT_GDT, BOOT_PAGE_TABLES, COMMAND_LINE, COMMAND_LINE_MAX, CONVENTIONAL_END,
    HIGH_MEMORY, LOW_RAM_END, MODULE_TEXTS, MapEntry, PVH_START_INFO, SETUP_DATA, ZERO_PAGE,
    memory_map,
};
use pc_platform::start::BOOT_DESCRIPTORS;

pub(super) const COMMAND_LINE_CAPACITY: usize = COMMAND_LINE_MAX;

/// The memory layout of one guest.
pub(super) struct BootData {
    ram: u64,
    needed: u64,
    modules: Vec<PlacedModule>,
}

/// The address of a module.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacedModule {
    pub(super) address: u64,
    pub(super) length: u64,
    /// Address of the module's NUL-terminated command line.
    pub(super) text: u64,
}

impl BootData {
    /// Assigns addresses to the modules. They are placed in order, above the kernel and as high in
    /// memory as possible.
    pub(super) fn plan(
        ram: &impl GuestMemoryBackend,
        loader: &Loader<'_>,
        kernel_end: u64,
    ) -> Result<Self, LoadError> {
        let sizes = loader.modules().iter().map(|module| len_u64(module.bytes));
        let size: u64 = sizes.map(|length| length.next_multiple_of(PAGE)).sum();
        let needed = kernel_end
            .max(HIGH_MEMORY)
            .saturating_add(size)
            .saturating_add(PAGE);
        // Keep the modules below 2 GiB. By default, the Linux boot protocol (boot.rst) allows an
        // initramfs to end at 0x7fff_ffff at most.
        let low = low_ram_bytes(ram);
        let free = loader.screen.map_or(low, |screen| screen.start(low));
        let top = free.min(MODULES_END) & !(PAGE - 1);
        let mut address = top.saturating_sub(size);
        let mut text = MODULE_TEXTS;
        let place = |module: &super::loader::Module<'_>| {
            let placed = PlacedModule {
                address,
                length: len_u64(module.bytes),
                text,
            };
            address += placed.length.next_multiple_of(PAGE);
            text += len_u64(module.text.as_bytes()) + 1;
            placed
        };
        let plan = Self {
            ram: total_ram_bytes(ram),
            needed,
            modules: loader.modules().iter().map(place).collect(),
        };
        let room = CONVENTIONAL_END - MODULE_TEXTS;
        if text - MODULE_TEXTS > room {
            let as_length = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
            return Err(LoadError::CommandLineTooLong {
                length: as_length(text - MODULE_TEXTS),
                limit: as_length(room),
            });
        }
        if needed > top {
            Err(plan.too_little_memory())
        } else {
            Ok(plan)
        }
    }

    /// The addresses of the modules.
    pub(super) fn modules(&self) -> &[PlacedModule] {
        &self.modules
    }

    pub(super) fn too_little_memory(&self) -> LoadError {
        LoadError::TooLittleMemory {
            needed: self.needed,
            given: self.ram,
        }
    }

    /// Writes everything except the kernel.
    pub(super) fn write(
        &self,
        ram: &impl GuestMemoryBackend,
        loader: &Loader<'_>,
        header: setup_header,
    ) -> Result<(), GuestMemoryError> {
        self.write_files(ram, loader)?;
        write_text(ram, COMMAND_LINE, loader.guest.command_line)?;
        let mut zero_page = self.zero_page(loader, header);
        if let Some(seed) = &loader.seed {
            zero_page.hdr.setup_data = SETUP_DATA;
            write_seed(ram, seed)?;
        }
        ram.write_slice(zero_page.as_slice(), GuestAddress(ZERO_PAGE))?;
        self.write_start_info(ram, loader)?;
        write_long_mode_tables(ram)
    }

    /// Writes the data for all kinds of kernels: the modules with their command lines, the ACPI
    /// tables, and the firmware's data.
    pub(super) fn write_files(
        &self,
        ram: &impl GuestMemoryBackend,
        loader: &Loader<'_>,
    ) -> Result<(), GuestMemoryError> {
        for (module, placed) in loader.modules().iter().zip(&self.modules) {
            ram.write_slice(module.bytes, GuestAddress(placed.address))?;
            write_text(ram, placed.text, module.text)?;
        }
        if let Some(acpi) = loader.guest.acpi {
            ram.write_slice(acpi, GuestAddress(ACPI_TABLES))?;
        }
        bios::write(ram)
    }

    fn zero_page(&self, loader: &Loader<'_>, header: setup_header) -> boot_params {
        let low = |address: u64| u32::try_from(address).expect("planned below 2 GiB");
        let mut page = boot_params {
            hdr: header,
            ..boot_params::default()
        };
        page.hdr.type_of_loader = LOADER_UNASSIGNED;
        page.hdr.cmd_line_ptr = low(COMMAND_LINE);
        if let Some(disk) = self.modules.first() {
            page.hdr.ramdisk_image = low(disk.address);
            page.hdr.ramdisk_size = low(disk.length);
        }
        page.acpi_rsdp_addr = loader.guest.acpi.map_or(0, |_| ACPI_TABLES);
        let mut map = memory_map(self.ram);
        if let Some(screen) = &loader.screen {
            let low_ram = self.ram.min(LOW_RAM_END);
            screen.reserve(&mut map, low_ram);
            page.screen_info = screen.describe(low_ram);
        }
        page.e820_entries = u8::try_from(map.len()).expect("a handful");
        for (index, entry) in map.into_iter().enumerate() {
            page.e820_table[index] = boot_e820_entry {
                addr: entry.start,
                size: entry.size,
                r#type: e820_type(entry),
            };
        }
        page
    }

    fn write_start_info(
        &self,
        ram: &impl GuestMemoryBackend,
        loader: &Loader<'_>,
    ) -> Result<(), GuestMemoryError> {
        let map = memory_map(self.ram);
        let start_info = hvm_start_info {
            magic: XEN_HVM_START_MAGIC,
            version: 1,
            nr_modules: u32::try_from(self.modules.len()).expect("a few"),
            modlist_paddr: self.modules.first().map_or(0, |_| PVH_MODULES),
            cmdline_paddr: COMMAND_LINE,
            rsdp_paddr: loader.guest.acpi.map_or(0, |_| ACPI_TABLES),
            memmap_paddr: PVH_MEMORY_MAP,
            memmap_entries: u32::try_from(map.len()).expect("a handful"),
            ..hvm_start_info::default()
        };
        ram.write_slice(start_info.as_slice(), GuestAddress(PVH_START_INFO))?;
        for (at, module) in (PVH_MODULES..).step_by(32).zip(&self.modules) {
            let module = hvm_modlist_entry {
                paddr: module.address,
                size: module.length,
                cmdline_paddr: module.text,
                ..hvm_modlist_entry::default()
            };
            ram.write_slice(module.as_slice(), GuestAddress(at))?;
        }
        for (at, entry) in (PVH_MEMORY_MAP..).step_by(24).zip(map) {
            let entry = hvm_memmap_table_entry {
                addr: entry.start,
                size: entry.size,
                type_: e820_type(entry),
                ..hvm_memmap_table_entry::default()
            };
            ram.write_slice(entry.as_slice(), GuestAddress(at))?;
        }
        Ok(())
    }
}

/// Writes the RNG seed as a `setup_data` entry (boot.rst), which consists of the next entry's
/// address, the type, the length and the data.
fn write_seed(ram: &impl GuestMemoryBackend, seed: &[u8]) -> Result<(), GuestMemoryError> {
    let length = u32::try_from(seed.len()).expect("32 bytes");
    ram.write_obj(0u64, GuestAddress(SETUP_DATA))?;
    ram.write_obj(SETUP_RNG_SEED, GuestAddress(SETUP_DATA + 8))?;
    ram.write_obj(length, GuestAddress(SETUP_DATA + 12))?;
    ram.write_slice(seed, GuestAddress(SETUP_DATA + 16))
}

/// Writes a NUL-terminated string.
pub(super) fn write_text(
    ram: &impl GuestMemoryBackend,
    at: u64,
    text: &str,
) -> Result<(), GuestMemoryError> {
    ram.write_slice(text.as_bytes(), GuestAddress(at))?;
    ram.write_obj(0u8, GuestAddress(at + len_u64(text.as_bytes())))
}

/// Writes the initial descriptor table of the processor.
pub(super) fn write_descriptors(
    ram: &impl GuestMemoryBackend,
    table: [u64; 4],
) -> Result<(), GuestMemoryError> {
    for (address, descriptor) in (BOOT_GDT..).step_by(8).zip(table) {
        ram.write_obj(descriptor, GuestAddress(address))?;
    }
    Ok(())
}

/// Writes the page tables and descriptors for [`StartState::linux_64`].
///
/// # Errors
///
/// If the tables are outside of RAM.
///
/// [`StartState::linux_64`]: crate::StartState::linux_64
pub fn write_boot_tables(ram: &Ram) -> Result<(), GuestMemoryError> {
    write_long_mode_tables(ram)
}

fn write_long_mode_tables(ram: &impl GuestMemoryBackend) -> Result<(), GuestMemoryError> {
    write_descriptors(ram, BOOT_DESCRIPTORS)?;
    write_page_tables(ram)
}

/// An identity mapping of the first 4 GiB, with pages of 2 MiB.
fn write_page_tables(ram: &impl GuestMemoryBackend) -> Result<(), GuestMemoryError> {
    let pointers = BOOT_PAGE_TABLES + PAGE;
    let directories = pointers + PAGE;
    ram.write_obj(pointers | PRESENT_WRITABLE, GuestAddress(BOOT_PAGE_TABLES))?;
    for index in 0..4 {
        let entry = (directories + index * PAGE) | PRESENT_WRITABLE;
        ram.write_obj(entry, GuestAddress(pointers + index * 8))?;
    }
    for index in 0..4 * 512 {
        let entry = index << 21 | LARGE | PRESENT_WRITABLE;
        ram.write_obj(entry, GuestAddress(directories + index * 8))?;
    }
    Ok(())
}

/// The type of an entry in the memory maps of all boot protocols.
pub(super) fn e820_type(entry: MapEntry) -> u32 {
    if entry.usable { 1 } else { 2 }
}

/// Returns the size in bytes of the contiguous RAM that starts at address 0.
pub(super) fn low_ram_bytes(ram: &impl GuestMemoryBackend) -> u64 {
    total_ram_bytes(ram).min(LOW_RAM_END)
}

/// Total size of RAM in bytes.
pub(super) fn total_ram_bytes(ram: &impl GuestMemoryBackend) -> u64 {
    ram.iter().map(GuestMemoryRegion::len).sum()
}

const PAGE: u64 = 4096;
const PRESENT_WRITABLE: u64 = 0b11;
const LARGE: u64 = 1 << 7;
const MODULES_END: u64 = 0x8000_0000;
/// The `type_of_loader` value for a boot loader without an assigned ID (boot.rst).
const LOADER_UNASSIGNED: u8 = 0xff;
const XEN_HVM_START_MAGIC: u32 = 0x336e_c578;
const PVH_MEMORY_MAP: u64 = PVH_START_INFO + 0x200;
const PVH_MODULES: u64 = PVH_START_INFO + 0x400;
/// Type of `setup_data`: seed for the random number generator (Linux, `asm/setup_data.h`).
const SETUP_RNG_SEED: u32 = 9;
