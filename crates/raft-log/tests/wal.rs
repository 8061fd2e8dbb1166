//! Tests the WAL against a simple model, on a disk that crashes, loses writes and corrupts data.
use std::sync::Arc;

use proptest::prelude::*;
use raft_log::wal::{Fault, Memory, Recovery, Storage, StorageError, Wal, WalError};
use raft_log::{Entry, Membership, Payload, PersistentState, Position, Snapshot, Write};

const SEGMENT_BYTES: u64 = 8192;

/// A WAL operation or an injected fault.
#[derive(Clone, Debug)]
enum Step {
    /// Appends entries of the given sizes, replacing the last `from_end` entries of the log.
    Entries {
        from_end: u64,
        sizes: Vec<u16>,
    },
    Vote(u64),
    Snapshot {
        from_end: u64,
        size: u16,
    },
    Sync,
    SyncHeaders,
    Crash(u64),
    /// Restarts the process without a power failure, so the page cache survives.
    Restart,
    Fail {
        after: u64,
        fault: Fault,
    },
    Flip {
        file: usize,
        bit: u64,
    },
}

/// The WAL under test and its expected contents.
struct Model {
    wal: Option<Wal<Memory>>,
    acknowledged: PersistentState,
    written: PersistentState,
    /// The state before the last commit, while that commit's header copies are unsynced. Recovery
    /// may fall back to it if the commit is corrupt.
    before_last_commit: Option<PersistentState>,
    ticket: u64,
    /// Whether silent corruption was injected since the last crash.
    is_corrupted: bool,
    appended: bool,
}

