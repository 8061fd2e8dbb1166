//! Disks: `-drive`, `-hda`, `-cdrom`, and which of them a BIOS starts.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, bail};
use machine::disk_image::Access;

use super::Parts;
use crate::pairs::Pairs;
use crate::{Bus, DiskArg, disk_format};

/// A disk on an IDE channel.
pub(super) struct IdeDisk {
    place: u32,
    disk: DiskArg,
    is_cdrom: bool,
}

impl IdeDisk {
    /// Whether the guest has it as a disk. A CD-ROM that starts as one is one beside its drive, as
    /// few systems that come on one have a driver for that drive while they start.
    fn is_disk(&self, has_kernel: bool) -> bool {
        !self.is_cdrom || !has_kernel && has_boot_sector(&self.disk.file)
    }
}

/// The same image as a disc in a drive, which the guest finds as `/dev/sr0` or so.
pub(super) fn as_cdrom(disk: DiskArg) -> DiskArg {
    DiskArg {
        bus: Bus::Cdrom,
        access: Access::Read,
        ..disk
    }
}

impl Parts {
    pub(super) fn drive(&mut self, pairs: &Pairs) -> Result<()> {
        let is_cdrom = pairs.get("media") == Some("cdrom");
        let file = match pairs.path("file") {
            Some(file) => file,
            // An empty drive is nothing that a guest here could be given a disk in.
            None if is_cdrom => return Ok(()),
            None => bail!("it needs a file"),
        };
        let access = if is_cdrom || pairs.is_on("snapshot", false) {
            Access::Snapshot
        } else if pairs.is_on("readonly", false) || pairs.is_on("read-only", false) {
            Access::Read
        } else {
            Access::Write
        };
        let format = pairs.get("format").map(disk_format).transpose();
        let disk = DiskArg {
            file: file.into(),
            access,
            bus: Bus::Ata,
            format: format.map_err(anyhow::Error::msg)?,
            model: String::new(),
            serial: pairs.get("serial").unwrap_or_default().to_owned(),
            id: String::new(),
        };
        match pairs.get("if") {
            Some("virtio") => {
                let bus = Bus::Virtio;
                self.machine.disks.push(DiskArg { bus, ..disk });
            }
            None | Some("ide") => {
                let place = pairs.get("index").map(str::parse).transpose();
                let place = place.context("index: no number")?;
                // QEMU has the first CD-ROM on the second channel.
                let usual = (is_cdrom && self.is_free(CDROM)).then_some(CDROM);
                let place = place.or(usual);
                self.add_ide(place, disk, is_cdrom);
            }
            Some("none") => {
                let id = pairs.get("id").context("it needs an id")?;
                self.drives.insert(id.to_owned(), disk);
            }
            Some(other) => bail!("if={other}: disks are at virtio, ide or none here"),
        }
        Ok(())
    }

    fn is_free(&self, place: u32) -> bool {
        self.ide.iter().all(|other| other.place != place)
    }

    /// An IDE disk at its place, else at the next one.
    pub(super) fn add_ide(&mut self, place: Option<u32>, disk: DiskArg, is_cdrom: bool) {
        let place = place.or_else(|| (0..).find(|place| self.is_free(*place)));
        self.ide.push(IdeDisk {
            place: place.unwrap_or_default(),
            disk,
            is_cdrom,
        });
    }

    /// Puts IDE disks in order, with the names that QEMU gives them, by which guests look for them.
    pub(super) fn name_disks(&mut self) -> Result<()> {
        self.ide.sort_by_key(|disk| disk.place);
        if let Some(twice) = self.ide.windows(2).find(|two| two[0].place == two[1].place) {
            let file = twice[1].disk.file.display();
            bail!("{file}: another disk has its place; index=1, 2 and 3 are others");
        }
        self.choose_boot_disk();
        for (number, ide) in (1..).zip(std::mem::take(&mut self.ide)) {
            if ide.is_cdrom {
                self.machine.disks.push(as_cdrom(ide.disk.clone()));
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
            self.machine.disks.push(disk);
        }
        Ok(())
    }

    /// Tells the BIOS which disk comes first, if that is not the first one: by `-boot`, or because
    /// the first is not bootable.
    fn choose_boot_disk(&mut self) {
        if self.has_kernel() {
            return;
        }
        let order = self.boot_order.as_deref().unwrap_or("cd");
        let can_start = |disk: &&(usize, &IdeDisk)| has_boot_sector(&disk.1.disk.file);
        let disks = self.ide.iter().filter(|disk| disk.is_disk(false));
        let all: Vec<_> = disks.enumerate().collect();
        let first = order.chars().find_map(|letter| {
            let wants_cdrom = letter == 'd';
            let mut own = all.iter().filter(|disk| disk.1.is_cdrom == wants_cdrom);
            own.find(can_start)
        });
        if let Some((number @ 1.., _)) = first {
            let (channel, unit) = (number / 2, number % 2);
            let path = format!("/pci@i0cf8/ide@1,1/drive@{channel}/disk@{unit}\n\0");
            self.machine.front.boot_order = Some(path);
        }
    }

    /// `-boot`: letters, or a list with them.
    pub(super) fn boot_from(&mut self, pairs: &Pairs) -> Result<()> {
        let once = pairs.get("once").or_else(|| pairs.get("order"));
        let order = once.unwrap_or(&pairs.first);
        if order.is_empty() {
            return Ok(());
        }
        if let Some(other) = order.chars().find(|letter| !"acdn".contains(*letter)) {
            bail!("{other}: disks (c), a CD-ROM (d) and the network (n) can be started");
        }
        if order.starts_with('n') && !self.has_kernel() {
            bail!(
                "the network's ROM is started by boot --firmware BIOS --option-rom ROM --net e1000, and not by this name"
            );
        }
        self.boot_order = Some(order.to_owned());
        Ok(())
    }
}

/// Whether a BIOS would start the disk. What is in a qcow2 image is not looked at, and neither is
/// one that cannot be read: that is told when it is opened.
fn has_boot_sector(file: &Path) -> bool {
    let mut sector = [0; 512];
    let read = File::open(file).and_then(|mut file| file.read_exact(&mut sector));
    read.is_err() || sector.starts_with(b"QFI\xfb") || sector[510..] == [0x55, 0xaa]
}

/// What QEMU calls its disks.
pub(super) const MODEL: &str = "QEMU HARDDISK";
/// The first on the second channel.
const CDROM: u32 = 2;
