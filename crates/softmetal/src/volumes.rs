//! Probes disk images for partitions and file systems.
//!
//! Probing on the host resolves `--root LABEL=...`, and selects only the drivers that the guest
//! needs.

mod file_system;
mod partitions;

use std::fs;
use std::os::unix::fs::FileTypeExt;

use anyhow::{Result, bail};
use linux_guests::debian::Files;
use linux_guests::output::say;
use machine::devices::disk_image::{Access, DiskImage, Options, SECTOR};

use crate::config::{Bus, DiskConfig, RootArg, Tag};
use file_system::FileSystem;
use partitions::Partition;

/// A disk or a partition.
#[derive(Debug)]
pub(crate) struct Volume {
    /// The device path in the guest.
    device: String,
    partition: Option<Partition>,
    file_system: Option<FileSystem>,
}

/// All volumes of the disks, in order.
pub(crate) fn list_volumes(disks: &[DiskConfig]) -> Result<Vec<Volume>> {
    let (mut volumes, mut virtio) = (Vec::new(), 0);
    for disk in disks {
        let device = match disk.bus {
            Bus::Virtio => {
                virtio += 1;
                format!("/dev/vd{}", disk_letters(virtio))
            }
            Bus::Ata | Bus::Scsi => "/dev/sda".to_owned(),
            Bus::Cdrom => "/dev/sr0".to_owned(),
        };
        let kind = fs::metadata(&disk.file).map(|found| found.file_type());
        // Do not probe a pipe. It can be read only once, and the VM needs its contents.
        if kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device()) {
            volumes.push(Volume::unidentified_device(device));
            continue;
        }
        let options = Options {
            format: disk.format,
            ..Access::Read.into()
        };
        let image = DiskImage::open(&disk.file, options)?;
        volumes.extend(volumes_of(&device, &image));
    }
    Ok(volumes)
}

fn volumes_of(device: &str, disk: &DiskImage) -> Vec<Volume> {
    let whole = Volume {
        file_system: FileSystem::from_superblock(&read_superblocks(disk, 0)),
        ..Volume::unidentified_device(device.to_owned())
    };
    // Check for a file system before looking for partitions, because a FAT boot sector also looks
    // like an MBR.
    if whole.file_system.is_some() {
        return vec![whole];
    }
    let partitions = partitions::read_partitions(disk)
        .into_iter()
        .map(|partition| Volume {
            device: format!("{device}{}", partition.number),
            file_system: FileSystem::from_superblock(&read_superblocks(disk, partition.start)),
            partition: Some(partition),
        });
    let mut volumes: Vec<_> = partitions.collect();
    if volumes.is_empty() {
        volumes.push(whole);
    }
    volumes
}

/// Reads enough of a volume to cover all known superblocks. Returns nothing after an error.
fn read_superblocks(disk: &DiskImage, start: u64) -> Vec<u8> {
    let sectors = disk.sectors().saturating_sub(start).min(PROBE_SECTORS);
    let mut bytes = vec![0; usize::try_from(sectors).unwrap_or(0) * SECTOR];
    match disk.read(start, &mut bytes) {
        Ok(()) => bytes,
        Err(_) => Vec::new(),
    }
}

/// Resolves `--root` to a device path in the guest.
pub(crate) fn find(root: &RootArg, volumes: &[Volume]) -> Result<String> {
    if volumes.is_empty() {
        bail!("--root needs the disk that it is on: --disk FILE,rw");
    }
    let (tag, value) = match root {
        RootArg::Device(device) => return Ok(device.clone()),
        RootArg::Tagged(tag, value) => (*tag, value),
    };
    let matches = |volume: &&Volume| {
        let own = volume.tag(tag);
        // UUIDs are case-insensitive.
        !own.is_empty() && (own == value || tag.is_identifier() && own.eq_ignore_ascii_case(value))
    };
    if let Some(volume) = volumes.iter().find(matches) {
        return Ok(volume.device.clone());
    }
    let known: Vec<_> = volumes.iter().map(Volume::describe).collect();
    bail!(
        "no disk has {}={value}; there is {}",
        tag.name(),
        known.join(", and ")
    )
}

