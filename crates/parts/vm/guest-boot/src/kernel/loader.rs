//! The configurable loader, which supports modules, a seed and a screen, and gives detailed errors.

use std::ops::Range;

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use super::format::Format;
use super::image::Notes;
use super::unpack::verify_initramfs;
use super::{Guest, KernelImage, LoadError, Ram, Screen, bzimage, elf, multiboot};
use pc_platform::start::StartState;

/// Loads a [`Guest`] with additional data: further modules, a seed and a screen.
///
/// ```
/// # use guest_boot::kernel::{self, ElfEntry, Guest, KernelImage, Loader};
/// # let kernel = KernelImage { name: "xen".into(), bytes: Vec::new() };
/// # let (dom0, disk) = (b"", b"");
/// # let entry = ElfEntry::Auto;
/// # let guest = Guest { kernel: &kernel, initrd: None, command_line: "", entry, acpi: None };
/// # let ram = kernel::allocate_ram(64 << 20)?;
/// let loader = Loader::new(guest)
///     .with_module(dom0, "vmlinuz console=hvc0")
///     .with_module(disk, "initrd.img");
/// let start = loader.load(&ram);
/// # assert!(start.is_err());
/// # Ok::<(), kernel::LoadError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Loader<'a> {
    pub(super) guest: Guest<'a>,
    pub(super) seed: Option<[u8; SEED]>,
    pub(super) screen: Option<Screen>,
    modules: Vec<Module<'a>>,
}

/// A boot module with its command line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Module<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) text: &'a str,
}

/// The length of an RNG seed in bytes. Linux needs this much entropy before it provides random
/// numbers.
const SEED: usize = 32;

impl<'a> Loader<'a> {
    /// Maximum number of modules for a kernel, including its initramfs.
    pub const MAX_MODULES: usize = 32;

    /// Creates a loader for `guest`, whose initramfs is the first module.
    #[must_use]
    pub fn new(guest: Guest<'a>) -> Self {
        let disk = guest.initrd.map(|bytes| Module { bytes, text: "" });
        Self {
            guest,
            seed: None,
            screen: None,
            modules: disk.into_iter().collect(),
        }
    }

    /// Gives Linux an RNG seed, without which it spends its first second collecting entropy. Two
    /// machines with the same seed start with the same numbers. Ignored for other kernels.
    #[must_use]
    pub fn with_seed(mut self, seed: [u8; SEED]) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Gives Linux a framebuffer, at the top of the RAM below 3 GiB. Other kernels are not told
    /// about the framebuffer, and can use that memory as ordinary RAM.
    #[must_use]
    pub fn with_screen(mut self, screen: Screen) -> Self {
        self.screen = Some(screen);
        self
    }

    /// Adds a module with its command line: by convention a name, followed by a space and its
    /// arguments.
    #[must_use]
    pub fn with_module(mut self, bytes: &'a [u8], text: &'a str) -> Self {
        self.modules.push(Module { bytes, text });
        self
    }

    /// Loads the guest into `ram` and returns the initial state of its processor.
    ///
    /// # Errors
    ///
    /// If the image is not a kernel, does not fit into memory, or does not support the additional
    /// data.
    pub fn load(&self, ram: &Ram) -> Result<StartState, GuestError> {
        self.load_into(ram)
    }

    /// Like [`load`](Self::load), for any type of memory, such as one with a dirty bitmap. Its
    /// regions must be those of [`ram_ranges`](super::ram_ranges).
    ///
    /// # Errors
    ///
    /// As `load`.
    pub fn load_into(&self, ram: &impl GuestMemoryBackend) -> Result<StartState, GuestError> {
        let kernel = self.guest.kernel;
        let texts = [self.guest.command_line].into_iter();
        for text in texts.chain(self.modules.iter().map(|module| module.text)) {
            if let Some(at) = text.bytes().position(|byte| byte < 0x20 || byte == 0x7f) {
                return Err(LoadError::CommandLineCharacter { at }.into());
            }
        }
        let is_linux = self.seed.is_some() || self.screen.is_some();
        let protocol = Protocol::detect_from_headers(&self.guest, is_linux);
        let protocol = protocol.ok_or_else(|| not_a_kernel_error(kernel))?;
        let limit = match protocol {
            Protocol::BzImage | Protocol::Linux => 1,
            Protocol::Pvh | Protocol::Multiboot => Self::MAX_MODULES,
        };
        let given = self.modules.len();
        if given > limit {
            let name = kernel.name.clone();
            return Err(GuestError::Modules { name, given, limit });
        }
        if let Some(initrd) = self.guest.initrd {
            let memory = ram.iter().map(GuestMemoryRegion::len).sum();
            verify_initramfs(initrd, memory).map_err(LoadError::Initramfs)?;
        }
        let started = match protocol {
            Protocol::BzImage => bzimage::load(ram, self),
            Protocol::Pvh | Protocol::Linux => elf::load(ram, self, protocol),
            Protocol::Multiboot => multiboot::load(ram, self),
        };
        started.map_err(|error| match error {
            LoadError::NotAKernel { .. } => not_a_kernel_error(kernel),
            error => error.into(),
        })
    }

