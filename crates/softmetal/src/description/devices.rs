//! The chipset and the optional devices, except the NIC, the console and shared directories.

use std::path::PathBuf;

use anyhow::{Result, bail};
use machine::boot::PciRoot;
use machine::devices::disk_image::Backing;
use machine::devices::{AtaDisk, Chipset};
use machine::kernel::Screen;

use crate::config::{Bus, Config, ConsoleArg, DiskConfig, IommuArg, MachineArg, Resolution};

/// The screen size in pixels, which fits 128 columns and 48 rows of text.
const WIDTH: u16 = 1024;
const HEIGHT: u16 = 768;

#[derive(Debug)]
pub(crate) struct DeviceSet {
    pub(crate) chipset: Chipset,
    pub(crate) pci: PciRoot,
    pub(crate) iommu: Option<IommuArg>,
    pub(crate) disks: Vec<DiskConfig>,
    /// Where the disks' backing files may be.
    pub(crate) backing: Backing,
    pub(crate) entropy: Option<Entropy>,
    /// The initial balloon size in bytes.
    pub(crate) balloon: Option<u64>,
    pub(crate) gpu: Option<Resolution>,
    /// The framebuffer in guest RAM, for a screenshot without a GPU.
    pub(crate) framebuffer: Option<Screen>,
    pub(crate) has_ac97: bool,
    pub(crate) has_test_device: bool,
    /// A snapshot can be restored more than once, and this device tells the guest to reseed its RNG
    /// each time.
    pub(crate) has_generation_id: bool,
    pub(crate) has_firmware_tables: bool,
    pub(crate) option_rom: Option<PathBuf>,
    pub(crate) screenshot: Option<PathBuf>,
    pub(crate) sound: Option<PathBuf>,
    pub(crate) qmp: Option<PathBuf>,
}

/// The source of virtio-rng.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Entropy {
    Host,
    FixedSeed,
    /// The host's RNG is not recorded, so a replayable run has a seed, which its snapshot stores.
    RandomSeed,
}

impl DeviceSet {
    /// `has_generation_id` is `None` unless a snapshot decides it.
    pub(super) fn new(config: &Config, has_generation_id: Option<bool>) -> Result<Self> {
        let (devices, state) = (&config.devices, &config.state);
        let chipset = check_chipset(config)?;
        if config.processor.check.is_some() && needs_virtio(config) {
            bail!(
                "--check lockstep runs two VMs, which cannot share virtio devices: remove those devices"
            );
        }
        check_ata_disks(config)?;
        let has_tables = chipset == Chipset::Acpi && config.payload.firmware.is_none();
        let entropy = match state.record.is_some() || state.gdb.is_some() {
            _ if config.processor.icount => Entropy::FixedSeed,
            true => Entropy::RandomSeed,
            false => Entropy::Host,
        };
        Ok(Self {
            chipset,
            pci: if needs_pci(config) {
                PciRoot::Shown
            } else {
                PciRoot::Hidden
            },
            iommu: devices.iommu,
            disks: config.storage.disk.clone(),
            backing: match config.qemu {
                Some(_) => Backing::Anywhere,
                None => Backing::default(),
            },
            entropy: devices.rng.then_some(entropy),
            balloon: devices.balloon.map(|mib| mib << 20),
            gpu: devices.gpu,
            framebuffer: framebuffer(config)?,
            has_ac97: devices.ac97,
            has_test_device: devices.test_device,
            has_generation_id: has_generation_id
                .unwrap_or_else(|| state.save.is_some() && !config.processor.icount && has_tables),
            has_firmware_tables: config.has_firmware_tables(),
            option_rom: config.payload.option_rom.clone(),
            screenshot: devices.screen.clone(),
            sound: devices.sound.clone(),
            qmp: devices.qmp.clone(),
        })
    }
}

/// Rejects options that `--machine m0` cannot support.
fn check_chipset(config: &Config) -> Result<Chipset> {
    if config.processor.machine == MachineArg::M1 {
        return Ok(Chipset::Acpi);
    }
    if config.network.net.is_some() {
        bail!("--net needs --machine m1: m0 has no PCI");
    }
    if config.devices.iommu.is_some() {
        bail!("--iommu needs --machine m1: m0 has no APICs whose interrupts could be remapped");
    }
    if needs_virtio(config) {
        bail!("virtio disks, --share, --gpu and --console virtio need --machine m1: m0 has no PCI");
    }
    if config.processor.cpus > 1 {
        bail!("--cpus needs --machine m1: m0 has no APICs to start more vCPUs");
    }
    Ok(Chipset::Legacy)
}

/// Whether the guest needs a PCI bus.
fn needs_pci(config: &Config) -> bool {
    config.network.net.is_some()
        || !config.storage.disk.is_empty()
        || config.devices.ac97
        || needs_virtio(config)
}

/// Whether there are virtio devices other than the NIC.
fn needs_virtio(config: &Config) -> bool {
    let disks = config.storage.disk.iter().any(|disk| disk.bus != Bus::Ata);
    let qemu = config.qemu.as_ref();
    let by_name = qemu.is_some_and(|qemu| !qemu.dirs.is_empty() || !qemu.ports.is_empty());
    disks
        || by_name
        || !config.storage.share.is_empty()
        || config.devices.console == ConsoleArg::Virtio
        || config.devices.rng
        || config.devices.balloon.is_some()
        || config.devices.gpu.is_some()
}

fn check_ata_disks(config: &Config) -> Result<()> {
    let disks = config
        .storage
        .disk
        .iter()
        .filter(|disk| disk.bus == Bus::Ata);
    if disks.count() > AtaDisk::MAX {
        let remedy = match config.qemu {
            Some(_) => "further ones are virtio disks (if=virtio)",
            None => "write --disk FILE,snapshot for further ones",
        };
        bail!("ATA channels have {} disks: {remedy}", AtaDisk::MAX);
    }
    Ok(())
}

fn framebuffer(config: &Config) -> Result<Option<Screen>> {
    if config.devices.screen.is_none() || config.devices.gpu.is_some() {
        return Ok(None);
    }
    // A direct kernel boot is the only way to announce a framebuffer to the guest.
    for (is_set, option) in [
        (config.payload.firmware.is_some(), "--firmware"),
        (config.state.restore.is_some(), "--restore"),
        (config.state.replay.is_some(), "--replay"),
    ] {
        if is_set {
            bail!("--screen with {option} needs a VM with a GPU: --gpu");
        }
    }
    Ok(Some(Screen::new(WIDTH, HEIGHT)))
}
