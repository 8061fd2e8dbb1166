//! The BIOS for QEMU command lines without `-kernel`.

use std::path::PathBuf;

use anyhow::{Context, Result};
use linux_guests::debian;

/// Finds the host's SeaBIOS, or else downloads Debian's package.
pub(super) fn find_seabios() -> Result<PathBuf> {
    let dirs = ["seabios", "qemu"].map(|name| PathBuf::from("/usr/share").join(name));
    let mut files = dirs.into_iter().map(|dir| dir.join(FILE));
    if let Some(file) = files.find(|file| file.exists()) {
        return Ok(file);
    }
    let package = debian::package("seabios");
    let package = package.context("there is no SeaBIOS to start a disk with: install seabios")?;
    Ok(package.join("usr/share/seabios").join(FILE))
}

const FILE: &str = "bios-256k.bin";
