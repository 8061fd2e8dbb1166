//! Disks and directories of the host that the guest uses at both source and destination.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::Args;
use linux_guests::initramfs::SHARE;
use live_migration::disks::Disks;
use machine::Board;
use machine::devices::disk_image::{Access, DiskImage, SECTOR};
use machine::devices::{
    AtaDisk, MovableImage, VirtioDirectory, VirtioDisk, VirtioShare, VirtioSlot,
};
use machine::kernel::Ram;

/// Storage options, the same at source and destination. File names may differ.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Storage {
    /// A disk; repeat the option for more. FILE,rw is written directly, and source and destination
    /// must access the same file. FILE,ro is read-only; with FILE,snapshot the guest's changes are
    /// kept in memory and migrate with it. For these two a copy of the file is sufficient. The
    /// disks are /dev/vda and so on. FILE alone is attached to the first ATA channel, and its
    /// changes are also kept in memory. Disks are raw or qcow2.
    #[arg(long = "disk", value_name = "FILE[,rw|,ro|,snapshot]", value_parser = parse_disk_arg)]
    pub(crate) disks: Vec<DiskArg>,
    /// A directory that source and destination can both access, mounted at /mnt; with :ro the guest
    /// cannot change it.
    #[arg(long, value_name = "DIR[:ro]")]
    share: Option<String>,
    /// Share the directory over 9p instead of virtio-fs.
    #[arg(long = "share-9p", requires = "share")]
    pub(crate) uses_9p: bool,
}

/// A disk option from the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskArg {
    text: String,
    pub(crate) file: PathBuf,
    /// How a virtio disk is used; `None` for the disk on the ATA channel.
    pub(crate) access: Option<Access>,
}

fn parse_disk_arg(text: &str) -> Result<DiskArg, String> {
    let (file, access) = match text.rsplit_once(',') {
        Some((file, "rw")) => (file, Some(Access::Write)),
        Some((file, "ro")) => (file, Some(Access::Read)),
        Some((file, "snapshot")) => (file, Some(Access::Snapshot)),
        // Treat the whole text as the file name, which may contain commas.
        _ => (text, None),
    };
    if file.is_empty() {
        return Err("the file name is missing".to_owned());
    }
    Ok(DiskArg {
        text: text.to_owned(),
        file: file.into(),
        access,
    })
}

impl Storage {
    /// The command-line options for this storage.
    pub(crate) fn options(&self) -> impl Iterator<Item = String> {
        let disks = self.disks.iter().map(|disk| ("--disk", &disk.text));
        let all = disks.chain(self.share.iter().map(|share| ("--share", share)));
        all.flat_map(|(name, value)| [name.to_owned(), value.clone()])
            .chain(self.uses_9p.then(|| "--share-9p".to_owned()))
    }

    /// The drivers that the guest needs, in the order in which they must be loaded.
    pub(crate) fn kernel_modules(&self) -> Vec<&'static str> {
        let has = |virtio| {
            let mut disks = self.disks.iter();
            disks.any(|disk| disk.access.is_some() == virtio)
        };
        let mut names = Vec::new();
        if has(false) {
            names.extend(["sd_mod", "ata_piix"]);
        }
        if has(true) {
            names.extend(["virtio_pci", "virtio_blk", "ext4"]);
        }
        if self.uses_9p {
            names.extend(["virtio_pci", "9pnet_virtio", "9p"]);
        } else if self.share.is_some() {
            names.extend(["virtio_pci", "virtiofs"]);
        }
        names
    }

    /// Returns the file and access mode of each virtio disk, in order.
    fn virtio_disks(&self) -> impl Iterator<Item = (PathBuf, Access)> {
        let disks = self.disks.iter();
        disks.filter_map(|disk| Some((disk.file.clone(), disk.access?)))
    }

    /// Returns whether the guest can write to any disk or shared directory.
    pub(crate) fn is_written(&self) -> bool {
        let mut disks = self.disks.iter().filter_map(|disk| disk.access);
        disks.any(|access| access != Access::Read)
            || matches!(self.shared_folder(), Some((_, false)))
    }

    /// The shared directory, and whether it is read-only. A directory whose own name ends in `:ro`
    /// is used as it is.
    pub(crate) fn shared_folder(&self) -> Option<(&Path, bool)> {
        let text = self.share.as_deref()?;
        Some(match text.strip_suffix(":ro") {
            Some(path) if !Path::new(text).is_dir() => (Path::new(path), true),
            _ => (Path::new(text), false),
        })
    }
}

