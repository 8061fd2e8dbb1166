//! WAL recovery: replays valid records, discards torn writes, and reports corruption.

use alloc::vec::Vec;
use core::ops::RangeInclusive;

use super::header::Header;
use super::record::Record;
use super::segment::{ScannedRecord, Segment, segment_numbers};
use super::{RecordInfo, State, Storage, WalError};
use crate::{EntriesAfterGap, Entry, HardState, Index, PersistentState, Position, Snapshot};

/// The result of a recovery, with the state from which to start a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The initial state for [`Raft::new`](crate::Raft::new).
    ///
    /// `entries` ends before the first damaged entry. If there is damage, `hard_state.floor`
    /// records where the log used to end, so that the leader resends the rest and the server votes
    /// as if it still had those entries.
    ///
    /// `applied` is the snapshot's last index. Raise it if the state machine persists its own
    /// state.
    pub boot: PersistentState,
    /// Acknowledged data that is lost.
    pub damage: Vec<Damage>,
    /// Damage that later writes have repaired, so that the log is complete again.
    pub healed: Vec<Damage>,
    /// All segments that were read, the oldest first.
    pub segments: Vec<SegmentReport>,
}

/// Acknowledged data that is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Damage {
    /// A record's payload is unreadable, but its header is intact.
    #[error("record {sequence} is corrupt (entry {} of term {})", at.index, at.term)]
    Corrupt {
        /// The sequence number of the record.
        sequence: u64,
        /// The position of the entry, or of the last entry that the snapshot covers.
        at: Position,
    },
    /// One or more consecutive records have no readable header.
    #[error("record {sequence} and perhaps more after it are lost")]
    Lost {
        /// The sequence number of the first lost record.
        sequence: u64,
    },
    /// A record whose chained checksum does not match the preceding record.
    #[error("record {sequence} does not follow the one before it")]
    Foreign {
        /// The sequence number of the record.
        sequence: u64,
    },
    /// No snapshot is readable, not even the initial one.
    #[error("there is no snapshot")]
    NoSnapshot,
    /// The log ends before this acknowledged position.
    #[error("the log ends before entry {} of term {}", .0.index, .0.term)]
    Short(Position),
    /// The segment was written to, but has no readable record.
    #[error("segment {0:x} cannot be read")]
    Segment(u64),
}

/// The state of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    /// The segment's number, which is in the names of its files.
    pub number: u64,
    /// The size of the segment's record file in bytes.
    pub bytes: u64,
    /// The records found in the segment.
    pub records: Vec<RecordInfo>,
}

/// A `Recovery`, plus the internal state that is needed to resume writing the log.
pub(super) struct RecoveredLog {
    pub(super) recovery: Recovery,
    pub(super) last: Position,
    pub(super) sequence: u64,
    pub(super) previous_checksum: u64,
    /// The headers that must be rewritten because one of their two copies is damaged.
    pub(super) repairs: Vec<Header>,
    pub(super) unused_segments: Vec<u64>,
}

impl Recovery {
    /// Reads a log without changing it.
    ///
    /// # Errors
    ///
    /// [`WalError::Empty`] if there is no log, [`WalError::Unreadable`] if none of the log is
    /// readable, or `WalError::Storage` if the storage fails.
    pub fn read(storage: &impl Storage) -> Result<Self, WalError> {
        Ok(recover(storage)?.recovery)
    }

    /// Returns whether all acknowledged data is intact.
    pub fn is_intact(&self) -> bool {
        self.damage.is_empty()
    }

    /// Returns the range of entries that must be restored from other servers. Some entries inside
    /// the range may still be intact.
    pub fn missing(&self) -> Option<RangeInclusive<Index>> {
        let state = &self.boot;
        let covered = state.snapshot.last();
        let last = state.entries.last().map_or(covered, |entry| entry.at);
        let floor = state.hard_state.floor;
        let is_intact = |index: &Index| matches!(state.beyond.get(index), Some((_, Some(_))));
        let first = last.index + 1;
        let end = (first..=floor.index).rev().find(|index| !is_intact(index));
        (last < floor).then(|| first..=end.unwrap_or(first))
    }
}

