//! Checks that `fjall`'s LSM trees and stream snapshots on ext4 survive a power failure.

use std::collections::HashSet;
use std::env;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use chandy_lamport::{Directory, KeyGroups, Keyed, KeyedTree, Storage, Trees};
use crash_disk::Step;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use linux_guests::{Packed, ext4};
use machine::cluster::virtual_lan::SplitMix64;
use test_support::require;
use vm_cluster::Software;

use crate::ext4::{disk_after, record_disk_operations, states, write};

/// The guest runs this same test, in which an environment variable selects the writer's role.
#[test]
fn trees_and_snapshots_keep_acknowledged_writes() {
    if let Some(directory) = env::var_os(DIRECTORY_VARIABLE) {
        write_forever(directory.as_ref());
    }
    require!("apt-get", linux_guests::debian::has_apt());
    require!(program "debugfs");
    let states = states(test_support::sized(6, 16));
    let seconds = if states > 1000 { 5 } else { 2 };
    let (before, steps) = record_disk_operations(&this_program(), seconds);
    let mut disk = disk_after(BYTES, &before);
    let directory = tempfile::tempdir().unwrap();
    let image = directory.path().join("disk");
    let (mut applied, mut acknowledged, mut differ) = (0, 0, HashSet::new());
    for state in 0..states {
        let until = steps.len() * (state + 1) / states;
        for step in &steps[applied..until] {
            step.apply(&mut disk).unwrap();
            acknowledged = acknowledged_by(step).unwrap_or(acknowledged);
        }
        applied = until;
        differ.insert(write(&image, &disk, &mut SplitMix64::of([state as u64])));
        ext4::check(&image).unwrap();
        let left = directory.path().join("left");
        fs::create_dir(&left).unwrap();
        ext4::copy(&image, &left).unwrap();
        if acknowledged > 0 {
            assert_durable(&left, acknowledged, state);
        }
        fs::remove_dir_all(left).unwrap();
    }
    eprintln!("{states} states, {} of them different", differ.len());
    assert!(acknowledged > 20, "{acknowledged} were acknowledged");
    assert!(differ.len() > states / 4, "{} differ", differ.len());
}

/// Stores each number in a tree and a snapshot, and acknowledges it once both are durable.
fn write_forever(directory: &Path) -> ! {
    let (database, tree) = tree(&directory.join("tree"));
    let mut snapshots = Directory::open(&directory.join("snapshots")).unwrap();
    let trees = Trees::open(directory.join("state"), 1 << 20).unwrap();
    let mut state = KeyedTree::new(&trees, groups(), 0..GROUPS).unwrap();
    let acknowledgements = File::create(directory.join("acknowledged")).unwrap();
    for number in 1..=u64::MAX {
        tree.insert(number.to_be_bytes(), value(number)).unwrap();
        database.persist(PersistMode::SyncAll).unwrap();
        state
            .change(&(number % KEYS), || 0, |last| *last = number)
            .unwrap();
        for file in state.snapshot(None).1 {
            snapshots.put(&number.to_string(), &file.unwrap()).unwrap();
        }
        if number > 3 {
            snapshots.delete(&(number - 3).to_string()).unwrap();
        }
        acknowledgements
            .write_all_at(&[ACK_PREFIX, &number.to_be_bytes()].concat(), 0)
            .unwrap();
        acknowledgements.sync_data().unwrap();
    }
    unreachable!("the power goes first")
}

/// Checks that all acknowledged numbers survived, and at most one more.
fn assert_durable(left: &Path, acknowledged: u64, state: usize) {
    let (_database, tree) = tree(&left.join("tree"));
    let mut count = 0;
    for (entry, number) in tree.iter().zip(1u64..) {
        let (key, found) = entry.into_inner().unwrap();
        assert_eq!(*key, number.to_be_bytes(), "state {state}");
        assert!(*found == value(number), "state {state}: value {number}");
        count = number;
    }
    assert!(
        (acknowledged..=acknowledged + 1).contains(&count),
        "state {state}: {count} values, and {acknowledged} were acknowledged"
    );
    let snapshots = Directory::open(&left.join("snapshots")).unwrap();
    let snapshot = snapshots.read(&acknowledged.to_string()).unwrap();
    let mut table = Keyed::new(groups(), 0..GROUPS);
    table.load(&snapshot.expect("a snapshot")).unwrap();
    let mut found: Vec<(u64, u64)> = table.iter().map(|(key, last)| (*key, *last)).collect();
    found.sort_unstable_by_key(|(_, last)| *last);
    let first = acknowledged.saturating_sub(KEYS - 1).max(1);
    let expected: Vec<_> = (first..=acknowledged)
        .map(|last| (last % KEYS, last))
        .collect();
    assert_eq!(found, expected, "state {state}");
}

fn tree(directory: &Path) -> (Database, Keyspace) {
    let database = Database::builder(directory).open().unwrap();
    // A tiny memtable forces constant flushes and compactions.
    let options = || KeyspaceCreateOptions::default().max_memtable_size(32 << 10);
    let tree = database.keyspace("numbers", options).unwrap();
    (database, tree)
}

/// The number that a disk write acknowledges, if any.
fn acknowledged_by(step: &Step) -> Option<u64> {
    let Step::Write(_, bytes) = step else {
        return None;
    };
    let mut blocks = bytes.chunks(4096);
    let number = blocks.find_map(|block| block.strip_prefix(ACK_PREFIX))?;
    Some(u64::from_be_bytes(*number.first_chunk()?))
}

/// Packs this test executable and its shared libraries for a guest.
fn this_program() -> Software {
    let program = env::current_exe().unwrap();
    let program = program.to_str().unwrap();
    let mut packed = Packed::default();
    packed.add_program("/".as_ref(), program).unwrap();
    let name = |path: &str| path.rsplit('/').next().unwrap().to_owned();
    let files = packed.files().0.into_iter();
    let programs: Vec<_> = files.map(|(path, bytes)| (name(&path), bytes)).collect();
    let loader = programs.iter().find(|(name, _)| name.starts_with("ld-"));
    let loader = loader.map_or(String::new(), |(name, _)| {
        format!("{name} --library-path /usr/bin ")
    });
    let test = module_path!().split_once("::").unwrap().1;
    let command = format!(
        "{DIRECTORY_VARIABLE}=/data {loader}/usr/bin/{} --exact {test}::trees_and_snapshots_keep_acknowledged_writes",
        name(program)
    );
    Software {
        programs,
        commands: vec![command],
        disk: Some(BYTES as u64),
        ..Software::default()
    }
}

fn groups() -> KeyGroups {
    KeyGroups::new(16).unwrap()
}

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![number.to_le_bytes()[0]; 700];
    value.extend(number.to_le_bytes());
    value
}

const BYTES: usize = 64 << 20;
const GROUPS: u32 = 16;
const KEYS: u64 = 50;
const DIRECTORY_VARIABLE: &str = "CLUSTER_KEEPS_TREES_IN";
const ACK_PREFIX: &[u8] = b"acknowledged up to ";
