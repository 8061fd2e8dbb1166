//! The generated initramfs: busybox, drivers, packages and the guest command.

use std::path::PathBuf;

use anyhow::Context;
use linux_guests::debian;
use linux_guests::initramfs::{self, HostFiles, RamDisk};

use crate::config::{Bus, Config, ConsoleArg, PayloadArgs, Profile};
use crate::{shares, volumes};

/// Builds the initramfs.
pub(crate) fn initrd(config: &Config, files: &debian::Files) -> anyhow::Result<Vec<u8>> {
    let initrd = with_initramfs(config, files, |disk| disk.build())?;
    let mut initrd = initrd.context("cannot build the initramfs")?;
    // Append the packages as a separate archive. The kernel unpacks concatenated archives in order.
    let packages = packages(&config.payload)?;
    if !packages.is_empty() {
        initrd.extend(initramfs::of_folders(&packages)?);
    }
    Ok(initrd)
}

/// The unpacked packages of `--install`.
pub(crate) fn packages(payload: &PayloadArgs) -> anyhow::Result<Vec<PathBuf>> {
    let names: Vec<_> = payload.install.iter().map(String::as_str).collect();
    debian::packages(&names).context("cannot get the packages of --install")
}

/// Builds the description of the initramfs, passes it to `make`, and returns the result of `make`.
pub(crate) fn with_initramfs<T>(
    config: &Config,
    files: &debian::Files,
    make: impl FnOnce(RamDisk<'_>) -> T,
) -> anyhow::Result<T> {
    let busybox = std::fs::read(&files.busybox);
    let busybox = busybox.with_context(|| files.busybox.display().to_string())?;
    let modules = modules(config, files)?;
    let mut dirs = config.shared_dirs()?.into_iter().map(|dir| dir.at);
    let host_files = dirs.next().map(|at| HostFiles {
        at,
        tools: config.storage.host_tools,
    });
    let dirs: Vec<_> = shares::mount_tags().skip(1).zip(dirs).collect();
    let volumes = volumes::list_volumes(&config.storage.disk)?;
    let root = config.storage.root.as_ref();
    let root = root.map(|root| volumes::find(root, &volumes)).transpose()?;
    // Create `/var/log/wtmp` as Debian's installer does, because installed programs rely on
    // `/var/log` existing.
    let logins = [("var/log/wtmp".to_owned(), Vec::new())];
    let programs = match config.payload.install.is_empty() {
        true => &config.payload.packed[..],
        false => &logins,
    };
    let drivers = files.modules_if_any(&volumes::drivers(&volumes, files))?;
    let module_index = match config.has_full_setup() && config.storage.host_tools {
        true => files.module_index()?,
        false => None,
    };
    let disk = RamDisk::new(&busybox, config.network.addressing())
        .with_full_setup(config.has_full_setup())
        .with_supervisor(config.profile() == Profile::Ordinary)
        .with_quick_power_off(config.can_skip_shutdown())
        .with_overlay(config.storage.home.as_ref())
        .with_module_index(module_index.as_ref())
        .with_caller(config.program.caller.as_ref())
        .with_commands(config.program.run.as_deref())
        .with_direct_program(config.program.direct_program.as_ref())
        .with_commands_later(config.program.awaits_commands)
        .with_streams(
            config
                .program
                .streams
                .map(|streams| streams.to_initramfs_streams(config.devices.console)),
        )
        .with_network(&files.modules)
        .with_disk(&modules)
        .with_drivers(&drivers)
        .with_programs(programs)
        .with_host_files(host_files.as_ref())
        .with_virtio_fs(shares::use_virtio_fs(config, files))
        .with_share_agent(shares::use_virtio_fs(config, files))
        .with_uncached_9p(shares::use_uncached_9p(config))
        .with_virtio_fs_tools(shares::has_virtio_fs_root(config))
        .with_late_processors(starts_aps_late(config))
        .with_folders(&dirs)
        .with_root(root.as_deref())
        .with_user(config.program.user.as_deref())
        .with_own_kernel(config.payload.custom_kernel().is_some());
    Ok(make(disk))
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
pub(super) fn modules(config: &Config, files: &debian::Files) -> anyhow::Result<Vec<PathBuf>> {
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
    if shares::use_virtio_fs(config, files) {
        names.extend(["virtio_pci", "virtiofs"]);
    } else if !config.storage.share.is_empty() {
        names.extend(["virtio_pci", "9pnet_virtio", "9p"]);
    }
    if shares::has_virtio_fs_root(config) {
        names.push("virtiofs");
    }
    if config.devices.console == ConsoleArg::Virtio {
        names.extend(["virtio_pci", "virtio_console"]);
    }
    // Load overlayfs even if this run mounts no overlay, so that one warm snapshot works for every
    // working directory.
    if config.mirrors_host() && config.storage.host_tools && files.has_module("overlay") {
        names.push("overlay");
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
    // Load `vmgenid` for `--count` guests too. They do not need it, but removing it would change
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