impl Model {
    fn new() -> Self {
        let persisted = PersistentState::bootstrap(Membership::of([1, 2, 3]));
        let wal = Wal::create(Memory::default(), SEGMENT_BYTES, &persisted).expect("a good disk");
        Self {
            wal: Some(wal),
            acknowledged: persisted.clone(),
            written: persisted,
            before_last_commit: None,
            ticket: 0,
            is_corrupted: false,
            appended: false,
        }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Entries { from_end, sizes } => self.entries(from_end, &sizes),
            Step::Vote(id) => {
                let mut hard_state = self.written.hard_state;
                hard_state.term += 1;
                hard_state.voted_for = Some(id);
                self.append(Write {
                    hard_state: Some(hard_state),
                    ..Write::default()
                });
            }
            Step::Snapshot { from_end, size } => self.snapshot(from_end, size),
            Step::Sync => self.sync(),
            Step::SyncHeaders => self.sync_headers(),
            Step::Crash(seed) => self.restart(Some(seed)),
            Step::Restart => self.restart(None),
            Step::Fail { after, fault } => {
                let is_silent = matches!(fault, Fault::Lost | Fault::Misdirected(_));
                if !is_silent || !self.is_corrupted {
                    self.is_corrupted |= is_silent;
                    self.disk(|disk| disk.fail(after, fault));
                }
            }
            Step::Flip { file, bit } => {
                if !self.is_corrupted {
                    self.is_corrupted = true;
                    self.disk(|disk| flip_bit(disk, file, bit));
                }
            }
        }
    }

    fn entries(&mut self, from_end: u64, sizes: &[u16]) {
        let mut last = last_position(&self.written);
        let covered = self.written.snapshot.last();
        let from_end = from_end.min(last.index - covered.index);
        let mut hard_state = self.written.hard_state;
        if from_end > 0 || hard_state.term == 0 {
            hard_state.term += 1;
        }
        last.index -= from_end;
        let entries = sizes.iter().map(|&size| {
            last = Position {
                term: hard_state.term,
                index: last.index + 1,
            };
            Entry {
                at: last,
                payload: payload(size),
            }
        });
        let entries = entries.collect();
        self.append(Write {
            hard_state: Some(hard_state),
            entries,
            ..Write::default()
        });
    }

    fn snapshot(&mut self, from_end: u64, size: u16) {
        let covered = self.written.snapshot.last().index;
        let Some(entry) = self
            .written
            .entries
            .iter()
            .rev()
            .nth(usize::try_from(from_end).expect("small"))
        else {
            return;
        };
        assert!(entry.at.index > covered);
        let members = Arc::new(Membership::of([1, 2, 3, u64::from(size)]));
        let snapshot = Snapshot::new(entry.at, members, vec![7; size.into()].into());
        self.append(Write {
            snapshot: Some(snapshot),
            ..Write::default()
        });
    }

    fn append(&mut self, mut write: Write) {
        self.ticket += 1;
        write.ticket = self.ticket;
        let wal = self.wal.as_mut().expect("an open log");
        apply(&mut self.written, &write);
        self.appended = true;
        wal.append(write).expect("a log that has not failed");
    }

    fn sync(&mut self) {
        let wal = self.wal.as_mut().expect("an open log");
        match wal.sync() {
            Ok(ticket) => {
                assert_eq!(ticket, self.appended.then_some(self.ticket));
                if self.appended {
                    let votes = self.written.hard_state != self.acknowledged.hard_state;
                    self.before_last_commit = (!votes).then(|| self.acknowledged.clone());
                }
                self.acknowledged = self.written.clone();
                self.appended = false;
            }
            Err(error) => {
                assert!(matches!(error, WalError::Storage(_)), "{error}");
                assert_eq!(wal.sync(), Err(WalError::Poisoned));
                assert_eq!(wal.append(Write::default()), Err(WalError::Poisoned));
                self.restart(None);
            }
        }
    }

    fn sync_headers(&mut self) {
        let wal = self.wal.as_mut().expect("an open log");
        match wal.sync_headers() {
            Ok(()) => self.before_last_commit = None,
            Err(error) => {
                assert!(matches!(error, WalError::Storage(_)), "{error}");
                assert_eq!(wal.sync_headers(), Err(WalError::Poisoned));
                self.restart(None);
            }
        }
    }

    fn disk(&mut self, change: impl FnOnce(&mut Memory)) {
        change(self.wal.as_mut().expect("an open log").storage_mut());
    }

    fn restart(&mut self, crash: Option<u64>) {
        let mut disk = self.wal.take().expect("an open log").into_storage();
        match crash {
            Some(seed) => disk.crash(seed),
            None => self.before_last_commit = None,
        }
        if let Some(before_last_commit) = self.before_last_commit.take_if(|_| self.is_corrupted) {
            let found = Recovery::read(&disk).expect("a log");
            // If recovery took the last commit for a torn write, it reports none of that commit's
            // entries.
            let known = found
                .boot
                .beyond
                .keys()
                .any(|index| *index > last_position(&before_last_commit).index);
            if !known && equals_except_floor(&found.boot, &before_last_commit) {
                self.acknowledged = before_last_commit;
            }
        }
        let (wal, recovery) = open(disk);
        self.check(&recovery);
        self.wal = Some(wal);
        self.written = recovery.boot.clone();
        if !recovery.is_intact() {
            self.heal();
        }
        self.acknowledged = self.written.clone();
        self.appended = false;
        // Corruption that the page cache hides may still surface at the next crash.
        self.is_corrupted &= crash.is_none();
    }

    fn check(&self, recovery: &Recovery) {
        let persisted = &recovery.boot;
        let is = |image: &PersistentState| {
            equals_except_floor(persisted, image)
                || (self.is_corrupted && equals_with_older_snapshot(persisted, image))
        };
        if recovery.is_intact() {
            assert!(
                is(&self.acknowledged) || is(&self.written),
                "{}\nis neither {}\nnor {}",
                summary(persisted),
                summary(&self.acknowledged),
                summary(&self.written)
            );
            return;
        }
        assert!(
            self.is_corrupted,
            "{:?} on a disk that is sound",
            recovery.damage
        );
        let either = [&self.acknowledged, &self.written];
        let vote = |image: &PersistentState| (image.hard_state.term, image.hard_state.voted_for);
        assert!(either.iter().any(|image| vote(image) == vote(persisted)));
        // The position used for voting must cover all acknowledged entries.
        assert!(
            persisted.hard_state.floor.max(last_position(persisted))
                >= last_position(&self.acknowledged)
        );
        let after = persisted
            .beyond
            .values()
            .filter_map(|(_, entry)| entry.as_ref());
        for entry in persisted.entries.iter().chain(after) {
            let known = either.iter().flat_map(|image| &image.entries);
            let known = known.filter(|known| known.at == entry.at);
            let covered = |image: &&PersistentState| entry.at.index <= image.snapshot.last().index;
            assert!(
                either.iter().any(covered) || known.clone().any(|known| known == entry),
                "{:?} was never written",
                entry.at
            );
        }
    }

    /// Repairs the log as a leader would, by resending the snapshot and the entries.
    fn heal(&mut self) {
        let mut good = self.acknowledged.clone();
        if self.written.hard_state.term > good.hard_state.term {
            good.hard_state = self.written.hard_state;
        }
        self.disk(|disk| disk.heal());
        let mut hard_state = self.written.hard_state;
        hard_state.floor = hard_state.floor.max(good.hard_state.floor);
        hard_state.term += 1;
        let next = Position {
            term: hard_state.term,
            index: last_position(&good).index + 1,
        };
        let mut entries = good.entries.clone();
        entries.push(Entry {
            at: next,
            payload: Payload::Empty,
        });
        self.append(Write {
            hard_state: Some(hard_state),
            snapshot: Some(good.snapshot.clone()),
            discard_log: true,
            entries: entries.into(),
            ..Write::default()
        });
        let wal = self.wal.as_mut().expect("an open log");
        wal.sync().expect("a healed disk");
        let (wal, recovery) = open(self.wal.take().expect("an open log").into_storage());
        self.wal = Some(wal);
        assert!(recovery.is_intact(), "{:?}", recovery.damage);
        assert!(equals_except_floor(&recovery.boot, &self.written));
        self.written = recovery.boot;
    }
}

