//! Tests on-disk keyed state against a `BTreeMap` and against in-memory state.
use std::collections::BTreeMap;
use std::{fs, thread};

use chandy_lamport::state::{TreeError, TreeFiles};
use chandy_lamport::{KeyGroups, Keyed, KeyedTree, Trees};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

type Model = BTreeMap<u16, u32>;

fn groups() -> KeyGroups {
    KeyGroups::new(16).expect("allowed")
}

fn open_trees() -> (tempfile::TempDir, Trees) {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    (directory, trees)
}

fn contents(tree: &KeyedTree<u16, u32>) -> Model {
    tree.iter().collect::<Result<_, _>>().expect("a disk")
}

fn read_files(files: TreeFiles) -> Vec<Vec<u8>> {
    files.collect::<Result<_, _>>().expect("a disk")
}

#[derive(Clone, Debug)]
enum Change {
    Add(u16, u32),
    Remove(u16),
    Snapshot,
}

fn change_strategy() -> impl Strategy<Value = Change> {
    prop_oneof![
        8 => (0..200u16, any::<u32>()).prop_map(|(key, value)| Change::Add(key, value)),
        3 => (0..200u16).prop_map(Change::Remove),
        1 => Just(Change::Snapshot),
    ]
}

/// Reads all snapshots only after the last update, and restores them both on disk and in memory.
fn check_against_model(trees: &Trees, changes: Vec<Change>) -> Result<(), TestCaseError> {
    let mut tree = KeyedTree::new(trees, groups(), 0..16).unwrap();
    let (mut model, mut snapshots) = (Model::new(), Vec::new());
    for change in changes {
        match change {
            Change::Add(key, value) => {
                let add = |old: &mut u32| *old = old.wrapping_add(value);
                tree.change(&key, || 0, add).unwrap();
                add(model.entry(key).or_default());
            }
            Change::Remove(key) => {
                prop_assert_eq!(tree.remove(&key).unwrap(), model.remove(&key));
            }
            Change::Snapshot => {
                let since = u32::try_from(snapshots.len()).unwrap().checked_sub(1);
                snapshots.push((tree.snapshot(since).1, model.clone()));
            }
        }
    }
    prop_assert_eq!(&contents(&tree), &model);
    let mut full = KeyedTree::new(trees, groups(), 0..16).unwrap();
    let tables = (0..3).map(|task| Keyed::new(groups(), groups().range(task, 3)));
    let mut tables: Vec<_> = tables.collect();
    for (files, expected) in snapshots {
        for file in read_files(files) {
            full.load(&file).unwrap();
            tables
                .iter_mut()
                .for_each(|table| table.load(&file).unwrap());
        }
        prop_assert_eq!(&contents(&full), &expected);
        let entries = tables.iter().flat_map(Keyed::iter);
        let found: Model = entries.map(|(key, value)| (*key, *value)).collect();
        prop_assert_eq!(found, expected);
    }
    Ok(())
}

#[test]
fn snapshots_capture_point_in_time_state() {
    let (_directory, trees) = open_trees();
    let config = ProptestConfig::with_cases(test_support::sized(3, 12));
    let run = TestRunner::new(config).run(&vec(change_strategy(), 0..400), |all| {
        check_against_model(&trees, all)
    });
    run.unwrap();
}

#[test]
fn increment_is_small_and_readable_without_its_tree() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    for key in 0..20_000u64 {
        tree.change(&key, || 0u64, |count| *count += 1).unwrap();
    }
    let (first, full) = tree.snapshot(None);
    for key in 0..100 {
        tree.change(&key, || 0, |count| *count += 1).unwrap();
    }
    let (_, increment) = tree.snapshot(Some(first));
    drop((tree, trees));
    let lengths = thread::spawn(|| [full, increment].map(|files| read_files(files).concat().len()));
    let [full, increment] = lengths.join().unwrap();
    assert!(full > 60_000, "{full}");
    assert!(increment < 16 * 9 + 5 + 100 * 3, "{increment}");
}

/// Only some of the old values fit in memory. The rest must be looked up in the snapshot's view of
/// the tree.
#[test]
fn increment_is_isolated_from_later_changes() {
    let (_directory, trees) = open_trees();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    let mut model = BTreeMap::new();
    let (keys, width) = test_support::sized((600, 5_000), (3_000, 1_000));
    let mut write = |tree: &mut KeyedTree<u32, String>, round: u32, every: u32| {
        for key in (0..keys).filter(|key| (key + round).is_multiple_of(every)) {
            if (key / every).is_multiple_of(4) {
                tree.remove(&key).unwrap();
                model.remove(&key);
            } else {
                let text = format!("{round}, {key:0width$}");
                tree.change(&key, String::new, |value| value.clone_from(&text))
                    .unwrap();
                model.insert(key, text);
            }
        }
        model.clone()
    };
    let (mut since, mut snapshots) = (None, Vec::new());
    // Change every key, then every second key, and then every hundredth key.
    for (round, every) in (0..).zip([1, 2, 100]) {
        let expected = write(&mut tree, round, every);
        let (epoch, files) = tree.snapshot(since);
        snapshots.push((files, expected));
        since = Some(epoch);
    }
    write(&mut tree, 3, 1);
    write(&mut tree, 5, 3);
    let mut restored = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    for (files, expected) in snapshots {
        for file in read_files(files) {
            restored.load(&file).unwrap();
        }
        let found: Result<BTreeMap<_, _>, _> = restored.iter().collect();
        assert!(found.unwrap() == expected);
    }
}

