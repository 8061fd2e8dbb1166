//! The host's files in the guest, and the protocols that carry them.

use std::path::PathBuf;

use anyhow::{Context, Result};
use linux_guests::debian;
use linux_guests::initramfs::{SHARE, ScratchDisk};
use machine::devices::virtio_9p::Owner;

use crate::config::{Bus, Config, Exports, ShareProtocol, SharedDir, virtio_fs_obstacle};

/// The minimum number of virtio-fs devices: one each for a project, its repository and its build
/// directory, plus a spare.
const DEVICES_MIN: usize = 4;

#[derive(Debug)]
pub(crate) struct SharedFiles {
    pub(crate) dirs: Vec<SharedDir>,
    /// Whether `dirs` use virtio-fs, rather than 9p.
    pub(crate) is_virtio_fs: bool,
    /// The number of virtio-fs devices for `dirs`, including spare ones.
    pub(crate) device_count: usize,
    /// Set if the writable `dirs` are private.
    pub(crate) scratch_disk: Option<ScratchDisk>,
    pub(crate) is_9p_uncached: bool,
    /// Whether 9p shows the same inode numbers and times on every host.
    pub(crate) is_repeatable: bool,
    /// Who owns the caller's files in the guest.
    pub(crate) shown_owner: Option<Owner>,
    /// Set if the guest runs the host's programs.
    pub(crate) root: Option<HostRoot>,
}

#[derive(Debug)]
pub(crate) struct HostRoot {
    pub(crate) exports: Exports,
    pub(crate) is_virtio_fs: bool,
    /// Whether the guest can change the root in its memory.
    pub(crate) has_overlay: bool,
    /// Whether the guest caches the directories above its shares.
    pub(crate) caches_share_parents: bool,
    /// The temporary files that are exported because the command names them.
    pub(crate) named: Vec<PathBuf>,
}

impl SharedFiles {
    pub(super) fn new(config: &Config, is_virtio_fs: bool) -> Result<Self> {
        let exports = config.storage.host_tools.then(|| config.exports());
        Ok(Self {
            dirs: config.shared_dirs()?,
            is_virtio_fs,
            device_count: device_count(config),
            scratch_disk: scratch_disk(config)?,
            is_9p_uncached: use_uncached_9p(config),
            is_repeatable: config.count.count,
            shown_owner: config.storage.shown_owner,
            root: exports.transpose()?.map(|exports| HostRoot {
                exports,
                is_virtio_fs: is_virtio_fs || has_virtio_fs_root(config),
                has_overlay: config.storage.overlay.is_some(),
                // A saved guest may be restored with other shares, or by another release.
                caches_share_parents: is_virtio_fs
                    && (config.program.start.is_some() && config.state.save.is_none()
                        || !config.state.saves_or_restores()),
                named: config.storage.named.existing.iter().cloned().collect(),
            }),
        })
    }
}

/// The number of virtio-fs devices for shared directories. A host program's guest has spare ones,
/// so that one cached snapshot serves every working directory.
fn device_count(config: &Config) -> usize {
    let is_padded =
        config.program.quiet && config.storage.host_tools && config.state.save.is_none();
    config
        .storage
        .share
        .len()
        .max(if is_padded { DEVICES_MIN } else { 0 })
}

/// The disk of `--private`, which follows the other virtio disks.
pub(super) fn scratch_disk(config: &Config) -> Result<Option<ScratchDisk>> {
    if !config.storage.private {
        return Ok(None);
    }
    let others = config
        .storage
        .disk
        .iter()
        .filter(|disk| disk.bus == Bus::Virtio);
    let letter = ('a'..='z')
        .nth(others.count())
        .context("--private needs a disk of its own: remove a --disk")?;
    Ok(Some(ScratchDisk::new(
        format!("/dev/vd{letter}"),
        config.processor.memory << 20,
    )))
}

/// The tags of shared directories, in order.
pub(crate) fn mount_tags() -> impl Iterator<Item = String> {
    let more = (1..).map(|number| format!("{SHARE}{number}"));
    std::iter::once(SHARE.to_owned()).chain(more)
}

/// Whether all directories are shared over virtio-fs.
pub(crate) fn uses_virtio_fs(config: &Config, kernel: &debian::Files) -> bool {
    match config.storage.share_protocol {
        Some(protocol) => protocol == ShareProtocol::VirtioFs,
        None => virtio_fs_obstacle(config).is_none() && kernel.has_module("virtiofs"),
    }
}

/// Whether 9p shares are mounted without a cache. If all shares are read-only, caching is safe. It
/// then stays enabled, because disabling it would change stored digests and counts.
pub(super) fn use_uncached_9p(config: &Config) -> bool {
    config.storage.share_protocol != Some(ShareProtocol::P9Mmap)
        && config
            .shared_dirs()
            .is_ok_and(|dirs| dirs.iter().any(|dir| !dir.read_only))
}

/// Whether the host's root is shared over virtio-fs even if the other directories are not.
pub(super) fn has_virtio_fs_root(config: &Config) -> bool {
    let is_saved = config.state.saves_or_restores() || config.program.warm;
    config.storage.host_tools
        && config.storage.share_protocol.is_none()
        && config.processor.direct.is_some()
        && !is_saved
        && config.payload.boots_debians_kernel()
}
