//! Loads a Linux kernel for 64-bit or 32-bit processors.

use std::path::Path;

use anyhow::{Context, Result};
use guest_paging::vm_memory::{Bytes, GuestAddress};
use machine::boot::{PciRoot, StartState};
use machine::engines::IdleTime;
use machine::kernel::{self, ElfEntry, KernelImage, Ram};
use machine::{Machine, MachineBuilder};

use crate::Args;

/// A kernel and its initramfs, decompressed once for any number of boots.
pub(crate) struct Linux<'a> {
    args: &'a Args,
    image: KernelImage,
    entry: Entry,
    initrd: Option<Vec<u8>>,
}

enum Entry {
    Bits64,
    /// With the ELF file from inside the bzImage, unless the kernel must decompress itself.
    Bits32(Option<Vec<u8>>),
}

impl<'a> Linux<'a> {
    pub(crate) fn read(path: &Path, args: &'a Args) -> Result<Self> {
        let mut image = KernelImage::read(path)?;
        let is_32_bit = image.bytes.get(HEADER..HEADER + 4) == Some(b"HdrS")
            && (image.bytes.get(XLOADFLAGS)).is_some_and(|flags| flags & XLF_KERNEL_64 == 0);
        let entry = if is_32_bit {
            // The loader has only the 64-bit protocol. That for 32 bits differs in nothing but the
            // entry point and the processor's mode, which `boot` replaces.
            image.bytes[XLOADFLAGS] |= XLF_KERNEL_64;
            Entry::Bits32(payload(&image))
        } else {
            image = image.unpacked()?.unwrap_or(image);
            Entry::Bits64
        };
        Ok(Self {
            args,
            image,
            entry,
            initrd: args.initrd.as_deref().map(kernel::read_file).transpose()?,
        })
    }

    pub(crate) fn is_32_bit(&self) -> bool {
        matches!(self.entry, Entry::Bits32(_))
    }

    /// A machine at the kernel's entry point, whose runs repeat.
    pub(crate) fn boot(&self) -> Result<MachineBuilder> {
        let ram = kernel::allocate_ram(u64::from(self.args.memory) << 20)?;
        let guest = kernel::Guest {
            kernel: &self.image,
            initrd: self.initrd.as_deref(),
            command_line: &self.args.cmdline,
            entry: ElfEntry::Auto,
            acpi: Some(&machine::boot::acpi_tables(1, PciRoot::Hidden, None)),
        };
        let mut start = kernel::load(&ram, &guest)?;
        if let Entry::Bits32(elf) = &self.entry {
            let entry = match elf {
                Some(elf) => load_elf32(&ram, elf).context("cannot load the kernel's segments")?,
                None => start.rip - ENTRY_64,
            };
            // Flat protected mode without paging, and the zero page in ESI.
            let zero_page = start.rsi;
            start = StartState::pvh(entry);
            (start.rsi, start.rbx) = (zero_page, 0);
        }
        Ok(Machine::loaded(ram, start)
            .time(IdleTime::AtOnce)
            .board(|config| (config.unix_seconds, config.ns_per_instruction) = (0, 1))
            .show_console())
    }
}

/// The decompressed kernel in a bzImage, if the host knows its compression.
fn payload(image: &KernelImage) -> Option<Vec<u8>> {
    let field = |at, size| number(&image.bytes, at, size);
    let start = (field(SETUP_SECTS, 1)? + 1) * 512 + field(PAYLOAD_OFFSET, 4)?;
    // The last four bytes are the decompressed size.
    let length = field(PAYLOAD_LENGTH, 4)?.checked_sub(4)?;
    let packed = KernelImage {
        name: image.name.clone(),
        bytes: image.bytes.get(start..start + length)?.to_vec(),
    };
    let elf = packed.decompressed().ok()?.bytes;
    elf.starts_with(b"\x7fELF\x01").then_some(elf)
}

/// Copies the segments to their physical addresses, and returns the entry point.
fn load_elf32(ram: &Ram, elf: &[u8]) -> Option<u64> {
    const PT_LOAD: usize = 1;
    let field = |at, size| number(elf, at, size);
    let (entry, headers) = (field(0x18, 4)?, field(0x1c, 4)?);
    let (header_size, count) = (field(0x2a, 2)?, field(0x2c, 2)?);
    for header in (0..count).map(|index| headers + index * header_size) {
        let [kind, offset, physical, size] = [0, 4, 12, 16].map(|at| field(header + at, 4));
        if kind? == PT_LOAD {
            let bytes = elf.get(offset?..offset? + size?)?;
            (ram.write_slice(bytes, GuestAddress(physical? as u64))).ok()?;
        }
    }
    Some(entry as u64)
}

/// The little-endian number of `size` bytes at `at`.
fn number(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    let digits = bytes.get(at..at + size)?.iter().rev();
    Some(digits.fold(0, |number, &byte| number << 8 | usize::from(byte)))
}

// Offsets in the setup header of Linux's boot protocol.
const SETUP_SECTS: usize = 0x1f1;
const HEADER: usize = 0x202;
const XLOADFLAGS: usize = 0x236;
const PAYLOAD_OFFSET: usize = 0x248;
const PAYLOAD_LENGTH: usize = 0x24c;
const XLF_KERNEL_64: u8 = 1;
/// The distance of the 64-bit entry point from that for 32 bits.
const ENTRY_64: u64 = 0x200;