/// Large sorted files take the bulk-ingestion path.
#[test]
fn tree_loads_large_files_from_both_backends() {
    let (_directory, trees) = open_trees();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    let mut table = Keyed::new(groups(), 0..16);
    let (keys, width) = test_support::sized((1_200u32, 3_200), (12_000, 300));
    let text = |key: u32, round: u32| format!("{key}, {round}, {:width$}", "");
    let mut expected = BTreeMap::new();
    let (mut tree_files, mut table_files, mut since) = (Vec::new(), Vec::new(), [None; 2]);
    for round in 0..3 {
        // The first round writes every key. Later rounds write every third key.
        for key in (0..keys).filter(|key| round == 0 || key % 3 == round) {
            tree.change(&key, String::new, |value| *value = text(key, round))
                .unwrap();
            table.change(&key, String::new, |value| *value = text(key, round));
            expected.insert(key, text(key, round));
        }
        for key in (0..keys).filter(|key| round > 0 && key % 7 == round) {
            assert!(tree.remove(&key).unwrap().is_some());
            assert!(table.remove(&key).is_some());
            expected.remove(&key);
        }
        let (epoch, files) = tree.snapshot(since[0]);
        tree_files.extend(read_files(files));
        since[0] = Some(epoch);
        since[1] = Some(table.snapshot(since[1]));
        table_files.push(table.write(usize::MAX).expect("all of it").into_bytes());
    }
    for files in [tree_files, table_files] {
        assert!(files.iter().all(|file| file.len() > 1 << 20));
        // Each task must load exactly its own key groups.
        let mut found = BTreeMap::new();
        for task in 0..3 {
            let mut part = KeyedTree::new(&trees, groups(), groups().range(task, 3)).unwrap();
            for file in &files {
                part.load(file).unwrap();
            }
            found.extend(part.iter().map(|entry| entry.unwrap()));
        }
        assert!(found == expected);
    }
}

#[test]
fn directory_is_locked_while_open() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    assert!(matches!(
        Trees::open(directory.path(), 1 << 20),
        Err(TreeError::Folder(_))
    ));
    drop(trees);
    Trees::open(directory.path(), 1 << 20).unwrap();
}

#[test]
fn snapshot_files_keep_directory_alive() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    // Write more than the memtable holds.
    let (keys, width) = test_support::sized((800u16, 10_000), (8_000, 1_000));
    for key in 0..u32::from(keys) {
        tree.change(&key, String::new, |value| *value = format!("{key:0width$}"))
            .unwrap();
    }
    let (_, files) = tree.snapshot(None);
    drop((tree, trees));
    assert!(Trees::open(directory.path(), 1 << 20).is_err());
    let files = read_files(files);
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    files.iter().for_each(|file| tree.load(file).unwrap());
    let values = tree.iter().map(|entry: Result<(u32, String), _>| {
        let (key, value) = entry.unwrap();
        assert_eq!(value.parse(), Ok(key));
    });
    assert_eq!(values.count(), usize::from(keys));
}

#[test]
fn foreign_files_in_directory_are_kept() {
    let directory = tempfile::tempdir().unwrap();
    let foreign = ["trees/photo", "lock", "data"].map(|name| directory.path().join(name));
    fs::create_dir(directory.path().join("trees")).unwrap();
    for path in &foreign {
        fs::write(path, "theirs").unwrap();
    }
    // Simulate files left by a process that was killed.
    let left = directory.path().join("chandy-lamport-trees");
    fs::create_dir(&left).unwrap();
    fs::write(left.join("0.jnl"), "half").unwrap();
    for _ in 0..2 {
        let trees = Trees::open(directory.path(), 1 << 20).unwrap();
        let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
        tree.change(&1u16, || 0u32, |value| *value += 1).unwrap();
        assert_eq!(contents(&tree), Model::from([(1, 1)]));
    }
    for path in &foreign {
        assert_eq!(fs::read_to_string(path).unwrap(), "theirs");
    }
    assert!(!left.exists());
}

#[test]
fn oversized_key_is_rejected() {
    let (_directory, trees) = open_trees();
    let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
    let long = "k".repeat(70_000);
    assert!(matches!(
        tree.change(&long, || 0u8, |_| ()),
        Err(TreeError::LongKey(_))
    ));
    assert!(tree.remove(&long).is_err());
}