/// Opens the WAL, and retries without injected faults after a storage error.
fn open(mut disk: Memory) -> (Wal<Memory>, Recovery) {
    match Wal::open(disk.clone(), SEGMENT_BYTES) {
        Ok(opened) => opened,
        Err(WalError::Storage(StorageError::NoSpace | StorageError::Failed { .. })) => {
            disk.heal();
            Wal::open(disk, SEGMENT_BYTES).expect("a healed disk")
        }
        Err(error) => panic!("{error}"),
    }
}

fn flip_bit(disk: &mut Memory, file: usize, bit: u64) {
    let names = disk.list().expect("names");
    let name = &names[file % names.len()];
    let bits = 8 * disk.len(name).expect("a file");
    // Flip only in the first half of the file, which is more likely to hold records.
    disk.flip(name, bit % (bits / 2));
}

fn payload(size: u16) -> Payload {
    match size {
        0 => Payload::Empty,
        1 => Payload::Withheld,
        2 => Payload::Membership(Arc::new(Membership::of([1, 2]))),
        _ => Payload::Command(vec![5; size.into()].into()),
    }
}

fn last_position(persisted: &PersistentState) -> Position {
    let last = persisted.entries.last().map(|entry| entry.at);
    last.unwrap_or_else(|| persisted.snapshot.last())
}

fn summary(persisted: &PersistentState) -> String {
    let entries: Vec<_> = persisted
        .entries
        .iter()
        .map(|entry| (entry.at.term, entry.at.index))
        .collect();
    format!(
        "{:?} {:?} {entries:?}",
        persisted.hard_state,
        persisted.snapshot.id()
    )
}

/// Compares two states, ignoring `HardState::floor`, which recovery raises when entries are lost.
fn equals_except_floor(one: &PersistentState, other: &PersistentState) -> bool {
    let vote =
        |persisted: &PersistentState| (persisted.hard_state.term, persisted.hard_state.voted_for);
    vote(one) == vote(other) && one.snapshot == other.snapshot && one.entries == other.entries
}