/// The disks, open or not. Clones share the same disks.
#[derive(Clone, Debug)]
pub(crate) struct Drives {
    /// The disk on the ATA channel.
    ata: Option<MovableImage>,
    pub(crate) virtio: Disks,
}

impl Drives {
    /// Opens the disks of a guest that starts here.
    pub(crate) fn open(storage: &Storage) -> Result<Self> {
        Self::new(storage, Disks::open(storage.virtio_disks())?)
    }

    /// Prepares the disks of an incoming guest. Disks that the guest writes directly are not opened
    /// yet, because the source still uses them.
    pub(crate) fn of_another(storage: &Storage) -> Result<Self> {
        Self::new(storage, Disks::of_another(storage.virtio_disks())?)
    }

    fn new(storage: &Storage, virtio: Disks) -> Result<Self> {
        let mut files = storage.disks.iter().filter(|disk| disk.access.is_none());
        let open = |disk: &DiskArg| DiskImage::open(&disk.file, Access::Snapshot);
        let ata = files.next().map(open).transpose()?.map(MovableImage::new);
        if files.next().is_some() {
            bail!("the ATA channel has one disk: write --disk FILE,snapshot for further ones");
        }
        Ok(Self { ata, virtio })
    }

    /// The kind and size in sectors of each disk, in the guest's order.
    pub(crate) fn disk_kinds_and_sizes(&self) -> impl Iterator<Item = (u8, u64)> {
        let ata = self.ata.iter().map(|image| (0, image.sectors()));
        let drives = self.virtio.images().map(|image| {
            let kind = match image.access() {
                Access::Write => 1,
                Access::Read => 2,
                Access::Snapshot => 3,
            };
            (kind, image.sectors())
        });
        ata.chain(drives)
    }

    pub(crate) fn attach_to(&self, board: &mut Board, ram: &Ram) -> Result<()> {
        if let Some(image) = &self.ata {
            board.attach_ata(AtaDisk::movable(image.clone()));
        }
        for image in self.virtio.images() {
            let disk = VirtioDisk::movable(image.clone());
            board.plug(|socket| VirtioSlot::new(disk, ram, socket))?;
        }
        Ok(())
    }

    /// Maximum size in bytes of the guest's changes that are kept in memory, including their
    /// positions.
    pub(crate) fn memory_max(&self) -> usize {
        let kept = self
            .disk_kinds_and_sizes()
            .filter(|&(kind, _)| kind == 0 || kind == 3);
        let bytes = kept
            .map(|(_, sectors)| sectors * SECTOR as u64)
            .sum::<u64>();
        usize::try_from((bytes + bytes / 8).min(STATE_MAX)).unwrap_or(0)
    }
}

/// Maximum amount of disk changes that a source can send.
const STATE_MAX: u64 = 4 << 30;

/// Adds the shared directory to the machine, if there is one.
pub(crate) fn share(storage: &Storage, board: &mut Board, ram: &Ram) -> Result<()> {
    let Some((path, read_only)) = storage.shared_folder() else {
        return Ok(());
    };
    if storage.uses_9p {
        let directory = linux_guests::share::open(path, read_only)?;
        // Allow both caching modes, because the state of an incoming guest determines how it has
        // mounted the share.
        let share = VirtioShare::new(SHARE, directory.with_caching_guest().with_uncached_guest())?;
        board.plug(|socket| VirtioSlot::new(share, ram, socket))?;
    } else {
        let directory = linux_guests::share::open_virtio_fs(path, read_only, None)?;
        let share = VirtioDirectory::new(SHARE, directory)?;
        board.plug(|socket| VirtioSlot::new(share, ram, socket))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_option_parses_file_and_mode() {
        let access = |text| parse_disk_arg(text).map(|disk| (disk.file, disk.access));
        let found = |file: &str, access| Ok((PathBuf::from(file), access));
        assert_eq!(access("a,b,rw"), found("a,b", Some(Access::Write)));
        assert_eq!(access("a,b"), found("a,b", None));
        assert!(access(",ro").is_err());
    }
}