pub(super) fn recover(storage: &impl Storage) -> Result<RecoveredLog, WalError> {
    let mut replay = Replay::default();
    let mut unreadable = Vec::new();
    let mut segments = Vec::new();
    let mut unused_segments = Vec::new();
    let mut next_first = None;
    // Scan the newest segment first, because each segment's first sequence number determines how
    // many records the previous segment has.
    for number in segment_numbers(storage)?.into_iter().rev() {
        let segment = Segment::read(storage, number)?;
        if segment.first.is_none() {
            let last = next_first.is_none();
            if last && segment.was_used() {
                unreadable.push(Damage::Segment(number));
            } else {
                unused_segments.push(number);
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
        reports.push(SegmentReport {
            number,
            bytes,
            records: found,
        });
        for scanned in records {
            replay.process_record(scanned);
        }
    }
    // Creating a log takes two commits, and the first one writes only a hard state record. A log
    // with a single record was therefore never fully created.
    let is_not_torn = |found: &&RecordInfo| found.state != State::Torn;
    let records = reports.iter().flat_map(|report| &report.records);
    match (replay.has_valid_header, records.filter(is_not_torn).count()) {
        (false, _) if !unreadable.is_empty() => Err(WalError::Unreadable),
        (false, _) | (true, 0..=1) => Err(WalError::Empty),
        (true, _) => Ok(replay.finish(reports, unused_segments, unreadable)),
    }
}

#[derive(Default)]
struct Replay {
    has_valid_header: bool,
    hard_state: HardState,
    /// The position at which the log should end, according to the headers seen so far.
    end: Position,
    snapshot: Option<Snapshot>,
    log: EntriesAfterGap,
    damage: Vec<Damage>,
    /// The sequence number of the next record.
    sequence: Option<u64>,
    /// The last record's checksum, if it is known.
    previous_checksum: Option<u64>,
    repairs: Vec<Header>,
}

impl Replay {
    fn process_record(&mut self, scanned: ScannedRecord) {
        let RecordInfo {
            sequence, state, ..
        } = scanned.found;
        if state == State::Torn {
            return;
        }
        if let Some(expected) = self.sequence
            && expected < sequence
        {
            self.record_loss(Damage::Lost { sequence: expected });
        }
        self.sequence = Some(sequence.saturating_add(1));
        let Some(header) = scanned.header else {
            self.record_loss(Damage::Lost { sequence });
            // The header copy that introduces a new term is synced before the term is used. An
            // apparent header with a later term must therefore be payload data that happens to look
            // like a header.
            if scanned.log_end.term <= self.hard_state.term {
                self.end = self.end.max(scanned.log_end);
            }
            return;
        };
        if self
            .previous_checksum
            .is_some_and(|previous_checksum| previous_checksum != header.previous_checksum)
        {
            self.record_loss(Damage::Foreign { sequence });
        }
        self.has_valid_header = true;
        self.previous_checksum = Some(header.checksum());
        self.hard_state = header.hard_state;
        self.end = header.last;
        if state == State::Repairable && !scanned.has_unreadable_header {
            self.repairs.push(header);
        }
        match scanned.record {
            Some(record) => self.apply(record),
            None => self.record_corruption(&header),
        }
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::HardState => {}
            Record::Entry(entry) => {
                let Position { term, index } = entry.at;
                // Truncation has no record of its own: an entry overwrites all entries from its
                // index on.
                self.log.split_off(&index);
                self.log.insert(index, (term, Some(entry)));
            }
            Record::Snapshot {
                snapshot,
                discard_log,
            } => {
                match snapshot.last().index.checked_add(1) {
                    Some(next) if !discard_log => self.log = self.log.split_off(&next),
                    _ => self.log.clear(),
                }
                self.snapshot = Some(snapshot);
            }
        }
    }

    fn record_corruption(&mut self, header: &Header) {
        let damage = Damage::Corrupt {
            sequence: header.sequence,
            at: header.at,
        };
        if header.kind.is_entry() {
            let Position { term, index } = header.at;
            self.log.split_off(&index);
            // The term is needed later, to check that the leader fills the gap with the same entry.
            self.log.insert(index, (term, None));
            self.damage.push(damage);
        } else if header.kind == super::Kind::Snapshot {
            // The previous snapshot and the log still hold the same state.
            self.damage.push(damage);
        } else {
            self.record_loss(damage);
        }
    }

    /// Notes that a record is lost. The record may have overwritten any earlier entry, so all
    /// earlier entries are invalidated.
    fn record_loss(&mut self, damage: Damage) {
        let extends_previous_loss = matches!(damage, Damage::Lost { .. })
            && matches!(self.damage.last(), Some(Damage::Lost { .. }))
            && self.previous_checksum.is_none();
        if !extends_previous_loss {
            self.damage.push(damage);
        }
        self.previous_checksum = None;
        for slot in self.log.values_mut() {
            *slot = (0, None);
        }
    }

    fn finish(
        mut self,
        segments: Vec<SegmentReport>,
        unused_segments: Vec<u64>,
        mut damage: Vec<Damage>,
    ) -> RecoveredLog {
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
        // If the log is complete, later writes have replaced every damaged record.
        let mut healed = Vec::new();
        if damage.is_empty() && after.is_empty() {
            healed = self.damage;
        } else {
            damage.append(&mut self.damage);
        }
        if !damage.is_empty() {
            // The lost entries may have counted towards a commit, so the server must not vote for a
            // candidate that lacks them.
            self.hard_state.floor = acknowledged;
        }
        RecoveredLog {
            last: self.end,
            sequence: self.sequence.unwrap_or(0),
            previous_checksum: self.previous_checksum.unwrap_or(0),
            repairs: self.repairs,
            unused_segments,
            recovery: Recovery {
                boot: PersistentState {
                    hard_state: self.hard_state,
                    snapshot,
                    entries,
                    beyond: after,
                },
                damage,
                healed,
                segments,
            },
        }
    }
}
