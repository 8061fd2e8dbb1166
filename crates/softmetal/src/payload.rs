//! Loads the guest: a kernel with its modules, firmware, or a snapshot.

mod command_line;
mod initramfs;
mod module;

use std::fs::File;
use std::path::Path;

use anyhow::{Context, bail};
use linux_guests::output::say;
use linux_guests::{Flavour, debian, host};
use machine::boot::{PciRoot, StartState};
use machine::devices::{Chipset, VirtioDirectory};
use machine::kernel::{self, ElfEntry, Format, Guest, GuestError, KernelImage, LoadError, Loader};
use machine::snapshot::StoredMachine;
use sha2::{Digest, Sha256};

use crate::config::{Config, GuestArg, IommuArg, Origin, PayloadArgs};
use crate::invocation::inform;
use crate::native::Allocate;
use crate::{embedded, qemu, screen, shares};
pub(crate) use command_line::command_line;
pub(crate) use initramfs::{initrd, packages, with_initramfs};
use module::Module;

/// A guest before it is loaded.
#[derive(Debug)]
pub(crate) enum Payload {
    Kernel(Kernel),
    Firmware(KernelImage),
    /// A snapshot.
    Saved(Box<StoredMachine<File>>),
}

/// A kernel and its boot parameters.
#[derive(Debug)]
pub(crate) struct Kernel {
    image: KernelImage,
    modules: Vec<Module>,
    command_line: String,
    entry: ElfEntry,
    seed: [u8; 32],
    screen: Option<kernel::Screen>,
    /// Whether the embedded guest is used because Linux is unavailable.
    is_fallback: bool,
    uses_virtio_fs: bool,
}

impl Payload {
    /// Reads the configured kernel or firmware.
    pub(crate) fn from_config(config: &Config) -> anyhow::Result<Self> {
        if let Some(path) = &config.payload.firmware {
            return Ok(Self::Firmware(KernelImage::read(path)?));
        }
        let kernel = match (config.payload.custom_kernel(), config.payload.guest) {
            (Some(path), _) if !needs_initramfs(config) => custom_guest(config, path)?,
            (None, GuestArg::Embedded) => embedded_guest(config)?,
            _ => linux_guest(config)?,
        };
        let seed = kernel.seed(config.processor.icount)?;
        let screen = screen::screenshot_framebuffer(&config.devices);
        Ok(Self::Kernel(Kernel {
            seed,
            screen,
            ..kernel
        }))
    }

    /// Whether the embedded guest is used because Linux is unavailable.
    pub(crate) fn is_fallback(&self) -> bool {
        matches!(self, Self::Kernel(kernel) if kernel.is_fallback)
    }

    /// Whether the guest mounts all shared directories by virtio-fs.
    pub(crate) fn uses_virtio_fs(&self) -> bool {
        match self {
            Self::Kernel(kernel) => kernel.uses_virtio_fs,
            Self::Firmware(_) => false,
            Self::Saved(saved) => saved.devices().any(|name| name == VirtioDirectory::NAME),
        }
    }

    /// Allocates `size` bytes of RAM, and loads the guest. Also returns the BSP's initial state.
    pub(crate) fn load(
        &self,
        (size, allocate): (u64, Allocate),
        processors: u8,
        chipset: Chipset,
        pci: PciRoot,
        iommu: Option<IommuArg>,
        has_generation_id: bool,
    ) -> anyhow::Result<(kernel::Ram, StartState)> {
        match self {
            Self::Saved(_) => {
                let ram = allocate(size).context("cannot allocate memory for the snapshot")?;
                Ok((ram, StartState::reset()))
            }
            Self::Firmware(image) => Ok(kernel::load_firmware(size, image)
                .map_err(|error| with_detected_format(error, image))?),
            Self::Kernel(kernel) => {
                let ram = allocate(size)?;
                machine::x86_dbt::Ram::prefer_huge_pages(&ram);
                let acpi = (chipset == Chipset::Acpi).then(|| {
                    let capabilities = iommu.map(IommuArg::capabilities);
                    let tables = machine::boot::describe(processors, pci, capabilities.as_ref());
                    if has_generation_id {
                        tables.with_generation_id().bytes()
                    } else {
                        tables.bytes()
                    }
                });
                let guest = Guest {
                    kernel: &kernel.image,
                    initrd: None,
                    command_line: &kernel.command_line,
                    entry: kernel.entry,
                    acpi: acpi.as_deref(),
                };
                let loader = Loader::new(guest).with_seed(kernel.seed);
                let loader = kernel.modules.iter().fold(loader, |loader, module| {
                    loader.with_module(&module.bytes, &module.text)
                });
                let loader = match kernel.screen {
                    Some(screen) => loader.with_screen(screen),
                    None => loader,
                };
                machine::engines::prepare_memory(&ram, &loader.places(&ram));
                let start = loader.load(&ram).map_err(with_memory_advice)?;
                Ok((ram, start))
            }
        }
    }
}

