//! A snapshot's name in the cache: a hash of everything that its VM depends on.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use linux_guests::debian;
use sha2::{Digest, Sha256};

use crate::config::{Config, EngineArg};
use crate::{payload, shares};

pub(super) fn snapshot_cache_key(config: &Config, files: &debian::Files) -> Result<String> {
    let initramfs = payload::with_initramfs(config, files, |disk| disk.identity())?;
    let mut lines = config.hardware_options();
    lines.extend([
        // Identify this program by `/proc/self/exe`, because the file at its original path may have
        // been replaced by a newer version.
        file_fingerprint(Path::new("/proc/self/exe"))?,
        file_fingerprint(&files.kernel)?,
        payload::command_line(config, Some(files)),
        initramfs.context("cannot build the initramfs")?,
        shares::device_count(config).to_string(),
        host_features().unwrap_or_default(),
        format!("{:?}", payload::packages(&config.payload)?),
        format!("{:?}", config.devices.balloon),
    ]);
    let flags = [
        // `--count` is part of the key because it changes the inode numbers that the guest sees.
        config.count.count,
        // `--isolate` changes which host files are visible. This matters for a deterministic guest,
        // whose snapshot has some of them cached.
        config.program.isolate && config.processor.icount,
        // The execution options are part of the key because each engine has its own CPU features
        // and clocks.
        config.processor.direct.is_some(),
        config.processor.threads,
        config.processor.engine == EngineArg::Kvm,
        config.payload.no_unpack,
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