/// Returns whether `one` represents the same state as `other` with an older snapshot and more
/// entries. Recovery produces such a state if the latest snapshot is lost.
fn equals_with_older_snapshot(one: &PersistentState, other: &PersistentState) -> bool {
    let covered = other.snapshot.last().index;
    let mut one = one.clone();
    if one.snapshot.last().index >= covered || last_position(&one) != last_position(other) {
        return false;
    }
    one.entries.retain(|entry| entry.at.index > covered);
    one.snapshot = other.snapshot.clone();
    equals_except_floor(&one, other)
}

fn apply(image: &mut PersistentState, write: &Write) {
    image.hard_state = write.hard_state.unwrap_or(image.hard_state);
    if write.discard_log {
        image.entries.clear();
    }
    if let Some(snapshot) = &write.snapshot {
        let covered = snapshot.last().index;
        image.entries.retain(|entry| entry.at.index > covered);
        image.snapshot = snapshot.clone();
    }
    if let Some(first) = write.entries.first() {
        image
            .entries
            .retain(|entry| entry.at.index < first.at.index);
    }
    image.entries.extend(write.entries.iter().cloned());
}

fn step_strategy() -> impl Strategy<Value = Step> {
    let fault = prop_oneof![
        Just(Fault::NoSpace),
        Just(Fault::Failed),
        Just(Fault::Lost),
        (1_u64..5000).prop_map(Fault::Misdirected),
    ];
    let sizes = prop::collection::vec(prop_oneof![0_u16..3, 3_u16..600, 600_u16..9000], 1..5);
    prop_oneof![
        6 => (0_u64..4, sizes).prop_map(|(from_end, sizes)| Step::Entries {
            from_end: from_end.saturating_sub(1),
            sizes
        }),
        1 => (1_u64..4).prop_map(Step::Vote),
        1 => (0_u64..6, 0_u16..3000).prop_map(|(from_end, size)| Step::Snapshot { from_end, size }),
        8 => Just(Step::Sync),
        3 => Just(Step::SyncHeaders),
        2 => any::<u64>().prop_map(Step::Crash),
        1 => Just(Step::Restart),
        2 => (0_u64..12, fault).prop_map(|(after, fault)| Step::Fail { after, fault }),
        1 => (any::<usize>(), any::<u64>()).prop_map(|(file, bit)| Step::Flip { file, bit }),
    ]
}

/// The disk silently loses the write of a snapshot, and the WAL removes the segments that the
/// snapshot covers.
#[test]
fn lost_snapshot_is_detected() {
    for (after, seed) in (0..12).flat_map(|after| (0..16).map(move |seed| (after, seed))) {
        let mut model = Model::new();
        for step in [
            Step::Entries {
                from_end: 0,
                sizes: vec![4441],
            },
            Step::Sync,
            Step::Fail {
                after,
                fault: Fault::Lost,
            },
            Step::Snapshot {
                from_end: 0,
                size: 2985,
            },
            Step::Sync,
            Step::Crash(seed),
        ] {
            model.run(step);
        }
    }
}

/// The disk silently loses one commit but stores the next. The header copies of both commits are
/// unsynced at the crash.
#[test]
fn recovery_handles_commit_after_lost_commit() {
    for seed in 0..64 {
        let mut model = Model::new();
        let entry = || Step::Entries {
            from_end: 0,
            sizes: vec![100],
        };
        for step in [
            entry(),
            Step::Sync,
            Step::SyncHeaders,
            Step::Fail {
                after: 0,
                fault: Fault::Lost,
            },
            entry(),
            Step::Sync,
            entry(),
            Step::Sync,
            Step::Crash(seed),
        ] {
            model.run(step);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(test_support::cases(2_000))
    })]

    #[test]
    fn acknowledged_data_survives_or_is_reported_lost(
        steps in prop::collection::vec(step_strategy(), 1..40)
    ) {
        let mut model = Model::new();
        for step in steps {
            model.run(step);
        }
        model.restart(None);
    }
}
