//! Debian's Linux under QEMU verifies the disk while the VM is paused, rebooted, given more memory
//! and migrated, and while its daemon is killed and restarted, in an order that depends on a seed.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use linux_images::initramfs::{Addressing, RamDisk};
use linux_images::{Flavour, Packed, debian, kernel};
use seeded_rng::splitmix64;
use serde_json::json;
use test_support::require;

use crate::pattern::{self, EXTENTS, WORDS, WORKERS};
use crate::vm::{Settings, Vm};

const LOAD: &str = env!("CARGO_BIN_EXE_disk-load");
const QEMU_7: &str = "qemu-system-x86_64";
const RINGS: [&str; 4] = [
    "packed=off",
    "packed=on",
    "packed=off,event_idx=off,indirect_desc=off",
    "packed=on,event_idx=off",
];
/// The longest delay of a request on a slow disk.
const SLOW_MS: u32 = 40;

#[derive(Clone, Copy, Debug)]
enum Event {
    Pause,
    Reboot,
    HotPlug,
    Migration,
    /// The daemon is killed under load.
    Kill,
    /// The daemon is replaced while the VM is paused, where QEMU supports that.
    Restart,
}

/// What the guest's workers have reported.
#[derive(Default)]
struct Progress {
    /// The last round that each worker has finished. Its writes have been acknowledged.
    rounds: BTreeMap<u64, u64>,
    /// The number of reports of a start, by all workers.
    starts: u64,
    /// The number of reports that a worker uses hot-plugged memory.
    moves: u64,
}

impl Progress {
    fn take(&mut self, line: &str) {
        for sign in ["panicked", "I/O error", "BUG", "virtio"] {
            assert!(!line.contains(sign), "the guest reports: {line}");
        }
        // A reboot or a migration may cut a line.
        let words: Vec<_> = line.strip_suffix(';').unwrap_or("").split(' ').collect();
        let [kind @ ("started" | "moved" | "finished"), worker, round] = words[..] else {
            return eprintln!("guest: {line}");
        };
        let (last, round) = (
            self.rounds.entry(worker.parse().unwrap()).or_default(),
            round.parse().unwrap(),
        );
        assert!(round >= *last, "the disk has lost round {last}: {line}");
        *last = round;
        self.starts += u64::from(kind == "started");
        self.moves += u64::from(kind == "moved");
    }

    /// Waits until all workers have started `boots` times and use any hot-plugged memory, and until
    /// they have then verified a whole round.
    fn wait(&mut self, vm: &Vm, boots: u64) {
        vm.pending_lines().iter().for_each(|line| self.take(line));
        while self.starts < boots * WORKERS || vm.settings.dimms > 0 && self.moves < WORKERS {
            self.take(&vm.line());
        }
        let before = self.rounds.clone();
        while (0..WORKERS).any(|worker| self.rounds[&worker] < before[&worker] + 2) {
            self.take(&vm.line());
        }
    }
}

/// Writes the kernel and the initramfs to `directory`.
fn prepare_guest(directory: &Path) -> Settings {
    let files = debian::obtain(Flavour::Cloud, None).unwrap();
    let busybox = fs::read(&files.busybox).unwrap();
    let modules = files.modules(&["virtio_pci", "virtio_blk"]).unwrap();
    let mut packed = Packed::default();
    packed.add_program(Path::new("/"), LOAD).unwrap();
    let (programs, _) = packed.files();
    let ram_disk = RamDisk::new(&busybox, Addressing::Manual)
        .with_disk(&modules)
        .with_programs(&programs)
        .with_commands(Some(LOAD));
    let [kernel, initramfs, image] =
        ["kernel", "initramfs", "image"].map(|name| directory.join(name));
    fs::write(&kernel, kernel::read(&files.kernel).unwrap().bytes).unwrap();
    fs::write(&initramfs, ram_disk.build().unwrap()).unwrap();
    Settings {
        qemu: PathBuf::new(),
        kernel,
        initramfs,
        image,
        ring: "",
        dimms: 0,
    }
}

