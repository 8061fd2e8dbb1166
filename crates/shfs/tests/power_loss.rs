//! Simulates power loss at every write, in the middle of every write, and with any combination of
//! writes delayed by the device. Each file must have either its old or its new content.

use std::collections::BTreeMap;

use crate::common::{Event, Recorder};
use shfs::{BLOCK, Key, SECTOR, Store, StoreError};

#[derive(Clone, Copy, Debug)]
enum Action {
    Put(&'static str, u8),
    Remove(&'static str),
}

type Files = BTreeMap<&'static str, u8>;

/// Returns the expected files after an action.
fn expected_files_after(files: &Files, action: Action) -> Files {
    let mut files = files.clone();
    match action {
        Action::Put(name, value) => files.insert(name, value),
        Action::Remove(name) => files.remove(name),
    };
    files
}

fn perform(medium: &[u8], action: Action) -> Recorder {
    let mut store = Store::open(Recorder::new(medium.to_vec())).unwrap();
    match action {
        Action::Put(name, value) => drop(store.put(name, &contents(value)).unwrap()),
        Action::Remove(name) => drop(store.remove(Key::Name(name)).unwrap()),
    }
    store.into_device()
}

/// The content of a file, slightly less than one block.
fn contents(value: u8) -> Vec<u8> {
    vec![value; BLOCK - 100]
}

/// Reads all files, and compares each with its digest.
fn files(medium: &[u8]) -> Files {
    let mut store = Store::open(Recorder::new(medium.to_vec())).unwrap();
    let mut found = Files::new();
    for name in NAMES {
        if let Some(file) = store.find(Key::Name(name)).unwrap() {
            let bytes = store.read(&file).unwrap();
            assert_eq!(bytes, contents(bytes[0]));
            found.insert(name, bytes[0]);
        }
    }
    found
}

/// Calls `check` with each possible state of the medium after a power failure during `events`.
fn each_loss(before: &[u8], events: &[Event], check: &mut dyn FnMut(&[u8])) {
    let mut durable = before.to_vec();
    let mut held: Vec<(usize, &[u8])> = Vec::new();
    for event in events {
        match event {
            Event::Write(at, bytes) => held.push((*at, bytes)),
            Event::Flush => {
                each_subset(&durable, &held, check);
                for (at, bytes) in held.drain(..) {
                    durable[at..at + bytes.len()].copy_from_slice(bytes);
                }
            }
        }
    }
    assert!(held.is_empty(), "a change ends with a flush");
    check(&durable);
}

/// Calls `check` with states in which only a subset of the unflushed writes has reached the medium,
/// the last of them possibly torn.
fn each_subset(durable: &[u8], held: &[(usize, &[u8])], check: &mut dyn FnMut(&[u8])) {
    // To limit the number of cases, test only subsets that contain very few or almost all of the
    // sector writes.
    let all = (1_u32 << held.len()) - 1;
    let some =
        (0..=all).filter(|chosen| chosen.count_ones() < 3 || (all & !chosen).count_ones() < 2);
    for chosen in some {
        let mut medium = durable.to_vec();
        let mut last = None;
        for (index, &(at, bytes)) in held.iter().enumerate() {
            if chosen & 1 << index != 0 {
                last = Some((medium[at..at + bytes.len()].to_vec(), at, bytes));
                medium[at..at + bytes.len()].copy_from_slice(bytes);
            }
        }
        check(&medium);
        if let Some((old, at, _)) = last {
            for written in [1, 8, 60, 256, 300, 511] {
                let mut torn = medium.clone();
                torn[at + written..at + SECTOR].copy_from_slice(&old[written..]);
                check(&torn);
            }
        }
    }
}

fn empty_volume() -> Vec<u8> {
    // Use a single table block so that all entries are adjacent, and fill the device with stale
    // data.
    let medium = vec![0x5a; 8 * BLOCK];
    let store = Store::make(Recorder::new(medium), 1, *b"0123456789abcdef").unwrap();
    store.into_device().medium
}

const NAMES: [&str; 2] = ["a", "b"];
const RUN: [Action; 8] = [
    Action::Put("a", 1),
    Action::Put("b", 2),
    Action::Put("a", 3),
    Action::Remove("b"),
    Action::Put("b", 4),
    Action::Put("a", 5),
    Action::Put("b", 6),
    Action::Remove("a"),
];

#[test]
fn power_loss_leaves_old_or_new_contents() {
    let mut medium = empty_volume();
    let mut old = Files::new();
    let mut losses = 0;
    for action in RUN {
        let done = perform(&medium, action);
        let new = expected_files_after(&old, action);
        each_loss(&medium, &done.events, &mut |left| {
            let found = files(left);
            assert!(found == old || found == new, "{action:?}: {found:?}");
            losses += 1;
        });
        assert_eq!(files(&done.medium), new);
        (medium, old) = (done.medium, new);
    }
    println!("{losses} states");
    assert!(losses > 1_000);
}

/// After any power failure, further changes must work, and must themselves survive a second power
/// failure.
#[test]
fn second_power_loss_leaves_old_or_new_contents() {
    let mut medium = empty_volume();
    let mut old = Files::new();
    for action in RUN {
        let done = perform(&medium, action);
        // Deduplicate the crash states by their table block, because most lost writes affect only
        // unreferenced data.
        let mut left_over = BTreeMap::new();
        each_loss(&medium, &done.events, &mut |left| {
            left_over.insert(left[BLOCK..2 * BLOCK].to_vec(), left.to_vec());
        });
        for left in left_over.values() {
            let found = files(left);
            for next in [
                Action::Put("a", 8),
                Action::Put("b", 9),
                Action::Remove("a"),
                Action::Remove("b"),
            ] {
                let again = perform(left, next);
                let new = expected_files_after(&found, next);
                assert_eq!(files(&again.medium), new);
                if again.events.is_empty() {
                    continue; // There was nothing to remove.
                }
                // Lose only writes to the table. The single power loss test covers writes of file
                // contents.
                let table =
                    |event: &Event| !matches!(event, Event::Write(at, _) if *at >= 2 * BLOCK);
                let first = again
                    .events
                    .iter()
                    .position(|event| matches!(event, Event::Flush));
                let contents: Vec<_> = again.events[..=first.unwrap()].to_vec();
                let mut before = left.clone();
                for event in contents.iter().filter(|event| !table(event)) {
                    if let Event::Write(at, bytes) = event {
                        before[*at..at + bytes.len()].copy_from_slice(bytes);
                    }
                }
                let events: Vec<_> = again
                    .events
                    .iter()
                    .filter(|event| table(event))
                    .cloned()
                    .collect();
                each_loss(&before, &events, &mut |twice| {
                    let twice = files(twice);
                    assert!(
                        twice == found || twice == new,
                        "{action:?}, {next:?}: {twice:?}"
                    );
                });
            }
        }
        (medium, old) = (done.medium, expected_files_after(&old, action));
    }
    assert_eq!(files(&medium), old);
}

/// Opening a volume must fail if the device is shorter than the header says.
#[test]
fn truncated_volume_is_rejected() {
    let medium = empty_volume();
    let error = Store::open(Recorder::new(medium[..4 * BLOCK].to_vec())).err();
    assert!(matches!(
        error,
        Some(StoreError::TooSmall {
            volume: 8,
            device: 4
        })
    ));
}
