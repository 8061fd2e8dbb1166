//! Chooses the protocol of shared directories, and creates their devices.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::{SHARE, TOOLS};
use linux_guests::{debian, share};
use machine::Board;
use machine::devices::virtio_9p::{Folder, Owner};
use machine::devices::virtio_fs::{Directory, Guest, ReadOnlyFolder, View};
use machine::devices::{VirtioDirectory, VirtioFiles, VirtioShare, VirtioSlot};
use machine::kernel::Ram;

use crate::config::{Config, Mode, ShareProtocol};

/// The host's directories that only its package manager changes, and that the guest caches.
const SYSTEM_TREES: [&str; 9] = [
    "bin", "etc", "lib", "lib32", "lib64", "libx32", "nix", "sbin", "usr",
];

/// The minimum number of virtio-fs devices: one each for a project, its repository and its build
/// directory, plus a spare.
const DEVICES_MIN: usize = 4;

/// The number of virtio-fs devices for shared directories. A host program's guest has spare ones,
/// so that one cached snapshot serves every working directory.
pub(crate) fn device_count(config: &Config) -> usize {
    let is_padded =
        config.program.quiet && config.storage.host_tools && config.state.save.is_none();
    config
        .storage
        .share
        .len()
        .max(if is_padded { DEVICES_MIN } else { 0 })
}

/// The tags of shared directories, in order.
pub(crate) fn mount_tags() -> impl Iterator<Item = String> {
    let more = (1..).map(|number| format!("{SHARE}{number}"));
    std::iter::once(SHARE.to_owned()).chain(more)
}

/// Rejects a `--share-protocol` that this run cannot use.
pub(crate) fn check_share_protocol(config: &Config) -> Result<()> {
    match (config.storage.share_protocol, virtio_fs_obstacle(config)) {
        (Some(ShareProtocol::VirtioFs), Some(obstacle)) => {
            bail!("--share-protocol virtio-fs cannot be used {obstacle}: leave it out")
        }
        _ => Ok(()),
    }
}

/// Whether all directories are shared over virtio-fs.
pub(crate) fn use_virtio_fs(config: &Config, kernel: &debian::Files) -> bool {
    match config.storage.share_protocol {
        Some(protocol) => protocol == ShareProtocol::VirtioFs,
        None => virtio_fs_obstacle(config).is_none() && kernel.has_module("virtiofs"),
    }
}

fn virtio_fs_obstacle(config: &Config) -> Option<&'static str> {
    let state = &config.state;
    let obstacles = [
        // Deterministic runs stay on 9p, because a different driver would change stored digests and
        // counts.
        (
            config.processor.icount || config.mode() != Mode::Run,
            "in a deterministic run",
        ),
        (config.payload.write_initrd.is_some(), "with --write-initrd"),
        (
            state.is_recorded() || state.gdb.is_some(),
            "with recordings or gdb",
        ),
        (config.storage.share.is_empty(), "without --share"),
    ];
    obstacles
        .into_iter()
        .find_map(|(applies, text)| applies.then_some(text))
}

/// Whether 9p shares are mounted without a cache. If all shares are read-only, caching is safe. It
/// then stays enabled, because disabling it would change stored digests and counts.
pub(crate) fn use_uncached_9p(config: &Config) -> bool {
    config.storage.share_protocol != Some(ShareProtocol::P9Mmap)
        && config
            .shared_dirs()
            .is_ok_and(|dirs| dirs.iter().any(|dir| !dir.read_only))
}

/// The part of the host's root that the guest can read.
fn root_view(config: &Config) -> Result<View> {
    let add = |view: View, (path, is_shown)| match is_shown {
        true => view.show(path),
        false => view.hide(path),
    };
    Ok(config.exports()?.0.into_iter().fold(View::none(), add))
}

/// Whether the host's root is shared over virtio-fs even if the other directories are not.
pub(crate) fn has_virtio_fs_root(config: &Config) -> bool {
    let is_saved = config.state.saves_or_restores() || config.program.warm;
    config.storage.host_tools
        && config.storage.share_protocol.is_none()
        && config.processor.direct.is_some()
        && !is_saved
        && config.payload.boots_debians_kernel()
}

/// Shared directories that are open but not yet attached.
#[derive(Default)]
pub(crate) struct Shares {
    over_9p: Vec<VirtioShare>,
    over_virtio_fs: Vec<VirtioDirectory>,
    /// The host's root, unless it is shared over 9p.
    root: Option<VirtioFiles>,
}

