//! Tests the crash states of a disk.

mod files;
mod raft_log;

use std::collections::{BTreeMap, BTreeSet};

use crash_disk::disk_image::{Disk, SECTOR};
use crash_disk::{CrashDisk, Recorded, Step};
use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};
use shfs::{Device, Key, Store};

/// Pseudo-random numbers.
fn random(seed: u64) -> impl FnMut() -> u64 {
    let mut state = seed | 1;
    move || seeded_rng::xorshift64(&mut state)
}

/// Generates disk operations with few distinct sectors and values, so that collisions are frequent.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (0..4u64, 1..3usize, any::<u8>());
    let write = write.prop_map(|(sector, count, value)| {
        let count = count.min(4 - usize::try_from(sector).unwrap());
        Step::Write(sector, vec![value; count * SECTOR])
    });
    let step = prop_oneof![4 => write, 1 => any::<()>().prop_map(|()| Step::Flush)];
    proptest::collection::vec(step, 0..8)
}

proptest! {
    /// Compares with a slow and simple model: every subset of the sectors written since the last
    /// flush, in order.
    #[test]
    fn states_cover_all_subsets_of_unflushed_writes(steps in steps()) {
        let mut disk = CrashDisk::new(vec![0; 4 * SECTOR]);
        let (mut flushed, mut since) = ([0; 4], Vec::new());
        for step in &steps {
            step.apply(&mut disk).unwrap();
            match step {
                Step::Flush => since.drain(..).for_each(|(sector, value): (usize, u8)| flushed[sector] = value),
                Step::Write(sector, bytes) => {
                    let first = usize::try_from(*sector).unwrap();
                    since.extend((first..first + bytes.len() / SECTOR).map(|sector| (sector, bytes[0])));
                }
            }
        }
        let subsets = (0..1_u32 << since.len()).map(|chosen| {
            let mut disk = flushed;
            for (index, (sector, value)) in since.iter().enumerate() {
                if chosen & 1 << index != 0 {
                    disk[*sector] = *value;
                }
            }
            disk
        });
        let subsets: BTreeSet<_> = subsets.collect();
        let after = |left| {
            let mut after = disk.clone();
            after.lose_power(&left).unwrap();
            prop_assert_eq!(after.at_risk().len(), 0);
            let below = after.into_below();
            Ok([0, 1, 2, 3].map(|sector| below[sector * SECTOR]))
        };
        let listed: Result<BTreeSet<_>, _> = disk.states().map(after).collect();
        prop_assert_eq!(listed?, subsets.clone());
        for seed in 0..20 {
            prop_assert!(subsets.contains(&after(disk.draw(random(seed)))?));
        }
        // Until the power fails, reads must see every write.
        let mut sectors = vec![0; 4 * SECTOR];
        disk.read(0, &mut sectors).unwrap();
        for (sector, value) in since {
            flushed[sector] = value;
        }
        prop_assert_eq!([0, 1, 2, 3].map(|sector| sectors[sector * SECTOR + 7]), flushed);
    }
}

#[test]
fn full_write_cache_flushes_oldest_sectors_and_out_of_range_io_fails() {
    let mut disk = CrashDisk::new(vec![0; 4 * SECTOR]).room(2);
    disk.write(0, &[1; 3 * SECTOR]).unwrap();
    assert_eq!(
        disk.at_risk().map(|(sector, _)| sector).collect::<Vec<_>>(),
        [2]
    );
    assert_eq!(disk.below()[..2 * SECTOR], [1; 2 * SECTOR]);
    for (sector, length) in [(3, 2 * SECTOR), (4, SECTOR), (u64::MAX, SECTOR), (0, 100)] {
        assert!(disk.write(sector, &vec![1; length]).is_err());
    }
    assert_eq!(disk.at_risk().len(), 1);
}

#[test]
fn crash_never_tears_a_write_within_one_block() {
    let mut disk = CrashDisk::new(vec![0; 8 * SECTOR]).block(4);
    // Write half of the first block and all of the second, and then overwrite one sector of the
    // first block.
    disk.write(2, &[1; 6 * SECTOR]).unwrap();
    disk.write(3, &[2; SECTOR]).unwrap();
    let left = disk.states().map(|left| {
        let mut after = disk.clone();
        after.lose_power(&left).unwrap();
        let below = after.into_below();
        [1, 2, 3, 4, 7].map(|sector| below[sector * SECTOR])
    });
    let left: BTreeSet<_> = left.collect();
    let firsts = [[0, 0, 0], [0, 1, 1], [0, 1, 2]];
    let wanted = firsts
        .into_iter()
        .flat_map(|[a, b, c]| [0, 1].map(|d| [a, b, c, d, d]));
    assert_eq!(left, wanted.collect());
    let mut sectors = [9; 3 * SECTOR];
    disk.read(1, &mut sectors).unwrap();
    assert_eq!([0, 1, 2].map(|sector| sectors[sector * SECTOR]), [0, 1, 2]);
}

/// Adapts a recording disk to the `Device` trait of `shfs`.
struct Volume(Recorded<Vec<u8>>);

impl Device for Volume {
    type Error = std::io::Error;

    fn sectors(&self) -> u64 {
        self.0.sectors()
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> Result<(), Self::Error> {
        self.0.read(sector, into)
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> Result<(), Self::Error> {
        self.0.write(sector, from)
    }

    fn flush(&mut self) -> Result<(), Self::Error> {
        self.0.flush()
    }
}

/// The file system guarantees that each file is either the old one or the new one.
#[test]
fn shfs_file_is_old_or_new_after_crash() {
    let device = Volume(Recorded::new(vec![0x5a; 64 * SECTOR]));
    let mut store = Store::make(device, 1, *b"0123456789abcdef").unwrap();
    store.put("file", &[1; 700]).unwrap();
    let (volume, _) = store.into_device().0.into_parts();
    let mut store = Store::open(Volume(Recorded::new(volume.clone()))).unwrap();
    store.put("file", &[2; 700]).unwrap();
    let (_, steps) = store.into_device().0.into_parts();

    let mut disk = CrashDisk::new(volume);
    let mut found = BTreeMap::new();
    for step in steps {
        step.apply(&mut disk).unwrap();
        for left in disk.states().take(2_000) {
            let mut after = disk.clone();
            after.lose_power(&left).unwrap();
            let mut store = Store::open(Volume(Recorded::new(after.into_below()))).unwrap();
            let file = store.find(Key::Name("file")).unwrap().unwrap();
            let bytes = store.read(&file).unwrap();
            *found.entry(bytes).or_insert(0) += 1;
        }
    }
    let contents: Vec<_> = found.keys().cloned().collect();
    assert_eq!(
        contents,
        [vec![1; 700], vec![2; 700]],
        "{:?}",
        found.values()
    );
}
