//! Checks that on-disk state uses bounded memory, regardless of its size and of how much is written
//! while a snapshot is being read. This test is a separate binary because it counts all
//! allocations.

use chandy_lamport::{KeyGroups, KeyedTree, Trees};
use test_support::HeapMeter;

#[global_allocator]
static HEAP: HeapMeter = HeapMeter;

const CACHE_BYTES: u64 = 1 << 20;
/// The size of a value in bytes.
const VALUE_BYTES: usize = 4_000;
const KEY_COUNT: u32 = 8_000;
/// The memory limit, which allows for the cache and for the current and pinned memtables. The test
/// writes three times this much data.
const MEMORY_LIMIT: usize = 11 << 20;

/// Increments the counter of each key in `keys`.
fn increment_counters(tree: &mut KeyedTree<u32, (u32, String)>, keys: impl Iterator<Item = u32>) {
    for key in keys {
        let first = || (0, format!("{key:0VALUE_BYTES$}"));
        tree.change(&key, first, |(count, _)| *count += 1).unwrap();
    }
}

#[test]
fn writes_during_pending_snapshots_use_bounded_memory() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), CACHE_BYTES).unwrap();
    let groups = KeyGroups::new(16).unwrap();
    let mut tree = KeyedTree::new(&trees, groups, 0..16).unwrap();
    let before = 0..KEY_COUNT / 8;
    increment_counters(&mut tree, before.clone());
    let (first, full) = tree.snapshot(None);
    // Change a dense range of keys and a sparse one.
    let is_changed = |key: &u32| key.is_multiple_of(if *key < KEY_COUNT / 16 { 3 } else { 40 });
    let changed = before.clone().filter(is_changed);
    increment_counters(&mut tree, changed.clone());
    let (_, increment) = tree.snapshot(Some(first));

    let ((), growth) = HEAP.peak_growth(|| increment_counters(&mut tree, 0..KEY_COUNT));
    assert!(growth < MEMORY_LIMIT, "{growth} bytes");

    for (files, times, keys) in [(full, 1, before.count()), (increment, 2, changed.count())] {
        let mut restored = KeyedTree::<u32, (u32, String)>::new(&trees, groups, 0..16).unwrap();
        for file in files {
            restored.load(&file.unwrap()).unwrap();
        }
        let found = restored.iter().map(|entry| {
            let (key, (count, value)) = entry.unwrap();
            assert_eq!((count, value.parse()), (times, Ok(key)));
        });
        assert_eq!(found.count(), keys);
    }
}
