//! The readable contents of a disk: valid records, interrupted writes, and entries that must be
//! restored from other servers.

use alloc::vec::Vec;
use core::ops::RangeInclusive;

use super::header::Header;
use super::record::Record;
use super::segment::{Scanned, Segment, numbers};
use super::{Found, State, Storage, WalError};
use crate::{EntriesAfterGap, Entry, HardState, Index, PersistentState, Position, Snapshot};

/// The result of a recovery, with the state from which to start a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The initial state for [`Raft::new`](crate::Raft::new). Its entries end before the first
    /// damaged one; if there is damage, its floor is the former end of the log, so that the leader
    /// sends the rest again and votes take it into account. `applied` is the end of the snapshot:
    /// set a higher value if the state machine stores its own state.
    pub boot: PersistentState,
    /// Acknowledged data that is lost.
    pub damage: Vec<Damage>,
    /// Lost data that was replaced since: the log is complete again.
    pub healed: Vec<Damage>,
    /// All segments that were read, the oldest first.
    pub segments: Vec<Report>,
}

/// Acknowledged data that is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Damage {
    /// A record is unreadable; its header is known.
    #[error("record {sequence} is corrupt (entry {} of term {})", at.index, at.term)]
    Corrupt {
        /// The sequence number of the record.
        sequence: u64,
        /// The entry, or the last one of the snapshot.
        at: Position,
    },
    /// Records without a readable header, from this one on.
    #[error("record {sequence} and perhaps more after it are lost")]
    Lost {
        /// The sequence number of the first lost record.
        sequence: u64,
    },
    /// A record that continues another log.
    #[error("record {sequence} does not follow the one before it")]
    Foreign {
        /// The sequence number of the record.
        sequence: u64,
    },
    /// There is no snapshot to start from, not even the first.
    #[error("there is no snapshot")]
    NoSnapshot,
    /// The log was longer than this once.
    #[error("the log ends before entry {} of term {}", .0.index, .0.term)]
    Short(Position),
    /// A segment without any readable record, to which data was written.
    #[error("segment {0:x} cannot be read")]
    Segment(u64),
}

/// The state of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The segment's number, which is in the names of its files.
    pub number: u64,
    /// The size of the segment's file of records.
    pub bytes: u64,
    /// The records found in the segment.
    pub records: Vec<Found>,
}

/// Additional information for opening the log.
pub(super) struct Recovered {
    pub(super) recovery: Recovery,
    pub(super) last: Position,
    pub(super) sequence: u64,
    pub(super) previous: u64,
    /// Headers to write again, and unused segments to remove.
    pub(super) repairs: Vec<Header>,
    pub(super) void: Vec<u64>,
}

impl Recovery {
    /// Reads a log without changing it.
    ///
    /// # Errors
    ///
    /// [`WalError::Empty`] if there is no log, [`WalError::Unreadable`] if none of it is readable,
    /// or an error of the disk.
    pub fn read(storage: &impl Storage) -> Result<Self, WalError> {
        Ok(recover(storage)?.recovery)
    }

    /// Whether no acknowledged data is lost.
    pub fn is_whole(&self) -> bool {
        self.damage.is_empty()
    }

    /// The range from the first to the last entry that must be restored from other servers. Some in
    /// between may still be there.
    pub fn missing(&self) -> Option<RangeInclusive<Index>> {
        let boot = &self.boot;
        let covered = boot.snapshot.last();
        let last = boot.entries.last().map_or(covered, |entry| entry.at);
        let floor = boot.hard_state.floor;
        let is_kept = |index: &Index| matches!(boot.beyond.get(index), Some((_, Some(_))));
        let first = last.index + 1;
        let end = (first..=floor.index).rev().find(|index| !is_kept(index));
        (last < floor).then(|| first..=end.unwrap_or(first))
    }
}

pub(super) fn recover(storage: &impl Storage) -> Result<Recovered, WalError> {
    let mut replay = Replay::default();
    let mut unreadable = Vec::new();
    let mut segments = Vec::new();
    let mut void = Vec::new();
    let mut next_first = None;
    // Backwards: the number of records in a segment is stored in the one after it.
    for number in numbers(storage)?.into_iter().rev() {
        let segment = Segment::read(storage, number)?;
        if segment.first.is_none() {
            let last = next_first.is_none();
            if last && segment.was_used() {
                unreadable.push(Damage::Segment(number));
            } else {
                void.push(number);
            }
        }
        let records = segment.scan(next_first);
        next_first = segment.first.or(next_first);
        let bytes = u64::try_from(segment.log.len()).unwrap_or(u64::MAX);
        segments.push((number, bytes, records));
    }
    segments.reverse();
    let mut reports = Vec::new();
    for (number, bytes, records) in segments {
        let found = records.iter().map(|scanned| scanned.found).collect();
        reports.push(Report {
            number,
            bytes,
            records: found,
        });
        for scanned in records {
            replay.take(scanned);
        }
    }
    // Creating a log takes two commits, of which the first is empty.
    let counts = |found: &&Found| found.state != State::Torn;
    let records = reports.iter().flat_map(|report| &report.records);
    match (replay.any, records.filter(counts).count()) {
        (false, _) if !unreadable.is_empty() => Err(WalError::Unreadable),
        (false, _) | (true, 0..=1) => Err(WalError::Empty),
        (true, _) => Ok(replay.finish(reports, void, unreadable)),
    }
}