impl Kernel {
    /// The seed for the guest's RNG: random, or derived from the payload in a deterministic run.
    fn seed(&self, repeatable: bool) -> anyhow::Result<[u8; 32]> {
        if repeatable {
            let sum = Sha256::new().chain_update(&self.command_line);
            let modules = self.modules.iter();
            let sum = modules.fold(sum, |sum, module| sum.chain_update(&module.bytes));
            return Ok(sum.finalize().into());
        }
        random()
    }
}

/// Bytes from the host's RNG.
pub(crate) fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).context("cannot read the host's RNG")?;
    Ok(bytes)
}

/// Adds a hint about units to the error, since a user who writes `--memory 2` probably means
/// gigabytes.
fn with_memory_advice(error: GuestError) -> anyhow::Error {
    match error {
        GuestError::Load(LoadError::TooLittleMemory { needed, given })
            if given < needed && needed < 2 << 30 =>
        {
            let (needed, given) = (needed.div_ceil(1 << 20), given >> 20);
            let example = if given <= 64 { given } else { 2 };
            anyhow::anyhow!(
                "{given} MiB of memory are too little: kernel and initramfs alone need {needed} MiB; raise it, as in --memory {example}G"
            )
        }
        error => error.into(),
    }
}

/// Improves a "not firmware" error with the file's actual format.
fn with_detected_format(error: LoadError, image: &KernelImage) -> GuestError {
    match (error, Format::of(&image.bytes)) {
        (LoadError::NotFirmware { name }, Some(format)) => GuestError::Format { name, format },
        (error, _) => error.into(),
    }
}

fn read_kernel_image(payload: &PayloadArgs, path: &Path) -> Result<KernelImage, LoadError> {
    if payload.no_unpack {
        return KernelImage::read(path)?.decompressed();
    }
    linux_guests::kernel::read(path)
}

fn custom_guest(config: &Config, path: &Path) -> anyhow::Result<Kernel> {
    let initrd = match (&config.payload.initrd, &config.qemu) {
        (Some(initrd), _) => Some(Module::custom_initrd(initrd)),
        (None, Some(qemu)) => qemu::root::build_initramfs(qemu, &config.payload, path)
            .map(|disk| Ok(Module::initrd(disk))),
        (None, None) => None,
    };
    let modules = config.payload.module.iter().map(|text| Module::read(text));
    let modules: anyhow::Result<Vec<_>> = initrd.into_iter().chain(modules).collect();
    let image = read_kernel_image(&config.payload, path);
    let image = match config.qemu {
        // Use the same error message as QEMU, because test suites match on it.
        Some(_) => image.context("could not load kernel")?,
        None => image?,
    };
    Ok(Kernel {
        image,
        modules: modules?,
        command_line: command_line(config, None),
        entry: ElfEntry::Auto,
        seed: [0; 32],
        screen: None,
        is_fallback: false,
        uses_virtio_fs: false,
    })
}

/// The approximate heap size for the decoded code of a Linux boot.
const HEAP: usize = 40 << 20;

/// Prepares a Linux guest with a busybox initramfs.
fn linux_guest(config: &Config) -> anyhow::Result<Kernel> {
    if config.payload.initrd.is_some() {
        bail!(
            "--initrd needs --kernel, and neither --run, --share nor --root: those use the generated initramfs"
        );
    }
    // Check a custom kernel first, so that an invalid file is rejected before busybox is
    // downloaded.
    let custom = config.payload.custom_kernel();
    let custom = custom.map(|path| read_linux(config, path)).transpose()?;
    let files = match files(config) {
        Ok(files) => files,
        Err(error) if config.payload.kernel().is_some() => return Err(error),
        // Do not fall back to the embedded guest, which would succeed without doing the requested
        // work.
        Err(error) if needs_linux(config) => {
            return Err(
                error.context("--run, --root, --share, --install and --guest host need a Linux")
            );
        }
        Err(error) => {
            inform(format_args!("{error:#}"));
            inform("booting the embedded guest instead; the exit code will be 3, not 0");
            let guest = embedded_guest(config)?;
            return Ok(Kernel {
                is_fallback: true,
                ..guest
            });
        }
    };
    let image = custom.map_or_else(|| read_linux(config, &files.kernel), Ok)?;
    Ok(Kernel {
        image,
        modules: vec![Module::initrd(initrd(config, &files)?)],
        command_line: command_line(config, Some(&files)),
        entry: ElfEntry::Auto,
        seed: [0; 32],
        screen: None,
        is_fallback: false,
        uses_virtio_fs: shares::use_virtio_fs(config, &files),
    })
}

