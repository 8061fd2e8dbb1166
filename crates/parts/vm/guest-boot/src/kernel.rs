//! Loads a kernel: a Linux bzImage, a 64-bit ELF image or a Multiboot image, with its command line,
//! initramfs or modules, and the tables that the boot protocols require.
//!
//! References: Linux Documentation/arch/x86/boot.rst and zero-page.rst (boot protocol 2.15); Xen
//! docs/misc/pvh.pandoc.

mod bios;
mod boot_data;
mod bzimage;
mod elf;
mod firmware;
mod format;
mod image;
mod loader;
mod multiboot;
mod screen;
#[cfg(test)]
mod tests;
mod unpack;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::io::Errno;
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap, GuestRegionMmap};

pub use boot_data::write_boot_tables;
pub use firmware::load_firmware;
pub use format::Format;
pub use loader::{GuestError, Loader};
pub use screen::Screen;

use crate::layout::{HIGH_RAM, LOW_RAM_END};
use pc_platform::start::StartState;

/// Guest RAM.
pub type Ram = GuestMemoryMmap<()>;

/// Allocates `size` bytes of RAM: contiguous from zero up to 3 GiB, the rest above 4 GiB.
///
/// # Errors
///
/// If the host does not have enough memory, or `size` is zero.
pub fn allocate_ram(size: u64) -> Result<Ram, LoadError> {
    Ram::from_ranges(&ram_ranges(size)).map_err(|source| LoadError::Ram { size, source })
}

/// Like [`allocate_ram`], but in files that another process can map and whose size cannot be
/// changed.
///
/// # Errors
///
/// If the host cannot provide the shared memory.
pub fn allocate_shared_ram(size: u64) -> Result<Ram, LoadError> {
    let file = |length: usize| {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("guest-ram", flags)?;
        ftruncate(&file, length as u64 + HUGE_PAGE)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        Ok(Arc::new(File::from(file)))
    };
    let mut regions = Vec::new();
    for (start, length) in ram_ranges(size) {
        let file = file(length).map_err(|errno: Errno| LoadError::SharedRam {
            size,
            source: errno.into(),
        })?;
        regions.push(map_aligned(start, length, &file, size)?);
    }
    Ram::from_regions(regions).map_err(|source| LoadError::Ram {
        size,
        source: source.into(),
    })
}

/// Maps a file at an address that is aligned for huge pages. A trial mapping first reveals which
/// address the host would choose, since the real mapping is very likely to get the same one.
fn map_aligned(
    start: GuestAddress,
    length: usize,
    file: &Arc<File>,
    size: u64,
) -> Result<GuestRegionMmap, LoadError> {
    let map = |offset| {
        let file = FileOffset::from_arc(Arc::clone(file), offset);
        GuestRegionMmap::from_range(start, length, Some(file))
            .map_err(|source| LoadError::Ram { size, source })
    };
    let address = map(0)?.as_ptr().addr() as u64;
    map(address % HUGE_PAGE)
}

const HUGE_PAGE: u64 = 2 << 20;

/// Returns the address ranges for `size` bytes of RAM.
#[must_use]
pub fn ram_ranges(size: u64) -> Vec<(GuestAddress, usize)> {
    let piece =
        |start: u64, size: u64| usize::try_from(size).map(|size| (GuestAddress(start), size));
    let high = size.saturating_sub(LOW_RAM_END);
    let pieces = [piece(0, size.min(LOW_RAM_END)), piece(HIGH_RAM, high)];
    pieces
        .into_iter()
        .flatten()
        .filter(|&(_, size)| size > 0)
        .collect()
}