/// Names of the modules that the guest may need for the volumes.
pub(crate) fn drivers(volumes: &[Volume], files: &Files) -> Vec<&'static str> {
    if volumes.is_empty() {
        return Vec::new();
    }
    let mut names = vec!["ext4"];
    for volume in volumes {
        let Some(system) = &volume.file_system else {
            // The guest may format the volume with any of these.
            names.extend(file_system::DRIVERS);
            continue;
        };
        if let Err(error) = files.modules(&[system.driver]) {
            say(format_args!(
                "disk:    {} has {}, and {error:#}",
                volume.device, system.driver
            ));
        }
        names.push(system.driver);
    }
    if names.contains(&"vfat") {
        names.extend(["nls_cp437", "nls_ascii", "nls_iso8859-1", "nls_utf8"]);
    }
    // Load the CRC32C drivers explicitly. File systems request them by algorithm name, so they are
    // not module dependencies.
    names.extend(["crc32c_generic", "crc32c", "crc32c-cryptoapi"]);
    names
}

impl Volume {
    fn unidentified_device(device: String) -> Self {
        Self {
            device,
            partition: None,
            file_system: None,
        }
    }

    fn tag(&self, tag: Tag) -> &str {
        let system = self.file_system.as_ref();
        let partition = self.partition.as_ref();
        let value = match tag {
            Tag::Uuid => system.map(|system| &system.uuid),
            Tag::Label => system.map(|system| &system.label),
            Tag::PartUuid => partition.map(|partition| &partition.uuid),
            Tag::PartLabel => partition.map(|partition| &partition.label),
        };
        value.map_or("", String::as_str)
    }

    fn describe(&self) -> String {
        let tags = Tag::ALL.iter().map(|(name, tag)| (name, self.tag(*tag)));
        let tags = tags.filter(|(_, value)| !value.is_empty());
        let tags: Vec<_> = tags
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        match tags.is_empty() {
            true => format!("{} without a name", self.device),
            false => format!("{} with {}", self.device, tags.join(" ")),
        }
    }
}

/// The letters of the `count`th disk: a to z, aa and so on.
fn disk_letters(count: u32) -> String {
    let (before, last) = ((count - 1) / 26, (count - 1) % 26);
    let last = char::from(b'a' + u8::try_from(last).expect("below 26"));
    match before {
        0 => last.to_string(),
        _ => format!("{}{last}", disk_letters(before)),
    }
}

/// The number of sectors to probe. It must cover the btrfs label, which has the highest offset.
const PROBE_SECTORS: u64 = 136;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_letters_match_linux() {
        let names = [1, 26, 27, 52, 53, 702, 703].map(disk_letters);
        assert_eq!(names, ["a", "z", "aa", "az", "ba", "zz", "aaa"]);
    }

    #[test]
    fn finds_root_by_uuid_or_label() {
        let volumes = [Volume {
            device: "/dev/vda1".to_owned(),
            partition: Some(Partition {
                number: 1,
                start: 2048,
                uuid: "a1b2-01".to_owned(),
                label: String::new(),
            }),
            file_system: Some(FileSystem {
                driver: "ext4",
                uuid: "0aff".to_owned(),
                label: "Root".to_owned(),
            }),
        }];
        let find = |tag, value: &str| find(&RootArg::Tagged(tag, value.to_owned()), &volumes);
        for (tag, value) in [
            (Tag::Uuid, "0AFF"),
            (Tag::Label, "Root"),
            (Tag::PartUuid, "A1B2-01"),
        ] {
            assert_eq!(find(tag, value).unwrap(), "/dev/vda1");
        }
        let error = find(Tag::Label, "root").unwrap_err().to_string();
        assert!(
            error.contains("/dev/vda1 with UUID=0aff LABEL=Root"),
            "{error}"
        );
        assert!(find(Tag::PartLabel, "").is_err());
    }
}
