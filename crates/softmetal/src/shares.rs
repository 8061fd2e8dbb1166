//! Creates the devices of shared directories.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, Result};
use linux_guests::initramfs::TOOLS;
use linux_guests::share;
use machine::Board;
use machine::devices::virtio_9p::{Folder, Owner};
use machine::devices::virtio_fs::{Directory, Guest, ReadOnlyFolder, View};
use machine::devices::{VirtioDirectory, VirtioFiles, VirtioShare, VirtioSlot};
use machine::kernel::Ram;

use crate::config::{Config, SharedDir};
use crate::description::{Description, HostRoot, SharedFiles, mount_tags};
use crate::invocation::warn;

/// The host's directories that only its package manager changes, and that the guest caches.
const SYSTEM_TREES: [&str; 9] = [
    "bin", "etc", "lib", "lib32", "lib64", "libx32", "nix", "sbin", "usr",
];

/// The part of the host's root that the guest can read.
fn root_view(root: &HostRoot) -> View {
    let mut view = View::none();
    if root.has_overlay {
        // Not /run, where many programs probe for the host's services.
        view = view.warn_below("/tmp").warn_below("/var/tmp");
    }
    root.exports
        .0
        .iter()
        .fold(view, |view, (path, is_shown)| match is_shown {
            true => view.show(path),
            false => view.hide(path),
        })
}

/// Finishes the interrupted write-backs in the writable shares. The run reports any error.
pub(crate) fn finish_write_backs(config: &Config) {
    for dir in config.shared_dirs().unwrap_or_default() {
        let _ = finish_write_backs_in(&dir);
    }
}

fn finish_write_backs_in(dir: &SharedDir) -> Result<()> {
    // The caller reports a directory that cannot be opened.
    if let Ok(directory) = share::open_virtio_fs(&dir.path, dir.read_only, None) {
        directory.finish_write_backs()?.into_iter().for_each(warn);
    }
    Ok(())
}

/// A private share's changes are visible only below its own mount point.
fn warn_of_second_names(dirs: &[SharedDir]) {
    for (index, inner) in dirs.iter().enumerate() {
        let others = dirs.iter().enumerate().filter(|(other, _)| *other != index);
        for (_, outer) in others.filter(|(_, outer)| !outer.read_only || !inner.read_only) {
            let Ok(below) = inner.path.strip_prefix(&outer.path) else {
                continue;
            };
            let first_name = Path::new(&outer.at).join(below);
            if first_name != Path::new(&inner.at) {
                return warn(format_args!(
                    "with --private, {} and {} do not show each other's changes: share {} only once",
                    first_name.display(),
                    inner.at,
                    inner.path.display()
                ));
            }
        }
    }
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
    pub(crate) fn open(description: &Description, has_ended: &Arc<AtomicBool>) -> Result<Self> {
        let Description { files, qemu, .. } = description;
        let mut shares = Self::default();
        if files.scratch_disk.is_some() {
            warn_of_second_names(&files.dirs);
        }
        let guest = Guest::default();
        let ids = |owner: Owner| (owner.uid, owner.gid);
        let mapping = files
            .shown_owner
            .map(|guest| (ids(share::host_user()), ids(guest)));
        for (tag, dir) in mount_tags().zip(&files.dirs) {
            if !files.is_virtio_fs {
                finish_write_backs_in(dir)?;
                let mut directory = share::open(&dir.path, dir.read_only)?.with_caching_guest();
                if files.is_9p_uncached {
                    directory = directory.with_uncached_guest();
                }
                shares.add_9p(files, &tag, directory)?;
                continue;
            }
            let mut directory = share::open_virtio_fs(&dir.path, dir.read_only, files.shown_owner)?
                .with_guest(&guest)
                .with_end_flag(Arc::clone(has_ended));
            if files.scratch_disk.is_some() && !dir.read_only {
                directory = directory.into_private()?;
            } else {
                directory.finish_write_backs()?.into_iter().for_each(warn);
            }
            shares
                .over_virtio_fs
                .push(VirtioDirectory::new(&tag, directory)?);
        }
        if files.is_virtio_fs
            && let Some(first) = files.dirs.first()
        {
            for tag in mount_tags()
                .take(files.device_count)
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
        for dir in qemu.iter().flat_map(|qemu| &qemu.dirs) {
            shares.add_9p(files, &dir.tag, share::open(&dir.path, dir.read_only)?)?;
        }
        let Some(root) = &files.root else {
            return Ok(shares);
        };
        let (view, caches_parents) = (root_view(root), root.caches_share_parents);
        if root.is_virtio_fs {
            let mut root = ReadOnlyFolder::open("/")
                .context("cannot share /")?
                .with_view(view)
                .with_guest(&guest)
                .with_static_trees(&SYSTEM_TREES);
            if caches_parents {
                let points = files
                    .dirs
                    .iter()
                    .map(|dir| dir.at.trim_start_matches('/').into());
                root = root.with_mount_points(points.collect());
            }
            if let Some((host, guest)) = mapping {
                root = root.with_mapped_owner(host, guest);
            }
            shares.root = Some(VirtioFiles::new(TOOLS, root)?);
        } else {
            shares.add_9p(
                files,
                TOOLS,
                Folder::open("/", true)
                    .context("cannot share /")?
                    .with_loose_cache()
                    .with_view(view),
            )?;
        }
        Ok(shares)
    }

    fn add_9p(&mut self, files: &SharedFiles, tag: &str, mut directory: Folder) -> Result<()> {
        if let Some(guest) = files.shown_owner {
            directory = directory.with_mapped_owners(share::host_user(), guest);
        }
        if files.is_repeatable {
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