#[derive(Default)]
struct Replay {
    any: bool,
    hard_state: HardState,
    /// The known end of the log.
    end: Position,
    snapshot: Option<Snapshot>,
    log: EntriesAfterGap,
    damage: Vec<Damage>,
    /// The sequence number of the next record.
    sequence: Option<u64>,
    /// The last record's checksum, if it is known.
    previous: Option<u64>,
    repairs: Vec<Header>,
}

impl Replay {
    fn take(&mut self, scanned: Scanned) {
        let Found {
            sequence, state, ..
        } = scanned.found;
        if state == State::Torn {
            return;
        }
        if let Some(expected) = self.sequence
            && expected < sequence
        {
            self.lose(Damage::Lost { sequence: expected });
        }
        self.sequence = Some(sequence.saturating_add(1));
        let Some(header) = scanned.header else {
            self.lose(Damage::Lost { sequence });
            // The header copies of a new term are durable before the term is used, so an apparent
            // header with a later term is part of a command.
            if scanned.reach.term <= self.hard_state.term {
                self.end = self.end.max(scanned.reach);
            }
            return;
        };
        if self
            .previous
            .is_some_and(|previous| previous != header.previous)
        {
            self.lose(Damage::Foreign { sequence });
        }
        self.any = true;
        self.previous = Some(header.checksum());
        self.hard_state = header.hard_state;
        self.end = header.last;
        if state == State::Repairable && !scanned.is_stuck {
            self.repairs.push(header);
        }
        match scanned.record {
            Some(record) => self.run(record),
            None => self.corrupt(&header),
        }
    }

    fn run(&mut self, record: Record) {
        match record {
            Record::HardState => {}
            Record::Entry(entry) => {
                let Position { term, index } = entry.at;
                self.log.split_off(&index);
                self.log.insert(index, (term, Some(entry)));
            }
            Record::Snapshot { snapshot, instead } => {
                match snapshot.last().index.checked_add(1) {
                    Some(next) if !instead => self.log = self.log.split_off(&next),
                    _ => self.log.clear(),
                }
                self.snapshot = Some(snapshot);
            }
        }
    }

    fn corrupt(&mut self, header: &Header) {
        let damage = Damage::Corrupt {
            sequence: header.sequence,
            at: header.at,
        };
        if header.kind.is_entry() {
            let Position { term, index } = header.at;
            self.log.split_off(&index);
            self.log.insert(index, (term, None));
            self.damage.push(damage);
        } else if header.kind == super::Kind::Snapshot {
            // The previous snapshot and the log still hold the same state.
            self.damage.push(damage);
        } else {
            self.lose(damage);
        }
    }

    /// The lost record may have replaced any earlier entry: all of them are void.
    fn lose(&mut self, damage: Damage) {
        let goes_on = matches!(damage, Damage::Lost { .. })
            && matches!(self.damage.last(), Some(Damage::Lost { .. }))
            && self.previous.is_none();
        if !goes_on {
            self.damage.push(damage);
        }
        self.previous = None;
        for known in self.log.values_mut() {
            *known = (0, None);
        }
    }

    fn finish(
        mut self,
        segments: Vec<Report>,
        void: Vec<u64>,
        mut damage: Vec<Damage>,
    ) -> Recovered {
        let snapshot = self.snapshot.unwrap_or_else(|| {
            damage.push(Damage::NoSnapshot);
            PersistentState::joining().snapshot
        });
        let mut last = snapshot.last();
        let mut entries: Vec<Entry> = Vec::new();
        while let Some((_, Some(entry))) = last
            .index
            .checked_add(1)
            .and_then(|next| self.log.get(&next))
        {
            last = entry.at;
            entries.push(entry.clone());
        }
        let after = self.log.split_off(&last.index.saturating_add(1));
        let acknowledged = self.end.max(self.hard_state.floor);
        if last < acknowledged {
            damage.push(Damage::Short(acknowledged));
        }
        let mut healed = Vec::new();
        if damage.is_empty() && after.is_empty() {
            healed = self.damage;
        } else {
            damage.append(&mut self.damage);
        }
        if !damage.is_empty() {
            self.hard_state.floor = acknowledged;
        }
        let applied = snapshot.last().index;
        Recovered {
            last: self.end,
            sequence: self.sequence.unwrap_or(0),
            previous: self.previous.unwrap_or(0),
            repairs: self.repairs,
            void,
            recovery: Recovery {
                boot: PersistentState {
                    hard_state: self.hard_state,
                    snapshot,
                    entries,
                    applied,
                    beyond: after,
                },
                damage,
                healed,
                segments,
            },
        }
    }
}
