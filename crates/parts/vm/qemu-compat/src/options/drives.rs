//! Parses the disk options `-drive`, `-hda`, `-cdrom` and `-boot`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail};
use machine::devices::disk_image::Access;

use super::Parser;
use crate::properties::Properties;
use crate::{Bus, DiskConfig, disk_format};

/// A disk on an IDE channel.
pub(super) struct IdeDisk {
    index: u32,
    disk: DiskConfig,
    is_cdrom: bool,
}

impl IdeDisk {
    /// Whether to attach the image as an IDE disk. A hybrid ISO is both a disk and a CD-ROM,
    /// because few boot images have a driver for the virtio-scsi CD-ROM drive.
    fn is_disk(&self, has_kernel: bool) -> bool {
        !self.is_cdrom || !has_kernel && has_boot_sector(&self.disk.file)
    }
}

/// Attaches the image as a SCSI CD-ROM, such as `/dev/sr0`.
pub(super) fn as_cdrom(disk: DiskConfig) -> DiskConfig {
    DiskConfig {
        bus: Bus::Cdrom,
        access: Access::Read,
        ..disk
    }
}

impl Parser {
    pub(super) fn add_drive(&mut self, properties: &Properties) -> Result<()> {
        let is_cdrom = properties.get("media") == Some("cdrom");
        let file = match properties.path("file") {
            Some(file) => file,
            // Media cannot be inserted later, so an empty drive is omitted.
            None if is_cdrom => return Ok(()),
            None => bail!("it needs a file"),
        };
        let access = if is_cdrom || properties.is_on("snapshot", false) {
            Access::Snapshot
        } else if properties.is_on("readonly", false) || properties.is_on("read-only", false) {
            Access::Read
        } else {
            Access::Write
        };
        let format = properties.get("format").map(disk_format).transpose();
        let disk = DiskConfig {
            file: file.into(),
            access,
            bus: Bus::Ata,
            format: format.map_err(anyhow::Error::msg)?,
            model: String::new(),
            serial: properties.get("serial").unwrap_or_default().to_owned(),
            id: String::new(),
        };
        match properties.get("if") {
            Some("virtio") => {
                let bus = Bus::Virtio;
                self.vm.disks.push(DiskConfig { bus, ..disk });
            }
            None | Some("ide") => {
                let index = properties.get("index").map(str::parse).transpose();
                let index = index.context("index: not a number")?;
                // Like QEMU, put the first CD-ROM on the second IDE channel by default.
                let default = (is_cdrom && self.is_free(CDROM)).then_some(CDROM);
                let index = index.or(default);
                self.add_ide(index, disk, is_cdrom);
            }
            Some("none") => {
                let id = properties.get("id").context("it needs an id")?;
                self.drives.insert(id.to_owned(), disk);
            }
            Some(other) => bail!("if={other}: expected virtio, ide or none"),
        }
        Ok(())
    }

    fn is_free(&self, index: u32) -> bool {
        self.ide.iter().all(|other| other.index != index)
    }

    /// Adds an IDE disk at the given index, or else at the first free one.
    pub(super) fn add_ide(&mut self, index: Option<u32>, disk: DiskConfig, is_cdrom: bool) {
        let index = index.or_else(|| (0..).find(|index| self.is_free(*index)));
        self.ide.push(IdeDisk {
            index: index.unwrap_or_default(),
            disk,
            is_cdrom,
        });
    }

    /// Sorts IDE disks, and assigns QEMU's model names and serial numbers, which guests rely on.
    pub(super) fn finish_ide_disks(&mut self) -> Result<()> {
        self.ide.sort_by_key(|disk| disk.index);
        if let Some(twice) = self.ide.windows(2).find(|two| two[0].index == two[1].index) {
            let file = twice[1].disk.file.display();
            bail!("{file}: another disk has this index; choose a free one from 0 to 3");
        }
        self.choose_boot_disk();
        for (number, ide) in (1..).zip(std::mem::take(&mut self.ide)) {
            if ide.is_cdrom {
                self.vm.disks.push(as_cdrom(ide.disk.clone()));
            }
            if !ide.is_disk(self.has_kernel()) {
                continue;
            }
            let mut disk = ide.disk;
            if disk.model.is_empty() {
                MODEL.clone_into(&mut disk.model);
            }
            if disk.serial.is_empty() {
                disk.serial = format!("QM{number:05}");
            }
            self.vm.disks.push(disk);
        }
        Ok(())
    }

    /// Sets the BIOS boot order if `-boot`, or a missing boot sector, rules out the first disk.
    fn choose_boot_disk(&mut self) {
        if self.has_kernel() {
            return;
        }
        let order = self.boot_order.as_deref().unwrap_or("cd");
        let is_bootable = |disk: &&(usize, &IdeDisk)| has_boot_sector(&disk.1.disk.file);
        let disks = self.ide.iter().filter(|disk| disk.is_disk(false));
        let all: Vec<_> = disks.enumerate().collect();
        let first = order.chars().find_map(|letter| {
            let wants_cdrom = letter == 'd';
            let mut own = all.iter().filter(|disk| disk.1.is_cdrom == wants_cdrom);
            own.find(is_bootable)
        });
        if let Some((number @ 1.., _)) = first {
            let (channel, unit) = (number / 2, number % 2);
            let path = format!("/pci@i0cf8/ide@1,1/drive@{channel}/disk@{unit}\n\0");
            self.vm.qemu.boot_order = Some(path);
        }
    }

    /// Parses `-boot`, whose drive letters are given either directly or as the value of `once=` or
    /// `order=`.
    pub(super) fn parse_boot_order(&mut self, properties: &Properties) -> Result<()> {
        let once = properties.get("once").or_else(|| properties.get("order"));
        let order = once.unwrap_or(&properties.first);
        if order.is_empty() {
            return Ok(());
        }
        if let Some(other) = order.chars().find(|letter| !"acdn".contains(*letter)) {
            bail!("{other}: expected c (disk), d (CD-ROM) or n (network)");
        }
        if order.starts_with('n') && !self.has_kernel() {
            bail!(
                "network boot is not supported: use softmetal run --firmware BIOS --option-rom ROM --net e1000"
            );
        }
        self.boot_order = Some(order.to_owned());
        Ok(())
    }
}

/// Whether a BIOS would boot the disk. Assumed for qcow2, and for unreadable files, which fail
/// later when they are opened.
fn has_boot_sector(file: &Path) -> bool {
    let mut sector = [0; 512];
    let read = File::open(file).and_then(|mut file| file.read_exact(&mut sector));
    read.is_err() || sector.starts_with(b"QFI\xfb") || sector[510..] == [0x55, 0xaa]
}

/// QEMU's default disk model.
pub(super) const MODEL: &str = "QEMU HARDDISK";
/// The index of the secondary master.
const CDROM: u32 = 2;
