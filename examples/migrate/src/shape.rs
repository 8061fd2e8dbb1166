//! The configuration that source and destination must have in common, and how they compare it.

use clap::Args;
use live_migration::Layout;
use twox_hash::XxHash3_64;

use crate::storage::{Drives, Storage};

/// The configuration that source and destination must have in common.
#[derive(Clone, Debug, Args)]
pub(crate) struct GuestConfig {
    /// Guest memory in MiB.
    #[arg(long, value_name = "MIB", default_value_t = 256, value_parser = clap::value_parser!(u64).range(128..=4096))]
    memory: u64,
    /// Number of vCPUs.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(crate) cpus: u8,
    #[command(flatten)]
    pub(crate) storage: Storage,
}

impl GuestConfig {
    /// Memory size in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.memory << 20
    }

    /// The command-line options for this configuration.
    pub(crate) fn options(&self) -> Vec<String> {
        let (memory, cpus) = (self.memory.to_string(), self.cpus.to_string());
        let machine = ["--memory".to_owned(), memory, "--cpus".to_owned(), cpus];
        machine.into_iter().chain(self.storage.options()).collect()
    }

    /// Returns a fingerprint of the VM configuration. Source and destination compare it and the
    /// memory size before any memory is sent. [`difference`] decodes it.
    pub(crate) fn fingerprint(&self, drives: &Drives, has_tap: bool) -> u64 {
        let share = match self.storage.shared_folder() {
            None => 0,
            Some((_, false)) => 1,
            Some((_, true)) => 2,
        };
        let disks: Vec<_> = drives.disk_kinds_and_sizes().collect();
        let kinds = disks.iter().map(|&(kind, _)| kind).collect::<Vec<_>>();
        let uses_virtio_fs = share != 0 && !self.storage.uses_9p;
        let sizes = disks.iter().flat_map(|&(_, sectors)| sectors.to_le_bytes());
        let sizes = sizes.collect::<Vec<_>>();
        let parts = [
            u64::from(self.cpus),
            has_tap.into(),
            disks.len() as u64,
            uses_virtio_fs.into(),
            share,
            hash_or_zero(&kinds),
            hash_or_zero(&sizes),
        ];
        let fields = PARTS.iter().zip(parts);
        fields.fold(0, |all, (part, value)| {
            all | (value & part.mask()) << part.shift
        })
    }
}

/// Hashes `bytes`. Returns 0 if they are empty, to match what versions without disk support send.
fn hash_or_zero(bytes: &[u8]) -> u64 {
    if bytes.is_empty() {
        0
    } else {
        XxHash3_64::oneshot(bytes)
    }
}

/// A bit field of the configuration fingerprint.
struct Part {
    shift: u32,
    bits: u32,
    /// The advice to the user if this part differs.
    remedy: &'static str,
}

impl Part {
    const fn mask(&self) -> u64 {
        (1 << self.bits) - 1
    }
}

const VIRTIO_FS_SHIFT: u32 = 13;

const PARTS: [Part; 7] = [
    part(0, 7, "both ends need the same --cpus"),
    part(7, 1, "both ends need a --tap, or neither"),
    part(8, 5, "both ends need as many --disk"),
    part(
        VIRTIO_FS_SHIFT,
        1,
        "both ends need --share, and the same protocol",
    ),
    part(14, 2, "both ends need --share, with :ro or without"),
    part(
        16,
        24,
        "both ends need the disks in the same order, and alike in ,rw ,ro and ,snapshot",
    ),
    part(40, 24, "a disk has a different size at the destination"),
];

const fn part(shift: u32, bits: u32, remedy: &'static str) -> Part {
    Part {
        shift,
        bits,
        remedy,
    }
}

/// The advice to the user if the destination's memory size or VM configuration differs.
pub(crate) fn difference(source: &Layout, destination: &Layout) -> &'static str {
    if (source.pages, source.page_size) != (destination.pages, destination.page_size) {
        return "both ends need the same --memory";
    }
    let bits = source.machine ^ destination.machine;
    if bits == 1 << VIRTIO_FS_SHIFT {
        return match source.machine & bits {
            0 => "the source shares over 9p: start the destination with --share-9p",
            _ => "the source shares over virtio-fs: start the destination without --share-9p",
        };
    }
    let differs = |part: &&Part| bits >> part.shift & part.mask() != 0;
    PARTS
        .iter()
        .find(differs)
        .map_or("the ends are alike", |part| part.remedy)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        shape: GuestConfig,
    }

    fn layout(options: &[&str]) -> Layout {
        let words = [&["migrate"], options].concat();
        let shape = Program::parse_from(words).shape;
        let drives = Drives::of_another(&shape.storage).unwrap();
        Layout {
            machine: shape.fingerprint(&drives, false),
            ..Layout::of_bytes(shape.memory())
        }
    }

    #[test]
    fn configuration_mismatch_names_the_difference() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str, length| {
            let path = folder.path().join(name);
            std::fs::write(&path, vec![0; length]).unwrap();
            path.to_str().unwrap().to_owned()
        };
        let (long, short) = (path("long", 2048), path("short", 1024));
        let [long_rw, short_rw] = [format!("{long},rw"), format!("{short},rw")];
        let long_ro = format!("{long},ro");
        let plain = layout(&[]);
        assert_eq!(plain.machine, 1, "what ends say that know no disks");
        let own = layout(&["--disk", &long_rw]);
        for (other, remedy) in [
            (vec!["--memory", "128"], "the same --memory"),
            (vec!["--cpus", "2", "--disk", &long_rw], "the same --cpus"),
            (vec![], "as many --disk"),
            (vec!["--disk", &long_rw, "--share", "/"], "need --share"),
            (vec!["--disk", &long_ro], "alike in"),
            (vec!["--disk", &short_rw], "different size"),
            (vec!["--disk", &long_rw], "are alike"),
        ] {
            let found = difference(&own, &layout(&other));
            assert!(found.contains(remedy), "{other:?}: {found}");
        }
    }
}
