//! Loads the guest: a kernel with its modules, firmware, or a snapshot.

mod initramfs;
mod module;

use std::fs::File;
use std::path::Path;

use anyhow::{Context, bail};
use linux_guests::output::say;
use machine::boot::StartState;
use machine::devices::Chipset;
use machine::kernel::{self, ElfEntry, Format, Guest, GuestError, KernelImage, LoadError, Loader};
use machine::snapshot::StoredMachine;
use qemu_compat::QemuSettings;
use sha2::{Digest, Sha256};

use crate::config::IommuArg;
use crate::description::{Boot, CustomKernel, Description, Linux};
use crate::{embedded, native, qemu};
pub(crate) use initramfs::{initrd, with_ram_disk};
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
}

impl Payload {
    /// Reads the guest's kernel or firmware, unless it starts from the snapshot `saved`.
    pub(crate) fn new(
        guest: &Description,
        saved: Option<StoredMachine<File>>,
    ) -> anyhow::Result<Self> {
        let kernel = match &guest.boot {
            None => {
                let saved = saved.expect("a guest that does not boot has a snapshot");
                return Ok(Self::Saved(Box::new(match guest.state.is_warm() {
                    true => saved.for_zeroed_memory(),
                    false => saved,
                })));
            }
            Some(Boot::Firmware(path)) => return Ok(Self::Firmware(KernelImage::read(path)?)),
            Some(Boot::Custom(custom)) => custom_guest(custom, guest.qemu.as_ref())?,
            Some(Boot::Linux(linux)) => linux_guest(linux)?,
            Some(Boot::Embedded { command_line, .. }) => embedded_guest(command_line),
        };
        let seed = kernel.seed(guest.processor.is_deterministic)?;
        Ok(Self::Kernel(Kernel { seed, ..kernel }))
    }

    /// Allocates RAM, and loads the guest. Also returns the BSP's initial state.
    pub(crate) fn load(&self, guest: &Description) -> anyhow::Result<(kernel::Ram, StartState)> {
        let Description {
            processor, devices, ..
        } = guest;
        match self {
            Self::Saved(_) => {
                let ram = native::allocate_ram(processor)
                    .context("cannot allocate memory for the snapshot")?;
                Ok((ram, StartState::reset()))
            }
            Self::Firmware(image) => Ok(kernel::load_firmware(processor.memory_mib << 20, image)
                .map_err(|error| with_detected_format(error, image))?),
            Self::Kernel(kernel) => {
                let ram = native::allocate_ram(processor)?;
                machine::x86_dbt::Ram::prefer_huge_pages(&ram);
                let acpi = (devices.chipset == Chipset::Acpi).then(|| {
                    let capabilities = devices.iommu.map(IommuArg::capabilities);
                    let tables = machine::boot::describe(
                        processor.vcpus,
                        devices.pci,
                        capabilities.as_ref(),
                    );
                    if devices.has_generation_id {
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
                let loader = match devices.framebuffer {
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

fn read_kernel_image(path: &Path, is_unpacked: bool) -> Result<KernelImage, LoadError> {
    match is_unpacked {
        true => linux_guests::kernel::read(path),
        false => KernelImage::read(path)?.decompressed(),
    }
}

fn custom_guest(custom: &CustomKernel, qemu: Option<&QemuSettings>) -> anyhow::Result<Kernel> {
    let initrd = match (&custom.initrd, qemu) {
        (Some(initrd), _) => Some(Module::custom_initrd(initrd)),
        (None, Some(qemu)) => {
            qemu::root::build_initramfs(qemu, custom).map(|disk| Ok(Module::initrd(disk)))
        }
        (None, None) => None,
    };
    let modules = custom.modules.iter().map(|text| Module::read(text));
    let modules: anyhow::Result<Vec<_>> = initrd.into_iter().chain(modules).collect();
    let image = read_kernel_image(&custom.image, custom.is_unpacked);
    let image = match qemu {
        // Use the same error message as QEMU, because test suites match on it.
        Some(_) => image.context("could not load kernel")?,
        None => image?,
    };
    Ok(Kernel {
        image,
        modules: modules?,
        command_line: custom.command_line.clone(),
        entry: ElfEntry::Auto,
        seed: [0; 32],
    })
}

/// The approximate heap size for the decoded code of a Linux boot.
const HEAP: usize = 40 << 20;

fn linux_guest(linux: &Linux) -> anyhow::Result<Kernel> {
    machine::x86_dbt::vmm::warm_up(HEAP);
    let image = read_kernel_image(&linux.image, linux.is_unpacked)?;
    if linux.initramfs.is_custom_kernel && !is_linux(&image) {
        bail!(
            "{} is not a Linux kernel: --run, --share and --root need one",
            image.name
        );
    }
    Ok(Kernel {
        image,
        modules: vec![Module::initrd(initrd(&linux.initramfs)?)],
        command_line: linux.command_line.clone(),
        entry: ElfEntry::Auto,
        seed: [0; 32],
    })
}

/// Looks for a bzImage header, or Linux's version banner.
fn is_linux(image: &KernelImage) -> bool {
    let greeting = b"Linux version ";
    let mut parts = image.bytes.windows(greeting.len());
    image.bytes.get(0x202..0x206) == Some(b"HdrS") || parts.any(|part| part == greeting)
}

fn embedded_guest(command_line: &str) -> Kernel {
    say(format_args!(
        "guest:   embedded, an integer loop of {} million instructions",
        embedded::MILLIONS
    ));
    Kernel {
        image: KernelImage {
            name: "the embedded guest".into(),
            bytes: embedded::elf(),
        },
        modules: Vec::new(),
        command_line: command_line.to_owned(),
        entry: ElfEntry::Linux64,
        seed: [0; 32],
    }
}
