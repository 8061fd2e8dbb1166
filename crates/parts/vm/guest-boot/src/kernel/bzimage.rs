//! The Linux bzImage, started at its 64-bit entry point: the kernel decompresses itself.

use std::io::Cursor;

use linux_loader::loader::bootparam::setup_header;
use linux_loader::loader::{BzImage, KernelLoader};
use vm_memory::{GuestAddress, GuestMemoryBackend};

use super::boot_data::{BootData, low_ram_bytes};
use super::{LoadError, Loader, check_command_line, len_u64, u16_at, u32_at, u64_at};
use pc_platform::start::StartState;

pub(super) fn is_bzimage(bytes: &[u8]) -> bool {
    u16_at(bytes, BOOT_FLAG) == Some(0xaa55) && bytes.get(HEADER..HEADER + 4) == Some(b"HdrS")
}

pub(super) fn load(
    ram: &impl GuestMemoryBackend,
    loader: &Loader<'_>,
) -> Result<StartState, LoadError> {
    let guest = &loader.guest;
    let name = || guest.kernel.name.clone();
    let bytes = &guest.kernel.bytes;
    let header = Header::parse(bytes).ok_or_else(|| LoadError::Truncated {
        name: name(),
        needed: HEADER_END,
        found: len_u64(bytes),
    })?;
    if header.version < VERSION_2_12 || header.xloadflags & XLF_KERNEL_64 == 0 {
        return Err(LoadError::No64BitEntry { name: name() });
    }
    let (needed, found) = (header.image_length(), len_u64(bytes));
    // Round up to a 16-byte paragraph, because the last one may be incomplete, as in memtest86+.
    if found.next_multiple_of(16) < needed {
        return Err(LoadError::Truncated {
            name: name(),
            needed,
            found,
        });
    }
    check_command_line(guest.command_line, header.command_line_limit())?;
    // The protected-mode part may be longer than the memory that the kernel needs for decompressing
    // itself.
    let size = u64::from(header.init_size).max(found - header.setup_length());
    let kernel_end = header.preferred_address.saturating_add(size);
    let boot_data = BootData::plan(ram, loader, kernel_end)?;
    if kernel_end > low_ram_bytes(ram) {
        return Err(boot_data.too_little_memory());
    }
    let load_at = GuestAddress(header.preferred_address);
    let loaded =
        BzImage::load(ram, Some(load_at), &mut Cursor::new(bytes), None).map_err(|source| {
            LoadError::Loader {
                name: name(),
                source,
            }
        })?;
    let setup = loaded.setup_header.unwrap_or_default();
    boot_data
        .write(ram, loader, setup)
        .map_err(LoadError::BootData)?;
    // The 64-bit entry point is at offset 0x200 of the loaded kernel (boot.rst).
    Ok(StartState::linux_64(header.preferred_address + 0x200))
}

/// The required fields of the setup header (boot.rst, "The Real-Mode Kernel Header").
struct Header {
    setup_sectors: u8,
    paragraphs: u32,
    version: u16,
    xloadflags: u16,
    command_line_size: u32,
    preferred_address: u64,
    init_size: u32,
}

impl Header {
    fn parse(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            setup_sectors: *bytes.get(0x1f1)?,
            paragraphs: u32_at(bytes, 0x1f4)?,
            version: u16_at(bytes, 0x206)?,
            xloadflags: u16_at(bytes, 0x236)?,
            command_line_size: u32_at(bytes, 0x238)?,
            preferred_address: u64_at(bytes, 0x258)?,
            init_size: u32_at(bytes, 0x260)?,
        })
    }

    /// Returns the length in bytes of the boot sector and the setup code. A `setup_sects` of 0
    /// means 4 sectors.
    fn setup_length(&self) -> u64 {
        let sectors = if self.setup_sectors == 0 {
            4
        } else {
            self.setup_sectors
        };
        (u64::from(sectors) + 1) * 512
    }

    /// Returns the length of the whole image in bytes. The header's `syssize` gives the size of the
    /// protected-mode code in 16-byte paragraphs.
    fn image_length(&self) -> u64 {
        self.setup_length() + u64::from(self.paragraphs) * 16
    }

    fn command_line_limit(&self) -> usize {
        usize::try_from(self.command_line_size)
            .map_or(0, |size| size.min(super::boot_data::COMMAND_LINE_CAPACITY))
    }
}

/// The setup header for an ELF kernel, which does not contain one.
pub(super) fn synthetic_header() -> setup_header {
    setup_header {
        boot_flag: 0xaa55,
        header: u32::from_le_bytes(*b"HdrS"),
        version: 0x020f,
        // "LOADED_HIGH: the protected-mode code is loaded at 0x100000."
        loadflags: 1,
        kernel_alignment: 0x100_0000,
        ..setup_header::default()
    }
}

const BOOT_FLAG: usize = 0x1fe;
const HEADER: usize = 0x202;
const HEADER_END: u64 = 0x268;
/// The boot protocol version that introduced `xloadflags`.
const VERSION_2_12: u16 = 0x020c;
const XLF_KERNEL_64: u16 = 1 << 0;
