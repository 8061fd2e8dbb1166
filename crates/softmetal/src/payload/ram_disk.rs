//! What Linux has beside its kernel: busybox, drivers, packages, and the commands that it is to
//! run.

use std::path::PathBuf;

use anyhow::Context;
use linux_guests::debian;
use linux_guests::initramfs::{self, HostFiles, RamDisk};

use crate::args::{Args, Bus, ConsoleArg, PayloadArgs};
use crate::{devices, volumes};

/// The RAM disk that Linux gets.
pub(crate) fn initrd(args: &Args, files: &debian::Files) -> anyhow::Result<Vec<u8>> {
    let initrd = with_ram_disk(args, files, |disk| disk.build())?;
    let mut initrd = initrd.context("cannot make the initial RAM disk")?;
    // The kernel unpacks one archive after the other.
    let packages = packages(&args.payload)?;
    if !packages.is_empty() {
        initrd.extend(initramfs::of_folders(&packages)?);
    }
    Ok(initrd)
}

/// The folders of the packages that the guest is to have.
pub(crate) fn packages(payload: &PayloadArgs) -> anyhow::Result<Vec<PathBuf>> {
    let names: Vec<_> = payload.install.iter().map(String::as_str).collect();
    debian::packages(&names).context("cannot get what --install names")
}

/// Describes the RAM disk that Linux gets, for who makes something of it.
pub(crate) fn with_ram_disk<T>(
    args: &Args,
    files: &debian::Files,
    make: impl FnOnce(RamDisk<'_>) -> T,
) -> anyhow::Result<T> {
    let busybox = std::fs::read(&files.busybox);
    let busybox = busybox.with_context(|| files.busybox.display().to_string())?;
    let modules = modules(args, files)?;
    let mut folders = args.shared_folders()?.into_iter().map(|folder| folder.at);
    let host_files = folders.next().map(|at| HostFiles {
        at,
        tools: args.storage.host_tools,
    });
    let folders: Vec<_> = devices::tags().skip(1).zip(folders).collect();
    let volumes = volumes::of(&args.storage.disk)?;
    let root = args.storage.root.as_ref();
    let root = root.map(|root| volumes::find(root, &volumes)).transpose()?;
    // Debian makes it when a system is installed, and programs count on its folder.
    let logins = [("var/log/wtmp".to_owned(), Vec::new())];
    let programs = match args.payload.install.is_empty() {
        true => &args.payload.packed[..],
        false => &logins,
    };
    let drivers = files.modules_if_any(&volumes::drivers(&volumes, files))?;
    let module_index = match args.has_full_setup() && args.storage.host_tools {
        true => files.module_index()?,
        false => None,
    };
    let disk = RamDisk::new(&busybox, args.network.addressing())
        .with_full_setup(args.has_full_setup())
        .with_module_index(module_index.as_ref())
        .with_caller(args.program.caller.as_ref())
        .with_commands(args.program.run.as_deref())
        .with_commands_later(args.program.awaits_commands)
        .with_streams(
            args.program
                .streams
                .map(|streams| streams.on(args.devices.console)),
        )
        .with_network(&files.modules)
        .with_disk(&modules)
        .with_drivers(&drivers)
        .with_programs(programs)
        .with_host_files(host_files.as_ref())
        .with_virtio_fs_tools(devices::has_virtio_fs(args))
        .with_late_processors(starts_processors_late(args))
        .with_folders(&folders)
        .with_root(root.as_deref())
        .with_user(args.program.user.as_deref())
        .with_own_kernel(args.payload.own_kernel().is_some());
    Ok(make(disk))
}

/// Whether Linux boots on one processor, and starts the others when it is set up. A boot does one
/// thing after the other, and each processor would translate its code again.
pub(super) fn starts_processors_late(args: &Args) -> bool {
    let (processor, payload) = (&args.processor, &args.payload);
    let mut appended = payload.append.iter().flat_map(|text| text.split(' '));
    let is_chosen = payload.cmdline.is_some() || appended.any(|word| word.starts_with("maxcpus="));
    processor.threads && processor.cpus > 1 && !is_chosen && payload.boots_debians_kernel()
}

/// Drivers for what the guest was given beside its network, in the order in which they go in.
fn modules(args: &Args, files: &debian::Files) -> anyhow::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    if args.storage.disk.iter().any(|disk| disk.bus == Bus::Ata) {
        names.extend(["sd_mod", "ata_piix"]);
    }
    if args.storage.disk.iter().any(|disk| disk.bus == Bus::Virtio) {
        names.extend(["virtio_pci", "virtio_blk"]);
    }
    if !args.storage.share.is_empty() {
        names.extend(["virtio_pci", "9pnet_virtio", "9p"]);
    }
    if devices::has_virtio_fs(args) {
        names.push("virtiofs");
    }
    if args.devices.console == ConsoleArg::Virtio {
        names.extend(["virtio_pci", "virtio_console"]);
    }
    if args.devices.rng {
        names.extend(["virtio_pci", "virtio_rng"]);
    }
    if args.devices.balloon.is_some() {
        names.extend(["virtio_pci", "virtio_balloon"]);
    }
    if args.devices.gpu.is_some() {
        names.extend(["virtio_pci", "virtio-gpu"]);
    }
    if args.devices.ac97 {
        names.push("snd-intel8x0");
    }
    if args.state.save.is_some() && files.modules(&["vmgenid"]).is_ok() {
        names.push("vmgenid");
    }
    if args.processor.svm {
        names.push("kvm-amd");
    }
    if args.processor.vmx {
        names.push("kvm-intel");
    }
    names.extend(args.payload.load.iter().map(String::as_str));
    Ok(files.modules_with(&args.payload.own_modules, &names)?)
}