/// Why a guest cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The host cannot provide shared memory.
    #[error("cannot allocate {size} bytes of shared guest memory")]
    SharedRam {
        /// Requested size in bytes.
        size: u64,
        /// The host's error.
        #[source]
        source: io::Error,
    },
    /// The host cannot provide that much memory.
    #[error("cannot allocate {size} bytes of guest memory")]
    Ram {
        /// Requested size in bytes.
        size: u64,
        /// The host's error.
        source: vm_memory::mmap::FromRangesError,
    },
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    File {
        /// The path of the unreadable file.
        path: PathBuf,
        /// The host's error.
        source: io::Error,
    },
    /// A compressed archive of the initramfs is damaged, or larger than the guest's memory.
    #[error("cannot load the initramfs")]
    Initramfs(#[source] io::Error),
    /// The image has neither a boot sector nor an ELF header.
    #[error("{name} is neither a Linux bzImage nor a 64-bit x86 ELF kernel nor a Multiboot image")]
    NotAKernel {
        /// The name of the rejected image.
        name: String,
    },
    /// The image is not a ROM that a PC can start from.
    #[error(
        "{name} is not firmware: expected a ROM of a multiple of 64 KiB with code in its last 16 bytes"
    )]
    NotFirmware {
        /// The name of the rejected image.
        name: String,
    },
    /// The image is shorter than its header says.
    #[error("{name} is truncated: {needed} bytes are needed, {found} are there")]
    Truncated {
        /// The name of the truncated image.
        name: String,
        /// Length in bytes according to the header.
        needed: u64,
        /// Actual length in bytes.
        found: u64,
    },
    /// A bzImage for 32-bit processors, or for a boot protocol before 2.12.
    #[error("{name} has no 64-bit entry point")]
    No64BitEntry {
        /// The name of the rejected image.
        name: String,
    },
    /// Kernel and initramfs do not fit into memory.
    #[error("{}", describe_shortage(*needed, *given))]
    TooLittleMemory {
        /// Number of bytes needed below 2 GiB.
        needed: u64,
        /// Size of the RAM in bytes.
        given: u64,
    },
    /// The command line exceeds the kernel's limit.
    #[error("the command line has {length} bytes, the kernel takes {limit}")]
    CommandLineTooLong {
        /// Length of the command line in bytes.
        length: usize,
        /// The kernel's limit in bytes.
        limit: usize,
    },
    /// The command line contains a control character, such as a zero byte.
    #[error("the command line has a control character at byte {at}")]
    CommandLineCharacter {
        /// The position of the control character in the command line.
        at: usize,
    },
    /// The loader considers the image malformed.
    #[error("{name} cannot be loaded")]
    Loader {
        /// The name of the malformed image.
        name: String,
        /// The loader's error.
        source: linux_loader::loader::Error,
    },
    /// Boot data is outside of RAM.
    #[error("boot data does not fit in memory")]
    BootData(#[source] vm_memory::GuestMemoryError),
}

/// Formats the out-of-memory error. An initramfs must end below 2 GiB, so more memory than that
/// does not help.
fn describe_shortage(needed: u64, given: u64) -> String {
    if needed > given {
        format!("{given} bytes of memory are too little: kernel and RAM disk need {needed}")
    } else {
        format!(
            "kernel and RAM disk need {needed} bytes, and must end below 2 GiB: more memory does not help, a smaller RAM disk does"
        )
    }
}

/// A kernel image in memory.
#[derive(Clone, Debug)]
pub struct KernelImage {
    /// The name used in messages.
    pub name: String,
    /// The content of the file.
    pub bytes: Vec<u8>,
}

impl KernelImage {
    /// Reads a file, such as `"vmlinuz"`.
    ///
    /// # Errors
    ///
    /// [`LoadError::File`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, LoadError> {
        Self::read(path.as_ref())
    }

    /// Like [`open`](Self::open), for a [`Path`].
    ///
    /// # Errors
    ///
    /// [`LoadError::File`].
    pub fn read(path: &Path) -> Result<Self, LoadError> {
        let bytes = read_file(path)?;
        Ok(Self {
            name: path.display().to_string(),
            bytes,
        })
    }
}

/// Reads a file; the error contains its name.
///
/// # Errors
///
/// [`LoadError::File`].
pub fn read_file(path: &Path) -> Result<Vec<u8>, LoadError> {
    std::fs::read(path).map_err(|source| LoadError::File {
        path: path.to_path_buf(),
        source,
    })
}

/// Selects the entry point of an ELF image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ElfEntry {
    /// Use the PVH entry point if the image has a PVH note. Otherwise use the ELF header's entry
    /// point, with the 64-bit Linux boot protocol.
    #[default]
    Auto,
    /// The entry point of the ELF header, with the 64-bit Linux boot protocol.
    Linux64,
}

/// Everything to load for a guest.
#[derive(Clone, Copy, Debug)]
pub struct Guest<'a> {
    /// The kernel image to boot.
    pub kernel: &'a KernelImage,
    /// The initramfs.
    pub initrd: Option<&'a [u8]>,
    /// The kernel command line.
    pub command_line: &'a str,
    /// The entry point of an ELF image.
    pub entry: ElfEntry,
    /// ACPI tables to put at [`ACPI_TABLES`](crate::layout::ACPI_TABLES).
    pub acpi: Option<&'a [u8]>,
}

/// Loads `guest` into `ram` and returns the initial state of its processor. A [`Loader`] supports
/// more options, and returns more detailed errors.
///
/// # Errors
///
/// If the image is not a kernel, does not fit into memory, or does not support the command line.
pub fn load(ram: &Ram, guest: &Guest<'_>) -> Result<StartState, LoadError> {
    Ok(Loader::new(*guest).load(ram)?)
}

fn check_command_line(command_line: &str, limit: usize) -> Result<(), LoadError> {
    let length = command_line.len();
    if length > limit {
        Err(LoadError::CommandLineTooLong { length, limit })
    } else {
        Ok(())
    }
}

/// Reads a little-endian number of an image; `None` beyond its end.
fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(
        bytes.get(at..at.checked_add(2)?)?.try_into().ok()?,
    ))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(
        bytes.get(at..at.checked_add(4)?)?.try_into().ok()?,
    ))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(
        bytes.get(at..at.checked_add(8)?)?.try_into().ok()?,
    ))
}

fn len_u64(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).expect("a length fits 64 bits")
}
