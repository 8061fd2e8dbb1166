//! The parts that every initramfs has.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;

use super::archive::{Archive, DIRECTORY, EXECUTABLE, FILE, LINK, STICKY_DIRECTORY};
use super::{Addressing, scripts};
use crate::debian::modules;
use crate::libraries;

/// Starts an archive with the usual directories and busybox.
pub(super) fn archive(busybox: &[u8]) -> io::Result<Archive> {
    let mut archive = Archive::default();
    for directory in [
        "bin", "dev", "etc", "lib", "mnt", "proc", "root", "run", "sbin", "sys", "usr", "usr/bin",
        "usr/sbin", "var",
    ] {
        archive.add(directory, DIRECTORY, b"")?;
    }
    for directory in ["tmp", "var/tmp"] {
        archive.add(directory, STICKY_DIRECTORY, b"")?;
    }
    for (name, contents) in scripts::FILES {
        archive.add(name, FILE, contents.as_bytes())?;
    }
    archive.add("bin/busybox", EXECUTABLE, busybox)?;
    archive.add("bin/sh", LINK, b"busybox")?;
    for (path, library) in libraries::read_loader_and_libraries(busybox)? {
        archive.add_with_parents(&path, EXECUTABLE, &library)?;
    }
    Ok(archive)
}

/// The kernel starts /init. As PID 1 under this name, busybox is an init with an inittab.
pub(super) fn add_busybox_init(archive: &mut Archive) -> io::Result<()> {
    archive.add("init", LINK, b"bin/busybox")
}

/// Adds the boot-time modules, and returns the commands that load them.
pub(super) fn add_modules(
    archive: &mut Archive,
    disk: &[PathBuf],
    network: &[PathBuf],
    addressing: Addressing,
) -> io::Result<String> {
    let mut setup = String::new();
    let mut known = HashSet::new();
    for file in disk.iter().chain(network) {
        // Skip the `modules.builtin` placeholder.
        let Some(module) = modules::name(file) else {
            continue;
        };
        // Skip duplicates, because disk and network drivers share some modules.
        if known.insert(module.clone()) {
            archive.add(&format!("lib/{module}.ko"), FILE, &modules::read(file)?)?;
            setup += &scripts::insert(&module);
        }
    }
    if !network.is_empty() {
        setup += scripts::UP;
        if addressing == Addressing::Dhcp {
            setup += scripts::DHCP;
        }
        archive.add("etc/udhcpc", EXECUTABLE, scripts::UDHCPC.as_bytes())?;
    }
    Ok(setup)
}

/// The inittab of a guest that runs `/etc/run` and powers off, or else offers a shell.
pub(super) fn init_files(has_commands: bool) -> Vec<(&'static str, u32, String)> {
    let inittab = if has_commands {
        scripts::INITTAB_RUN
    } else {
        scripts::INITTAB_SHELL
    };
    vec![
        ("etc/inittab", FILE, inittab.to_owned()),
        ("etc/off", EXECUTABLE, scripts::OFF.to_owned()),
    ]
}

/// The script that runs `commands` in the initramfs.
pub(super) fn script(commands: &str) -> String {
    format!("#!/bin/sh\n{}\n{commands}\n", scripts::SET_LOCALE)
}