    /// Returns the address ranges that an ELF kernel and its modules will occupy, for callers that
    /// prepare the memory before [`load`](Self::load). Empty for other kernels, and if they do not
    /// fit.
    #[must_use]
    pub fn places(&self, ram: &Ram) -> Vec<Range<u64>> {
        elf::load_ranges(ram, self).unwrap_or_default()
    }

    pub(super) fn modules(&self) -> &[Module<'a>] {
        &self.modules
    }
}

/// How a kernel is loaded and started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    BzImage,
    /// An ELF image started with the Linux boot protocol.
    Linux,
    Pvh,
    Multiboot,
}

impl Protocol {
    /// Returns the protocol of a guest's kernel, if the file is one.
    ///
    /// The headers are checked before the ELF class, since images with a 32-bit entry point may
    /// also be 64-bit files.
    fn detect_from_headers(guest: &Guest<'_>, is_linux: bool) -> Option<Self> {
        let bytes = &guest.kernel.bytes;
        if bzimage::is_bzimage(bytes) {
            return Some(Self::BzImage);
        }
        let is_elf_64 = elf::is_elf_kernel(bytes);
        if is_elf_64 && guest.entry == super::ElfEntry::Linux64 {
            return Some(Self::Linux);
        }
        let notes = Notes::from_elf(bytes);
        if is_elf_64 && notes.pvh {
            // Prefer the Linux boot protocol if a Linux kernel is given an RNG seed or a
            // framebuffer, because PVH cannot pass either.
            let is_told_more = notes.linux && is_linux;
            return Some(if is_told_more { Self::Linux } else { Self::Pvh });
        }
        if multiboot::is_multiboot(bytes) {
            return Some(Self::Multiboot);
        }
        (is_elf_64 && Format::of(bytes).is_none()).then_some(Self::Linux)
    }
}

/// Returns the error for a file that is not a kernel, with its format if known.
fn not_a_kernel_error(kernel: &KernelImage) -> GuestError {
    let name = kernel.name.clone();
    match Format::of(&kernel.bytes) {
        Some(format) => GuestError::Format { name, format },
        None => LoadError::NotAKernel { name }.into(),
    }
}

/// Why a [`Loader`] cannot load a guest.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GuestError {
    /// An error that can occur with any guest.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The file is neither a kernel nor firmware.
    #[error("{name} is {format}{}", advice_for_format(*format))]
    Format {
        /// The name of the rejected image.
        name: String,
        /// The detected file format.
        format: Format,
    },
    /// The kernel's boot protocol does not support so many modules.
    #[error(
        "{given} modules for {name}, which takes {limit}: only Multiboot and PVH kernels take several"
    )]
    Modules {
        /// The name of the kernel image.
        name: String,
        /// Number of modules, including the initramfs.
        given: usize,
        /// Maximum number of modules that the boot protocol supports.
        limit: usize,
    },
}

fn advice_for_format(format: Format) -> &'static str {
    match format {
        Format::Gzip | Format::Xz | Format::Zstd | Format::Bzip2 => ": unpack it first",
        Format::Multiboot2 => ": build it for Multiboot 1 or PVH, or let GRUB start it",
        Format::UefiFirmware => ": this machine has none of UEFI's flash memory; SeaBIOS starts",
        Format::UefiProgram => ": this machine has no UEFI to run it",
        _ => ", no kernel for a PC",
    }
}

impl From<GuestError> for LoadError {
    /// Converts to the closest `LoadError`.
    fn from(error: GuestError) -> Self {
        match error {
            GuestError::Load(error) => error,
            GuestError::Format { name, .. } | GuestError::Modules { name, .. } => {
                Self::NotAKernel { name }
            }
        }
    }
}
