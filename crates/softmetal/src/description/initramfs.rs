//! The contents of the generated initramfs: drivers, mounts, packages and the guest's command.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use linux_guests::debian::{self, ModuleIndex};
use linux_guests::initramfs::{
    Addressing, Caller, Descriptors, HostFiles, InputFile, KernelLog, Overlay, Program,
    ScratchDisk, Shell, Streams,
};

use super::files::{has_virtio_fs_root, mount_tags, scratch_disk, use_uncached_9p, uses_virtio_fs};
use super::{KernelReports, streams};
use crate::config::{Bus, Config, ConsoleArg, PayloadArgs, Profile};
use crate::volumes;

/// The arguments of a `RamDisk`, whose methods explain them.
#[derive(Debug)]
pub(crate) struct Initramfs {
    pub(crate) busybox: PathBuf,
    pub(crate) packages: Vec<PathBuf>,
    pub(crate) programs: Vec<(String, Vec<u8>)>,
    pub(crate) has_full_setup: bool,
    pub(crate) is_supervised: bool,
    pub(crate) skips_shutdown: bool,
    pub(crate) starts_aps_late: bool,
    pub(crate) is_custom_kernel: bool,

    pub(crate) modules: Vec<PathBuf>,
    pub(crate) network_modules: Vec<PathBuf>,
    pub(crate) volume_drivers: Vec<PathBuf>,
    pub(crate) module_index: Option<ModuleIndex>,
    pub(crate) addressing: Addressing,

    pub(crate) root_device: Option<String>,
    pub(crate) host_files: Option<HostFiles>,
    /// The tag and mount point of each share after the first.
    pub(crate) other_shares: Vec<(String, String)>,
    pub(crate) private_tags: Vec<String>,
    pub(crate) scratch_disk: Option<ScratchDisk>,
    pub(crate) overlay: Option<Overlay>,
    pub(crate) is_virtio_fs: bool,
    pub(crate) is_root_virtio_fs: bool,
    pub(crate) is_9p_uncached: bool,

    pub(crate) commands: Option<String>,
    pub(crate) direct_program: Option<Program>,
    pub(crate) awaits_commands: bool,
    pub(crate) streams: Option<Streams>,
    pub(crate) descriptors: Option<Descriptors>,
    pub(crate) input_file: Option<InputFile>,
    pub(crate) kernel_log: Option<KernelLog>,
    pub(crate) shell: Option<Shell>,
    pub(crate) user: Option<String>,
    pub(crate) caller: Option<Caller>,
}

impl Initramfs {
    pub(crate) fn new(config: &Config, files: &debian::Files) -> Result<Self> {
        let (program, storage) = (&config.program, &config.storage);
        let dirs = config.shared_dirs()?;
        let private_tags = mount_tags()
            .zip(&dirs)
            .filter_map(|(tag, dir)| (storage.private && !dir.read_only).then_some(tag))
            .collect();
        let mut mount_points = dirs.into_iter().map(|dir| dir.at);
        let host_files = mount_points.next().map(|at| HostFiles {
            at,
            tools: storage.host_tools,
        });
        let volumes = volumes::list_volumes(&storage.disk)?;
        let root_device = storage
            .root
            .as_ref()
            .map(|root| volumes::find(root, &volumes));
        Ok(Self {
            busybox: files.busybox.clone(),
            packages: packages(&config.payload)?,
            programs: match config.payload.install.is_empty() {
                true => config.payload.packed.clone(),
                // Create `/var/log/wtmp` as Debian's installer does, because installed programs
                // rely on `/var/log` existing.
                false => vec![("var/log/wtmp".to_owned(), Vec::new())],
            },
            has_full_setup: config.has_full_setup(),
            is_supervised: config.profile() == Profile::Ordinary,
            skips_shutdown: config.can_skip_shutdown(),
            starts_aps_late: starts_aps_late(config),
            is_custom_kernel: config.payload.custom_kernel().is_some(),

            modules: modules(config, files)?,
            network_modules: files.modules.clone(),
            volume_drivers: files.modules_if_any(&volumes::drivers(&volumes, files))?,
            module_index: match config.has_full_setup() && storage.host_tools {
                true => files.module_index()?,
                false => None,
            },
            addressing: config.network.addressing(),

            root_device: root_device.transpose()?,
            host_files,
            other_shares: mount_tags().skip(1).zip(mount_points).collect(),
            private_tags,
            scratch_disk: scratch_disk(config)?,
            overlay: storage.overlay.clone(),
            is_virtio_fs: uses_virtio_fs(config, files),
            is_root_virtio_fs: has_virtio_fs_root(config),
            is_9p_uncached: use_uncached_9p(config),

            commands: program.run.clone(),
            direct_program: program.direct_program.clone(),
            awaits_commands: program.awaits_commands,
            streams: program
                .streams
                .map(|streams| streams.to_initramfs_streams(config.devices.console)),
            descriptors: streams::command_descriptors(config),
            input_file: streams::input_file(config),
            kernel_log: KernelReports::new(config)?.relay,
            shell: streams::plain_shell(config),
            user: program.user.clone(),
            caller: program.caller.clone(),
        })
    }
}