impl Shares {
    /// Opens the shared directories. The `has_ended` flag is set when the command exits.
    pub(crate) fn open(
        config: &Config,
        use_virtio_fs: bool,
        has_ended: &Arc<AtomicBool>,
    ) -> Result<Self> {
        let mut shares = Self::default();
        let guest = Guest::default();
        let ids = |owner: Owner| (owner.uid, owner.gid);
        let mapping = config
            .storage
            .shown_owner
            .map(|guest| (ids(share::host_user()), ids(guest)));
        for (tag, dir) in mount_tags().zip(config.shared_dirs()?) {
            if !use_virtio_fs {
                let mut directory = share::open(&dir.path, dir.read_only)?.with_caching_guest();
                if use_uncached_9p(config) {
                    directory = directory.with_uncached_guest();
                }
                shares.add_9p(config, &tag, directory)?;
                continue;
            }
            let directory =
                share::open_virtio_fs(&dir.path, dir.read_only, config.storage.shown_owner)?
                    .with_guest(&guest)
                    .with_end_flag(Arc::clone(has_ended));
            shares
                .over_virtio_fs
                .push(VirtioDirectory::new(&tag, directory)?);
        }
        if use_virtio_fs && let Some(first) = config.shared_dirs()?.first() {
            for tag in mount_tags()
                .take(device_count(config))
                .skip(shares.over_virtio_fs.len())
            {
                // Spare devices are never mounted, and grant no access that the guest would
                // otherwise lack.
                let spare = Directory::open(&first.path, true)?.with_guest(&guest);
                shares
                    .over_virtio_fs
                    .push(VirtioDirectory::new(&tag, spare)?);
            }
        }
        for dir in config.qemu.iter().flat_map(|qemu| &qemu.dirs) {
            shares.add_9p(config, &dir.tag, share::open(&dir.path, dir.read_only)?)?;
        }
        if config.storage.host_tools && use_virtio_fs || has_virtio_fs_root(config) {
            let mut root = ReadOnlyFolder::open("/")
                .context("cannot share /")?
                .with_view(root_view(config)?)
                .with_guest(&guest)
                .with_static_trees(&SYSTEM_TREES);
            if let Some((host, guest)) = mapping {
                root = root.with_mapped_owner(host, guest);
            }
            shares.root = Some(VirtioFiles::new(TOOLS, root)?);
        } else if config.storage.host_tools {
            shares.add_9p(
                config,
                TOOLS,
                Folder::open("/", true)
                    .context("cannot share /")?
                    .with_loose_cache()
                    .with_view(root_view(config)?),
            )?;
        }
        Ok(shares)
    }

    fn add_9p(&mut self, config: &Config, tag: &str, mut directory: Folder) -> Result<()> {
        if let Some(guest) = config.storage.shown_owner {
            directory = directory.with_mapped_owners(share::host_user(), guest);
        }
        if config.count.count {
            directory = directory.repeatable();
        }
        self.over_9p.push(VirtioShare::new(tag, directory)?);
        Ok(())
    }

    pub(crate) fn attach(self, board: &mut Board, ram: &Ram) -> Result<()> {
        for device in self.over_9p {
            board.plug(|socket| VirtioSlot::new(device, ram, socket))?;
        }
        for device in self.over_virtio_fs {
            board.plug(|socket| VirtioSlot::new(device, ram, socket))?;
        }
        if let Some(device) = self.root {
            board.plug(|socket| VirtioSlot::new(device, ram, socket))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtio_fs_is_refused_where_9p_is_needed() {
        let check = |options| {
            let line = format!("boot --share . --share-protocol virtio-fs {options}");
            check_share_protocol(&Config::from_line(&line)).map_err(|error| error.to_string())
        };
        for options in ["--run x --warm", "--run x --save s", "--verbose"] {
            assert_eq!(check(options), Ok(()));
        }
        for (options, reason) in [
            ("--run x --icount", "deterministic"),
            ("--count -- x", "deterministic"),
            ("--run x --gdb 1", "gdb"),
            ("--run x --write-initrd i", "--write-initrd"),
        ] {
            assert!(check(options).unwrap_err().contains(reason), "{options}");
        }
    }
}
