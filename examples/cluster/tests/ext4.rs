//! Checks with `e2fsck` that ext4 is consistent after a power failure and journal replay.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crash_disk::{CrashDisk, Recorded, Step};
use machine::MachineBuilder;
use machine::cluster::Machines;
use machine::cluster::virtual_lan::{Lan, Link, SplitMix64};
use machine::devices::disk_image::{Disk, DiskImage, SECTOR};
use machine::devices::virtio::{Backed, Backend};
use machine::devices::{Section, StateError, VirtioSlot};
use test_support::require;
use virtio_blk::{BlkConfig, VirtioBlk};
use vm_cluster::{BEGIN_MARKER, BLOCK_SECTORS, Guests, Software};

/// A disk that records the guest's writes and flushes.
#[derive(Clone)]
struct RecordingDisk(Arc<Mutex<Recorded<Vec<u8>>>>);

impl Disk for RecordingDisk {
    fn sectors(&self) -> u64 {
        self.0.lock().unwrap().sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> io::Result<()> {
        self.0.lock().unwrap().read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap().write(sector, from)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().unwrap().flush()
    }
}

impl Backend<VirtioBlk> for RecordingDisk {
    fn save(&mut self, _: &VirtioBlk) -> Result<Section, StateError> {
        Err(StateError::Unsupported)
    }

    fn restore(&mut self, _: &mut VirtioBlk, _: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

/// Runs `software` for `seconds`. Returns the disk operations before and after its commands start.
pub(super) fn record_disk_operations(software: &Software, seconds: u64) -> (Vec<Step>, Vec<Step>) {
    let bytes = usize::try_from(software.disk.unwrap()).unwrap();
    let mut guests = Guests::new(software, 1, 512 << 20).unwrap();
    guests.remove_disks();
    let recorder = RecordingDisk(Arc::new(Mutex::new(Recorded::new(vec![0; bytes]))));
    let own = recorder.clone();
    let describe = move |number| -> MachineBuilder {
        let disk = own.clone();
        let device = VirtioBlk::new(BlkConfig::new(disk.sectors()));
        let disk = Backed::over("disk that remembers", device, disk);
        let machine = guests.builder(number);
        machine.device(move |board, ram| board.plug(|socket| VirtioSlot::new(disk, ram, socket)))
    };
    let mut machines = Machines::new(Lan::new(1, Link::default(), 0), 1, describe).unwrap();
    let typed = machines.with(0, |machine| machine.type_text("0\n0\n"));
    typed.unwrap();
    let limit = Duration::from_secs(60);
    machines.run_until(0, BEGIN_MARKER, limit).unwrap();
    let before = recorder.0.lock().unwrap().take_steps();
    let end = machines.now() + seconds * 1_000_000_000;
    machines.run_to(end).unwrap();
    let after = recorder.0.lock().unwrap().take_steps();
    (before, after)
}

/// Replays `steps` on an empty disk.
pub(super) fn disk_after(bytes: usize, steps: &[Step]) -> CrashDisk<DiskImage> {
    let mut disk = CrashDisk::new(DiskImage::from(vec![0; bytes])).block(BLOCK_SECTORS);
    steps.iter().for_each(|step| step.apply(&mut disk).unwrap());
    disk
}

/// The number of crash states to check; the variable `CRASH_STATES` overrides it.
pub(super) fn states(usual: usize) -> usize {
    let states = std::env::var("CRASH_STATES").ok();
    states.map_or(usual, |states| states.parse().unwrap())
}

/// Writes a random crash state of `disk` as a sparse file, and returns its hash.
pub(super) fn write(image: &Path, disk: &CrashDisk<DiskImage>, rng: &mut SplitMix64) -> u64 {
    let file = File::create(image).unwrap();
    file.set_len(disk.sectors() * SECTOR as u64).unwrap();
    let mut hash = DefaultHasher::new();
    let left = disk.draw(|| rng.draw());
    let durable = disk
        .below()
        .overlay_blocks()
        .map(|(at, block)| (at, &block[..]));
    for (sector, bytes) in durable.chain(disk.written(&left)) {
        (sector, bytes).hash(&mut hash);
        file.write_all_at(bytes, sector * SECTOR as u64).unwrap();
    }
    hash.finish()
}

/// The guest makes, moves and deletes files.
#[test]
fn ext4_is_whole_after_any_loss_of_power() {
    require!("apt-get", linux_guests::debian::has_apt());
    require!(program "e2fsck");
    let work = "cd /data; i=0; while :; do i=$((i + 1)); mkdir $i; echo $i > $i/a; mv $i/a $((i % 50)).b; cat *.b > $((i % 7)).c; rm -rf $((i - 9)); \
                [ $((i % 5)) != 0 ] || sync; done";
    let software = Software {
        commands: vec![work.to_owned()],
        disk: Some(BYTES as u64),
        ..Default::default()
    };
    let states = states(test_support::sized(15, 60));
    let seconds = if states > 1000 { 5 } else { 1 };
    let (before, steps) = record_disk_operations(&software, seconds);
    let mut disk = disk_after(BYTES, &before);
    let directory = tempfile::tempdir().unwrap();
    let image = directory.path().join("disk");
    let (mut applied, mut differ) = (0, HashSet::new());
    for state in 0..states {
        // The crash points are spread evenly over the recording.
        let until = steps.len() * (state + 1) / states;
        for step in &steps[applied..until] {
            step.apply(&mut disk).unwrap();
        }
        applied = until;
        differ.insert(write(&image, &disk, &mut SplitMix64::of([state as u64])));
        if let Err(broken) = linux_guests::ext4::check(&image) {
            panic!("state {state}, after write {until}: {broken:#}");
        }
    }
    eprintln!(
        "{states} states after {} writes, {} of them different",
        steps.len(),
        differ.len()
    );
    assert!(
        differ.len() > states / 4,
        "{} of {states} states differ",
        differ.len()
    );
}

const BYTES: usize = 16 << 20;
