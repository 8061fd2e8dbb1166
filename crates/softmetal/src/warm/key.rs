//! A snapshot's name in the cache: a hash of everything that its VM depends on.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use sha2::{Digest, Sha256};

use crate::description::{Boot, Description};
use crate::payload;

/// `guest` must be the one that boots and waits for a command.
pub(super) fn snapshot_cache_key(guest: &Description) -> Result<String> {
    let Some(Boot::Linux(linux)) = &guest.boot else {
        bail!("a warm start needs Linux");
    };
    let processor = &guest.processor;
    let initramfs = payload::with_ram_disk(&linux.initramfs, |disk| disk.identity())?;
    let mut lines = guest.state.hardware_options.clone();
    lines.extend([
        // Identify this program by `/proc/self/exe`, because the file at its original path may have
        // been replaced by a newer version.
        file_fingerprint(Path::new("/proc/self/exe"))?,
        file_fingerprint(&linux.image)?,
        linux.command_line.clone(),
        initramfs.context("cannot build the initramfs")?,
        guest.files.device_count.to_string(),
        host_features().unwrap_or_default(),
        format!("{:?}", linux.initramfs.packages),
        format!("{:?}", guest.devices.balloon),
    ]);
    let is_isolated = guest.confinement.as_ref().is_some_and(|it| it.is_required);
    let flags = [
        guest.files.is_repeatable,
        // `--isolate` changes which host files are visible. This matters for a deterministic guest,
        // whose snapshot has some of them cached.
        is_isolated && processor.is_deterministic,
        // The execution options are part of the key because each engine has its own CPU features
        // and clocks.
        processor.native.is_some(),
        processor.has_threads,
        processor.is_kvm_forced,
        linux.is_unpacked,
    ];
    let sum = Sha256::digest(format!("{lines:?} {flags:?}"));
    let digits = sum.iter().take(12).map(|byte| format!("{byte:02x}"));
    Ok(digits.collect::<String>() + ".vm")
}

/// Identifies a file's version. Size and mtime are not enough: reproducible builds and `cp -p`
/// preserve them.
fn file_fingerprint(path: &Path) -> Result<String> {
    let file = path
        .metadata()
        .with_context(|| path.display().to_string())?;
    let times = [
        file.mtime(),
        file.mtime_nsec(),
        file.ctime(),
        file.ctime_nsec(),
    ];
    Ok(format!("{} {} {times:?}", file.ino(), file.len()))
}

/// Identifies the host's CPU features, since several hosts may share a home directory.
fn host_features() -> Option<String> {
    let lines = BufReader::new(File::open("/proc/cpuinfo").ok()?).lines();
    lines
        .map_while(Result::ok)
        .find(|line| line.starts_with("flags"))
}
