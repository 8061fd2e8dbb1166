//! Tests the size of WAL segments, their syncs, and damage to them.

use std::ops::RangeInclusive;

use raft_log::wal::{Memory, Recovery, State, Wal};
use raft_log::{Entry, HardState, Membership, Payload, PersistentState, Write};

use crate::cluster::{at, snapshot};
use crate::scripts::entries;

fn create() -> Wal<Memory> {
    Wal::create(Memory::default(), 4096, &PersistentState::joining()).unwrap()
}

fn store(wal: &mut Wal<Memory>, write: Write) {
    wal.append(write).unwrap();
    wal.sync().unwrap();
}

fn write(entries: Vec<Entry>) -> Write {
    Write {
        entries: entries.into(),
        ..Write::default()
    }
}

fn append_singly(wal: &mut Wal<Memory>, term: u64, indexes: RangeInclusive<u64>) {
    for entry in entries(term, indexes) {
        store(wal, write(vec![entry]));
    }
}

fn compact(wal: &mut Wal<Memory>, index: u64, discard_log: bool) {
    let snapshot = Some(snapshot(at(2, index), b""));
    store(
        wal,
        Write {
            snapshot,
            discard_log,
            ..Write::default()
        },
    );
}

/// A header takes 160 bytes. A new log has two records that total 352 bytes, and its first segment
/// has room for six header copies.
#[test]
fn segment_ends_when_either_of_its_files_is_full() {
    for (count, length, expected) in [
        (1, 3584, &[4096][..]),
        (1, 3585, &[4096, 8192]),
        (4, 0, &[4096]),
        (5, 0, &[4096, 8192]),
        (30, 0, &[4096, 20480]),
        (1, 70_000, &[4096, 73728]),
    ] {
        let (mut wal, mut batch) = (create(), entries(1, 1..=count));
        batch[0].payload = Payload::Command(vec![1; length].into());
        store(&mut wal, write(batch));
        let segments = Recovery::read(wal.storage()).unwrap().segments;
        let sizes: Vec<_> = segments.iter().map(|segment| segment.bytes).collect();
        assert_eq!(sizes, expected, "{count} entries, {length} bytes");
    }
}

#[test]
fn only_a_new_hard_state_syncs_header_copies_immediately() {
    let mut wal = create();
    for (term, batch, are_headers_synced) in [
        (1, vec![], true),
        (1, entries(1, 1..=1), false),
        (2, entries(2, 2..=2), true),
    ] {
        let hard_state = Some(HardState {
            term,
            ..HardState::default()
        });
        store(
            &mut wal,
            Write {
                hard_state,
                ..write(batch)
            },
        );
        assert_eq!(wal.are_headers_synced(), are_headers_synced);
    }
}

#[test]
fn installed_snapshot_discards_log_even_if_corrupt() {
    for (installed, surviving, surviving_if_corrupt) in [(false, 2, 3), (true, 0, 0)] {
        let mut wal = create();
        append_singly(&mut wal, 2, 1..=3);
        compact(&mut wal, 1, installed);
        let mut disk = wal.into_storage();
        let recovery = Recovery::read(&disk).unwrap();
        assert_eq!(recovery.boot.entries.len(), surviving);
        let payload = recovery.segments[0].records[5].offset + 160;
        disk.flip("0000000000000000.log", 8 * payload);
        assert_eq!(
            Recovery::read(&disk).unwrap().boot.entries.len(),
            surviving_if_corrupt
        );
    }
}

/// The payload fills one sector with 0xff, the same value that recovery substitutes for unreadable
/// bytes.
#[test]
fn unreadable_sector_damages_exactly_the_payloads_in_it() {
    for (sector, expected) in [
        (0, State::Repairable),
        (1, State::Corrupt),
        (2, State::Intact),
    ] {
        let (mut wal, mut batch) = (create(), entries(1, 1..=1));
        batch[0].payload = Payload::Command([0xff; 512].into());
        store(&mut wal, write(batch));
        let mut disk = wal.into_storage();
        disk.lose_sector("0000000000000000.log", 512 * sector);
        assert_eq!(
            Recovery::read(&disk).unwrap().segments[0].records[2].state,
            expected
        );
    }
}

#[test]
fn largest_membership_is_read_back() {
    for (members, is_intact) in [(127, true), (128, false)] {
        let persisted = PersistentState::bootstrap(Membership::of(0..members));
        let wal = Wal::create(Memory::default(), 4096, &persisted).unwrap();
        assert_eq!(
            Recovery::read(wal.storage()).unwrap().is_intact(),
            is_intact
        );
    }
}