fn read_linux(config: &Config, path: &Path) -> anyhow::Result<KernelImage> {
    machine::x86_dbt::vmm::warm_up(HEAP);
    let image = read_kernel_image(&config.payload, path)?;
    if config.payload.custom_kernel().is_some() && !is_linux(&image) {
        bail!(
            "{} is not a Linux kernel: --run, --share and --root need one",
            image.name
        );
    }
    Ok(image)
}

/// Looks for a bzImage header, or Linux's version banner.
fn is_linux(image: &KernelImage) -> bool {
    let greeting = b"Linux version ";
    let mut parts = image.bytes.windows(greeting.len());
    image.bytes.get(0x202..0x206) == Some(b"HdrS") || parts.any(|part| part == greeting)
}

/// Whether the options need the generated initramfs.
fn needs_initramfs(config: &Config) -> bool {
    let has_files = config.storage.root.is_some()
        || !config.storage.share.is_empty()
        || !config.payload.install.is_empty();
    config.program.run.is_some() || config.program.awaits_commands || has_files
}

/// Whether the options rule out the embedded guest.
fn needs_linux(config: &Config) -> bool {
    needs_initramfs(config) || config.payload.guest == GuestArg::Host
}

/// Locates or downloads the configured kernel, and busybox.
pub(crate) fn files(config: &Config) -> anyhow::Result<debian::Files> {
    let net = config.network.net;
    Ok(match config.payload.origin() {
        Origin::File(kernel) => debian::beside(kernel, net)?,
        Origin::Host => host::obtain(net)?,
        _ if config.payload.guest == GuestArg::Embedded => bail!("the embedded guest is not Linux"),
        Origin::Debian => debian_kernel(config, &|flavour| {
            match config.preferred_kernel() {
                Some(version) => debian::obtain_preferred(version, flavour, net),
                None => debian::obtain(flavour, net),
            }
            .context("cannot get Debian's packages (--guest host takes this host's own kernel)")
        })?,
        Origin::DebianVersion(version) => debian_kernel(config, &|flavour| {
            Ok(debian::obtain_version(version, flavour, net)?)
        })?,
        Origin::HostWithoutApt => {
            say("guest:   this host's own kernel, since Debian's needs apt");
            host::obtain(net)?
        }
    })
}

/// Debian's cloud kernel, unless the full one is requested or needed.
fn flavour(config: &Config) -> Flavour {
    let lacks = match config.payload.guest {
        GuestArg::Full => return Flavour::Full,
        _ if !config.storage.share.is_empty() => "9p driver, which shared directories may need",
        _ if config.devices.gpu.is_some() || config.devices.ac97 => {
            "drivers for graphics and sound"
        }
        _ => return Flavour::Cloud,
    };
    say(format_args!(
        "guest:   Debian's full kernel, since the cloud kernel has no {lacks}"
    ));
    Flavour::Full
}

/// Obtains Debian's kernel. Switches from the cloud kernel to the full kernel if a snapshot needs a
/// driver that the cloud kernel lacks.
fn debian_kernel(
    config: &Config,
    obtain: &dyn Fn(Flavour) -> anyhow::Result<debian::Files>,
) -> anyhow::Result<debian::Files> {
    let flavour = flavour(config);
    let files = obtain(flavour)?;
    if flavour == Flavour::Full || !config.uses_snapshot() || config.processor.icount {
        return Ok(files);
    }
    // A warm guest receives a new RNG seed with its command. Any other restored guest needs the
    // `vmgenid` driver to reseed.
    let reason = match config.program.awaits_commands {
        true if initramfs::modules(config, &files).is_err() => "lacks a module",
        false if files.modules(&["vmgenid"]).is_err() => "would not reseed its RNG after a restore",
        _ => return Ok(files),
    };
    say(format_args!(
        "guest:   Debian's full kernel, since the cloud kernel {reason}"
    ));
    obtain(Flavour::Full)
}

fn embedded_guest(config: &Config) -> anyhow::Result<Kernel> {
    if config.program.run.is_some() {
        bail!("--run needs Linux: the embedded guest has no shell");
    }
    if needs_initramfs(config) {
        bail!("--root, --share and --install need Linux: the embedded guest has no files");
    }
    say(format_args!(
        "guest:   embedded, an integer loop of {} million instructions",
        embedded::MILLIONS
    ));
    Ok(Kernel {
        image: KernelImage {
            name: "the embedded guest".into(),
            bytes: embedded::elf(),
        },
        modules: Vec::new(),
        command_line: config.payload.cmdline.clone().unwrap_or_default(),
        entry: ElfEntry::Linux64,
        seed: [0; 32],
        screen: None,
        is_fallback: false,
        uses_virtio_fs: false,
    })
}