fn run(mut settings: Settings, seed: u64) {
    let mut state = seed;
    let mut events = [
        Event::Pause,
        Event::Pause,
        Event::Reboot,
        Event::HotPlug,
        Event::Migration,
        Event::Migration,
        Event::Kill,
        Event::Restart,
    ];
    events.sort_by_cached_key(|_| splitmix64(&mut state));
    settings.ring = RINGS[usize::try_from((seed + seed / 4) % 4).unwrap()];
    // QEMU 7.2 hangs when it resumes a VM whose daemon was replaced during the pause.
    let can_reconnect_in_pause = settings.qemu != Path::new(QEMU_7);
    // Each migration changes the speed of the disk, so that every run has a slow and a fast one.
    let mut is_slow = splitmix64(&mut state).is_multiple_of(2);
    eprintln!(
        "seed {seed}: {}, slow at first: {is_slow}, {events:?}",
        settings.ring
    );
    let extents = 0..WORKERS * EXTENTS;
    let words = extents.clone().flat_map(|extent| pattern::words(extent, 0));
    fs::write(
        &settings.image,
        words.flat_map(u64::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();

    let mut vm = Vm::start(settings.clone(), SLOW_MS * u32::from(is_slow), false);
    let (mut progress, mut boots) = (Progress::default(), 1);
    progress.wait(&vm, boots);
    for event in events {
        match event {
            Event::Pause => {
                vm.execute("stop", &json!({}));
                let image = fs::read(&settings.image).unwrap();
                // A second command gives a daemon that has not stopped the time to write.
                vm.execute("query-status", &json!({}));
                assert!(
                    fs::read(&settings.image).unwrap() == image,
                    "a paused VM's disk changed"
                );
                vm.execute("cont", &json!({}));
            }
            Event::Reboot => {
                vm.execute("system_reset", &json!({}));
                boots += 1;
            }
            Event::Restart if can_reconnect_in_pause => {
                vm.execute("stop", &json!({}));
                vm.replace_daemon();
                vm.execute("cont", &json!({}));
            }
            Event::Kill | Event::Restart => vm.replace_daemon(),
            Event::HotPlug => vm.plug_dimm(),
            Event::Migration => {
                is_slow = !is_slow;
                let mut destination =
                    Vm::start(vm.settings.clone(), SLOW_MS * u32::from(is_slow), true);
                vm.migrate_to(&mut destination);
                let source = std::mem::replace(&mut vm, destination);
                source.quit().iter().for_each(|line| progress.take(line));
            }
        }
        eprintln!("{event:?} at rounds {:?}", progress.rounds);
        progress.wait(&vm, boots);
    }
    vm.quit().iter().for_each(|line| progress.take(line));

    let image = fs::read(&settings.image).unwrap();
    let words: Vec<_> = image
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes)
        .collect();
    for extent in extents {
        let index = usize::try_from(extent).unwrap();
        let round = pattern::round_of(extent, &words[index * WORDS..][..WORDS]);
        let acknowledged = progress.rounds[&(extent / EXTENTS)];
        assert!(
            round >= Some(acknowledged),
            "extent {extent} has round {round:?}, not {acknowledged}"
        );
    }
}

fn run_seeds(seeds: Range<u64>) {
    require!(program "apt-get");
    require!(program "qemu-system-x86_64");
    let qemu_10 = require!("qemu-10", test_support::debian13("qemu")).join("qemu-system-x86_64");
    let directory = tempfile::tempdir().unwrap();
    let mut settings = prepare_guest(directory.path());
    for seed in seeds {
        settings.qemu = match seed % 2 {
            0 => QEMU_7.into(),
            _ => qemu_10.clone(),
        };
        run(settings.clone(), seed);
    }
}

#[test]
fn data_survives_pause_reboot_hot_plug_migration_and_kill() {
    run_seeds(0..test_support::sized(1, 2));
}

// A seed takes most of a minute on a busy machine, so one test of all would reach nextest's limit.
#[test]
#[ignore = "long test"]
fn long_data_survives_orders_0_to_24() {
    run_seeds(0..25);
}

#[test]
#[ignore = "long test"]
fn long_data_survives_orders_25_to_49() {
    run_seeds(25..50);
}

#[test]
#[ignore = "long test"]
fn long_data_survives_orders_50_to_74() {
    run_seeds(50..75);
}

#[test]
#[ignore = "long test"]
fn long_data_survives_orders_75_to_99() {
    run_seeds(75..100);
}
