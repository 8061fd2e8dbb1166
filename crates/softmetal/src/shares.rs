//! Chooses the protocol of shared directories, and creates their devices.

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::{SHARE, TOOLS};
use linux_guests::{debian, share};
use machine::kernel::Ram;
use machine::virtio_9p::{Folder, Owner};
use machine::virtio_fs::{Directory, ReadOnlyFolder};
use machine::{Board, VirtioDirectory, VirtioFiles, VirtioShare, VirtioSlot};

use crate::config::{Config, Mode, ShareProtocol};

/// The tags of shared directories, in order.
pub(crate) fn tags() -> impl Iterator<Item = String> {
    let more = (1..).map(|number| format!("{SHARE}{number}"));
    std::iter::once(SHARE.to_owned()).chain(more)
}

/// Rejects a `--share-protocol` that this run cannot use.
pub(crate) fn check(config: &Config) -> Result<()> {
    match (config.storage.share_protocol, virtio_fs_obstacle(config)) {
        (Some(ShareProtocol::VirtioFs), Some(obstacle)) => {
            bail!("--share-protocol virtio-fs cannot be used {obstacle}: leave it out")
        }
        _ => Ok(()),
    }
}

/// Whether all directories are shared over virtio-fs, which needs far fewer requests than 9p.
pub(crate) fn use_virtio_fs(config: &Config, kernel: &debian::Files) -> bool {
    match config.storage.share_protocol {
        Some(protocol) => protocol == ShareProtocol::VirtioFs,
        None => virtio_fs_obstacle(config).is_none() && kernel.has_module("virtiofs"),
    }
}

fn virtio_fs_obstacle(config: &Config) -> Option<&'static str> {
    let (state, program) = (&config.state, &config.program);
    let obstacles = [
        // Stored digests and counts depend on the guest's drivers.
        (
            config.processor.icount || config.mode() != Mode::Run,
            "in a deterministic run",
        ),
        (config.payload.write_initrd.is_some(), "with --write-initrd"),
        // A warm snapshot is taken before the directories are mounted.
        (!program.warm && state.saves_or_restores(), "with snapshots"),
        (
            state.is_recorded() || state.gdb.is_some(),
            "with recordings or gdb",
        ),
        (config.storage.share.is_empty(), "without --share"),
        // The agent in the guest needs the control port.
        (
            program.run.is_none() && !program.awaits_commands,
            "without a command",
        ),
    ];
    obstacles
        .into_iter()
        .find_map(|(applies, text)| applies.then_some(text))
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
    pub(crate) fn open(config: &Config, use_virtio_fs: bool) -> Result<Self> {
        let mut shares = Self::default();
        let ids = |owner: Owner| (owner.uid, owner.gid);
        let mapping = config
            .storage
            .shown_owner
            .map(|guest| (ids(share::host_user()), ids(guest)));
        for (tag, dir) in tags().zip(config.shared_dirs()?) {
            if !use_virtio_fs {
                let directory = share::open(&dir.path, dir.read_only)?.with_caching_guest();
                shares.add_9p(config, &tag, directory)?;
                continue;
            }
            share::raise_file_limit();
            let mut directory = Directory::open(&dir.path, dir.read_only)
                .with_context(|| format!("cannot share {}", dir.path.display()))?
                .with_refresh_agent();
            if let Some((host, guest)) = mapping {
                directory = directory.with_mapped_owners(host, guest);
            }
            shares
                .over_virtio_fs
                .push(VirtioDirectory::new(&tag, directory)?);
        }
        for dir in config.qemu.iter().flat_map(|qemu| &qemu.dirs) {
            shares.add_9p(config, &dir.tag, share::open(&dir.path, dir.read_only)?)?;
        }
        if config.storage.host_tools && use_virtio_fs || has_virtio_fs_root(config) {
            let mut root = ReadOnlyFolder::open("/").context("cannot share /")?;
            if let Some((host, guest)) = mapping {
                root = root.with_mapped_owner(host, guest);
            }
            shares.root = Some(VirtioFiles::new(TOOLS, root)?);
        } else if config.storage.host_tools {
            shares.add_9p(
                config,
                TOOLS,
                Folder::open("/", true).context("cannot share /")?,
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
            check(&Config::from_line(&line)).map_err(|error| error.to_string())
        };
        assert_eq!(check("--run x --warm"), Ok(()));
        for (options, reason) in [
            ("--run x --icount", "deterministic"),
            ("--count -- x", "deterministic"),
            ("--run x --save s", "snapshots"),
            ("--run x --gdb 1", "gdb"),
            ("--run x --write-initrd i", "--write-initrd"),
            ("--verbose", "without a command"),
        ] {
            assert!(check(options).unwrap_err().contains(reason), "{options}");
        }
    }
}