#[test]
fn change_log_limit_scales_with_cache_size() {
    for (cache_bytes, fitting) in [(1 << 20, 34), (12 << 20, 52)] {
        let directory = tempfile::tempdir().unwrap();
        let trees = Trees::open(directory.path(), cache_bytes).unwrap();
        let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
        let (first, _) = tree.snapshot(None);
        let key = |number: u8| number.to_string() + &"k".repeat(60_000);
        for number in 0..=fitting {
            assert!(tree.has_changes_since(first));
            // A key enters the change log only once per snapshot, however often it changes.
            for _ in 0..2 {
                tree.change(&key(number), || number, |sum| *sum += 1)
                    .unwrap();
            }
        }
        assert!(!tree.has_changes_since(first));
        assert_eq!(
            [7, 99].map(|number| tree.get(&key(number)).unwrap()),
            [Some(9), None]
        );

        let (second, files) = tree.snapshot(None);
        // The buffer of a large file grows to its full size in one step. Doubling would take it to
        // 32 MiB.
        assert_eq!(read_files(files)[0].capacity() >> 20, 16);
        assert_eq!(
            format!("{trees:?}, {tree:?}"),
            "1 trees, groups 0..16 on disk"
        );
        let (third, _) = tree.snapshot(Some(second));
        tree.discard_changes(third);
        assert_eq!(
            [second, third].map(|epoch| tree.has_changes_since(epoch)),
            [false, true]
        );
    }
}

#[test]
fn load_preserves_pending_snapshot_and_rejects_wrong_types() {
    let (_directory, trees) = open_trees();
    let mut tree = KeyedTree::<u16, u32>::new(&trees, groups(), 0..16).unwrap();
    let mut table = Keyed::<u16, u32>::new(groups(), 0..16);
    let (base, _) = tree.snapshot(None);
    tree.change(&1, || 5, |_| ()).unwrap();
    let (_, increment) = tree.snapshot(Some(base));
    table.insert(1, 6);
    tree.load(&table.to_bytes()).unwrap();
    let file = read_files(increment).remove(0);
    assert!(file.capacity() < 1 << 10);
    table.load(&file).unwrap();
    assert_eq!(table.get(&1), Some(&5));

    let mut other = KeyedTree::<u32, String>::new(&trees, groups(), 0..16).unwrap();
    let error = other.load(&file).unwrap_err();
    assert!(
        error
            .schema_error()
            .unwrap()
            .to_string()
            .contains("keys cannot be migrated")
    );
}

#[test]
fn increment_without_its_change_log_is_refused() {
    let (_directory, trees) = open_trees();
    let mut recovered = KeyedTree::<u8, u8>::new(&trees, groups(), 0..16).unwrap();
    recovered.snapshot(Some(0)).1.next().unwrap().unwrap_err();
    // The log holds 2 MiB, so 40 of these keys overflow it.
    for (keys, discards) in [(40, false), (1, true)] {
        let mut tree = KeyedTree::new(&trees, groups(), 0..16).unwrap();
        let (base, _) = tree.snapshot(None);
        for key in 0..keys {
            let key = format!("{key:60000}");
            tree.change(&key, || 0u8, |_| ()).unwrap();
        }
        if discards {
            let (epoch, _) = tree.snapshot(None);
            tree.discard_changes(epoch);
        }
        let (_, mut files) = tree.snapshot(Some(base));
        let error = files.next().expect("an error").unwrap_err();
        assert!(format!("{error:?}").contains("take a full snapshot"));
        assert!(files.next().is_none());
    }
}

#[test]
fn increment_includes_keys_loaded_after_its_base() {
    let (_directory, trees) = open_trees();
    let mut source = Keyed::<u16, u32>::new(groups(), 0..16);
    (0..3).for_each(|key| source.insert(key, 10));
    source.remove(&0);
    let new = || KeyedTree::<u16, u32>::new(&trees, groups(), 0..16).unwrap();
    let (mut tree, mut restored) = (new(), new());
    tree.change(&0, || 5, |_| ()).unwrap();
    let (base, full) = tree.snapshot(None);
    tree.load(&source.to_bytes()).unwrap();
    tree.change(&1, || 0, |value| *value += 1).unwrap();
    for file in full.chain(tree.snapshot(Some(base)).1) {
        restored.load(&file.unwrap()).unwrap();
    }
    assert_eq!(contents(&restored), Model::from([(1, 11), (2, 10)]));
}

#[test]
fn refused_epoch_is_no_base() {
    let (_directory, trees) = open_trees();
    let mut tree = KeyedTree::<u8, u8>::new(&trees, groups(), 0..16).unwrap();
    for (since, is_valid) in [
        (Some(0), false),
        (Some(0), false),
        (Some(1), false),
        (None, true),
        (Some(0), false),
        (Some(4), false),
        (Some(3), true),
    ] {
        tree.change(&1, || 0, |value| *value += 1).unwrap();
        let (epoch, mut files) = tree.snapshot(since);
        assert_eq!(files.all(|file| file.is_ok()), is_valid, "epoch {epoch}");
    }
}

#[cfg(unix)]
#[test]
fn trees_are_private_even_in_an_open_directory() {
    use std::os::unix::fs::PermissionsExt;

    let (directory, _trees) = open_trees();
    let trees = directory.path().join("chandy-lamport-trees");
    assert_eq!(
        trees.metadata().unwrap().permissions().mode() & 0o777,
        0o700
    );
}