/// The unpacked packages of `--install`.
pub(crate) fn packages(payload: &PayloadArgs) -> Result<Vec<PathBuf>> {
    let names: Vec<_> = payload.install.iter().map(String::as_str).collect();
    debian::packages(&names).context("cannot get the packages of --install")
}

/// Whether Linux boots on the BSP alone, and brings the APs online afterwards. Booting is
/// sequential, and each vCPU thread would translate the same code again.
pub(super) fn starts_aps_late(config: &Config) -> bool {
    let (processor, payload) = (&config.processor, &config.payload);
    let mut appended = payload.append.iter().flat_map(|text| text.split(' '));
    let is_chosen = payload.cmdline.is_some() || appended.any(|word| word.starts_with("maxcpus="));
    processor.threads && processor.cpus > 1 && !is_chosen && payload.boots_debians_kernel()
}

/// The drivers for all devices but the NIC, in load order.
pub(super) fn modules(config: &Config, files: &debian::Files) -> Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    if config.storage.disk.iter().any(|disk| disk.bus == Bus::Ata) {
        names.extend(["sd_mod", "ata_piix"]);
    }
    if config
        .storage
        .disk
        .iter()
        .any(|disk| disk.bus == Bus::Virtio)
    {
        names.extend(["virtio_pci", "virtio_blk"]);
    }
    if uses_virtio_fs(config, files) {
        names.extend(["virtio_pci", "virtiofs"]);
    } else if !config.storage.share.is_empty() {
        names.extend(["virtio_pci", "9pnet_virtio", "9p"]);
    }
    if has_virtio_fs_root(config) {
        names.push("virtiofs");
    }
    if config.devices.console == ConsoleArg::Virtio {
        names.extend(["virtio_pci", "virtio_console"]);
    }
    if config.mirrors_host() && config.storage.host_tools && files.has_module("overlay") {
        names.push("overlay");
    }
    if config.storage.private {
        for name in ["virtiofs", "overlay", "virtio_blk"] {
            ensure!(
                files.has_module(name),
                "--private needs a kernel with {name}: choose another with -k, or leave it out"
            );
            names.push(name);
        }
    }
    if config.devices.rng {
        names.extend(["virtio_pci", "virtio_rng"]);
    }
    if config.devices.balloon.is_some() {
        names.extend(["virtio_pci", "virtio_balloon"]);
    }
    if config.devices.gpu.is_some() {
        names.extend(["virtio_pci", "virtio-gpu"]);
    }
    if config.devices.ac97 {
        names.push("snd-intel8x0");
    }
    // Load `vmgenid` for `count` guests too. They do not need it, but removing it would change
    // the counts that users have stored.
    let is_counted = config.program.awaits_commands && config.processor.icount;
    if (config.state.save.is_some() || is_counted) && files.modules(&["vmgenid"]).is_ok() {
        names.push("vmgenid");
    }
    if config.processor.svm {
        names.push("kvm-amd");
    }
    if config.processor.vmx {
        names.push("kvm-intel");
    }
    names.extend(config.payload.load.iter().map(String::as_str));
    Ok(files.modules_with(&config.payload.own_modules, &names)?)
}
