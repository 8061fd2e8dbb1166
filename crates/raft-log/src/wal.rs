//! A durable log that distinguishes a write interrupted by a crash from an entry that the disk has
//! lost.
//!
//! A commit writes payloads and headers into a segment of zeros and syncs it; then it may be
//! acknowledged. The headers are also written to a second file, which is synced when there is time.
//! So a damaged record was acknowledged if its second header exists or another commit follows. It
//! is then kept as a hole, which the quorum fills (Alagappan and others, FAST 2018); otherwise it
//! was never acknowledged and is removed.

#[cfg(feature = "wal-files")]
mod files;
mod header;
mod history;
mod memory;
mod record;
mod recovery;
mod segment;
mod storage;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::iter;

#[cfg(feature = "wal-files")]
pub use files::Files;
pub use header::Kind;
pub use memory::{Fault, Memory};
pub use recovery::{Damage, Recovery, Report};
pub use segment::{Found, State};
pub use storage::{Storage, StorageError};

use crate::{HardState, PersistentState, Position, Ticket, Write};
use header::{HEADER_BYTES, Header, VERSION, checksum};
use history::{History, Span};
use record::Record;
use recovery::{Recovered, recover};
use segment::{FILE_BYTES_MAX, Segment, header_bytes, ids_name, log_name};

/// The log of one server.
///
/// Pass each [`Action::Write`](crate::Action::Write) to [`append`](Self::append), and make it
/// durable with [`sync`](Self::sync), which returns the ticket for
/// [`Raft::stored`](crate::Raft::stored).
///
/// ```rust
/// use raft_log::wal::{Memory, Wal};
/// use raft_log::{PersistentState, Entry, Membership, Payload, Position, Write};
///
/// let boot = PersistentState::bootstrap(Membership::of([1, 2, 3]));
/// let mut wal = Wal::create(Memory::default(), 1 << 20, &boot)?;
/// let at = Position { term: 1, index: 1 };
/// let entries = [Entry { at, payload: Payload::Command(b"hello".as_slice().into()) }].into();
/// wal.append(Write { ticket: 1, entries, ..Write::default() })?;
/// assert_eq!(wal.sync()?, Some(1)); // now `Raft::stored`
/// let (_wal, recovery) = Wal::open(wal.into_storage(), 1 << 20)?;
/// assert!(recovery.is_whole());
/// assert_eq!(recovery.boot.entries.len(), 1); // `Raft::new` takes `recovery.boot`
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Wal<S> {
    storage: S,
    segment_bytes: u64,
    current: Current,
    /// The contents of each segment, including the current one.
    segments: BTreeMap<u64, Span>,
    history: History,
    sequence: u64,
    previous: u64,
    /// The hard state of the last commit.
    hard_state: HardState,
    /// The end of the log, or its end before it was damaged.
    last: Position,
    pending: Vec<Record>,
    pending_hard_state: HardState,
    ticket: Option<Ticket>,
    /// Header copies were written since their file was last synced.
    has_unsynced_ids: bool,
    poisoned: bool,
}

/// The position of the next record.
#[derive(Debug, Default)]
struct Current {
    number: u64,
    slot: u64,
    offset: u64,
    bytes: u64,
}

/// Why a log cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// There is no log here, or its creation was not completed: create one.
    #[error("there is no log")]
    Empty,
    /// There is a log already.
    #[error("there is already a log")]
    Exists,
    /// The latest hard state may be lost, and with it the server's vote: it must not rejoin under
    /// its old node ID.
    #[error("the hard state cannot be read")]
    Unreadable,
    /// The log has another version of the format; nothing was changed.
    #[error("the log has version {found} of its format, and this program reads {VERSION}")]
    Version {
        /// The format version found on disk.
        found: u8,
    },
    /// A file exceeds 4 GiB, or a new segment or commit would.
    #[error("a file is too long")]
    TooLong,
    /// A write or a sync has failed: only opening the log again shows which data is durable (a
    /// repeated fsync may report success for data that was dropped).
    #[error("a write has failed before")]
    Poisoned,
    /// The disk has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

impl<S: Storage> Wal<S> {
    /// The default size of a segment in bytes.
    pub const SEGMENT_BYTES: u64 = 16 << 20;

    /// Creates a log for a server that starts from `boot`. Segments have `segment_bytes` bytes, at
    /// least 4 KiB; a larger commit gets a larger segment.
    ///
    /// # Errors
    ///
    /// [`WalError::Exists`] if a log exists, or an error of the disk.
    pub fn create(
        storage: S,
        segment_bytes: u64,
        boot: &PersistentState,
    ) -> Result<Self, WalError> {
        let left = match recover(&storage) {
            Ok(_) => return Err(WalError::Exists),
            Err(WalError::Empty) => segment::numbers(&storage)?,
            Err(error) => return Err(error),
        };
        let mut wal = Self::with_storage(storage, segment_bytes);
        wal.hard_state = boot.hard_state;
        wal.pending_hard_state = boot.hard_state;
        for number in left {
            wal.remove(number)?;
        }
        History::find(&wal.storage)?.trim(&mut wal.storage, 0)?;
        wal.start_segment(0, 0)?;
        let snapshot = boot.snapshot.clone();
        wal.pending.push(Record::Snapshot {
            snapshot,
            instead: true,
        });
        wal.pending
            .extend(boot.entries.iter().cloned().map(Record::Entry));
        wal.commit()?;
        wal.settle()?;
        Ok(wal)
    }

    /// Opens the log, repairs records of which only one copy is left, and reports the damage.
    ///
    /// # Errors
    ///
    /// [`WalError`]: [`Empty`](WalError::Empty) if there is no log,
    /// [`Unreadable`](WalError::Unreadable) if a vote may be lost.
    pub fn open(storage: S, segment_bytes: u64) -> Result<(Self, Recovery), WalError> {
        let recovered = recover(&storage)?;
        let unreadable = |damage: &Damage| matches!(damage, Damage::Segment(_));
        if recovered.recovery.damage.iter().any(unreadable) {
            return Err(WalError::Unreadable);
        }
        let mut wal = Self::with_storage(storage, segment_bytes);
        wal.resume(&recovered)?;
        Ok((wal, recovered.recovery))
    }

    fn with_storage(storage: S, segment_bytes: u64) -> Self {
        Self {
            storage,
            segment_bytes: segment_bytes.max(4096),
            current: Current::default(),
            segments: BTreeMap::new(),
            history: History::default(),
            sequence: 0,
            previous: 0,
            hard_state: HardState::default(),
            last: Position::default(),
            pending: Vec::new(),
            pending_hard_state: HardState::default(),
            ticket: None,
            has_unsynced_ids: false,
            poisoned: false,
        }
    }

    /// Never overwrites data that may exist: the next record is written to a new segment.
    fn resume(&mut self, recovered: &Recovered) -> Result<(), WalError> {
        let recovery = &recovered.recovery;
        self.hard_state = recovery.boot.hard_state;
        self.pending_hard_state = self.hard_state;
        self.last = recovered.last;
        self.sequence = recovered.sequence;
        self.previous = recovered.previous;
        let numbers = recovery.segments.iter().map(|report| report.number);
        let next = numbers.max().unwrap_or(0).saturating_add(1);
        // No log ever has this many records.
        if next.max(self.sequence) > u64::MAX / 2 {
            return Err(WalError::Unreadable);
        }
        for &number in &recovered.void {
            self.remove(number)?;
        }
        self.history = History::find(&self.storage)?;
        for report in &recovery.segments {
            if !recovered.void.contains(&report.number) {
                self.load_report(report);
            }
        }
        self.repair(&recovered.repairs)?;
        if let Some((&last, _)) = self.segments.last_key_value() {
            self.rewrite(last)?;
        }
        self.start_segment(next, 0)
    }

    fn load_report(&mut self, report: &Report) {
        let mut span = Span::default();
        for found in &report.records {
            if found.state == State::Torn {
                continue;
            }
            span.records += 1;
            span.bytes = found.offset + found.length;
            if let Some(kind) = found.kind {
                span.take(kind, found.at.index);
                if kind == Kind::SnapshotInstead {
                    let before = self.segments.values_mut();
                    before.for_each(|before| before.entries = None);
                }
            }
        }
        self.segments.insert(report.number, span);
    }

    /// The data may have been read from a cache that counts as clean after a failed sync: writing
    /// makes it dirty again.
    fn rewrite(&mut self, number: u64) -> Result<(), WalError> {
        let Segment {
            log, ids, holes, ..
        } = Segment::read(&self.storage, number)?;
        let names = [log_name(number), ids_name(number)];
        for ((name, bytes), holes) in names.iter().zip([log, ids]).zip(holes) {
            let end = used_length(&bytes);
            let mut start = 0;
            // Data that cannot be read now may be readable later.
            for hole in holes.into_iter().chain(iter::once(end..end)) {
                let part = bytes.get(start..hole.start.min(end)).unwrap_or_default();
                let offset = u64::try_from(start).unwrap_or(u64::MAX);
                self.storage.write(name, offset, part)?;
                start = hole.end;
            }
            self.storage.sync(name)?;
        }
        Ok(())
    }

    fn repair(&mut self, headers: &[Header]) -> Result<(), WalError> {
        for header in headers {
            let log = log_name(header.segment);
            self.storage.write(&log, header.offset, &header.encode())?;
        }
        let mut segments: Vec<_> = headers.iter().map(|header| header.segment).collect();
        segments.dedup();
        for &segment in &segments {
            self.storage.sync(&log_name(segment))?;
        }
        for header in headers {
            let place = header.slot * header_bytes();
            let ids = ids_name(header.segment);
            self.storage.write(&ids, place, &header.encode())?;
        }
        for &segment in &segments {
            self.storage.sync(&ids_name(segment))?;
        }
        Ok(())
    }

    /// Adds a write; it has no effect before [`sync`](Self::sync).
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`].
    pub fn append(&mut self, write: Write) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if let Some(hard_state) = write.hard_state {
            self.pending_hard_state = hard_state;
        }
        let instead = write.discard_log;
        let records = &mut self.pending;
        match write.snapshot {
            Some(snapshot) => records.push(Record::Snapshot { snapshot, instead }),
            None => assert!(!instead, "a log is discarded for a snapshot"),
        }
        records.extend(write.entries.into_iter().map(Record::Entry));
        if records.is_empty() {
            records.push(Record::HardState);
        }
        self.ticket = Some(write.ticket);
        Ok(())
    }

    /// Makes all appended writes durable atomically, and returns the last ticket, if there is a new
    /// one. This costs one sync, and a second one if the hard state changes, which runs in parallel
    /// unless there are entries or a snapshot, too. A snapshot frees the segments that it covers.
    ///
    /// # Errors
    ///
    /// [`WalError`] of the disk, after which all calls return [`WalError::Poisoned`]: the appended
    /// writes may be durable or not; open the log again to find out.
    pub fn sync(&mut self) -> Result<Option<Ticket>, WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        self.poisoned = true;
        if !self.pending.is_empty() {
            self.commit()?;
        }
        self.poisoned = false;
        Ok(self.ticket.take())
    }

    /// Makes the header copies durable, too, if there are new ones: call this when there is nothing
    /// else to do. Until then, if the machine crashes and the last commit is damaged at the same
    /// time, that commit looks as if it had been interrupted.
    ///
    /// # Errors
    ///
    /// Like [`sync`](Self::sync).
    pub fn settle(&mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        self.poisoned = true;
        self.sync_ids()?;
        self.poisoned = false;
        Ok(())
    }

    /// Whether [`settle`](Self::settle) has nothing to do.
    pub fn is_settled(&self) -> bool {
        !self.has_unsynced_ids
    }

    /// Makes the header copies durable, if there are new ones.
    fn sync_ids(&mut self) -> Result<(), WalError> {
        if self.has_unsynced_ids {
            self.storage.sync(&ids_name(self.current.number))?;
            self.has_unsynced_ids = false;
        }
        Ok(())
    }

    /// The storage that holds the WAL.
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// The disk, for tests that modify it.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// Returns the disk; data that was not synced is dropped.
    pub fn into_storage(self) -> S {
        self.storage
    }

    fn commit(&mut self) -> Result<(), WalError> {
        let records = core::mem::take(&mut self.pending);
        let payloads: Vec<_> = records.iter().map(Record::payload).collect();
        let bytes: u64 = payloads.iter().map(|payload| record_bytes(payload)).sum();
        let count = u64::try_from(records.len()).unwrap_or(u64::MAX);
        if self.current.offset + bytes > self.current.bytes
            || (self.current.slot + count) * header_bytes() > ids_bytes(self.current.bytes)
        {
            let number = self.current.number + 1;
            self.start_segment(number, bytes.max(count * header_bytes() * 4))?;
        }
        let votes = self.hard_state != self.pending_hard_state;
        self.hard_state = self.pending_hard_state;
        self.last = records
            .iter()
            .fold(self.last, |last, record| record.end_of_log(last));
        // There is no other copy of a vote, so its header copy is made durable, too.
        if votes && matches!(records[..], [Record::HardState]) {
            return self.write_vote();
        }
        self.write(&records, &payloads)?;
        if votes {
            self.sync_ids()?;
        }
        self.free_segments(&records)
    }

    /// Creates a segment of zeros, so that later syncs need not make new file lengths durable, and
    /// its first record.
    fn start_segment(&mut self, number: u64, needed: u64) -> Result<(), WalError> {
        self.sync_ids()?;
        let bytes = self.segment_bytes.max(needed + 2 * header_bytes() * 4);
        if bytes > FILE_BYTES_MAX {
            // Such a log could not be opened again.
            return Err(WalError::TooLong);
        }
        let bytes = bytes.next_multiple_of(4096);
        for (name, bytes) in [
            (log_name(number), bytes),
            (ids_name(number), ids_bytes(bytes)),
        ] {
            let mut at = 0;
            while at < bytes {
                let part = ZEROS
                    .len()
                    .min(usize::try_from(bytes - at).unwrap_or(usize::MAX));
                self.storage.write(&name, at, &ZEROS[..part])?;
                at += u64::try_from(part).unwrap_or(u64::MAX);
            }
        }
        self.current = Current {
            number,
            slot: 0,
            offset: 0,
            bytes,
        };
        self.segments.insert(number, Span::default());
        self.write(&[Record::HardState], &[Vec::new()])?;
        self.sync_ids()
    }

    /// Writes payloads with headers, syncs them, and then writes the headers again.
    fn write(&mut self, records: &[Record], payloads: &[Vec<u8>]) -> Result<(), WalError> {
        let (start, slot) = (self.current.offset, self.current.slot);
        let (bodies, ids) = self.encode(records, payloads);
        let (log_name, ids_name) = (log_name(self.current.number), ids_name(self.current.number));
        self.storage.write(&log_name, start, &bodies)?;
        self.storage.sync(&log_name)?;
        // The header copies are written only after the sync, because recovery takes them as proof
        // that the log was synced.
        self.storage.write(&ids_name, slot * header_bytes(), &ids)?;
        self.has_unsynced_ids = true;
        Ok(())
    }

    /// A hard state is completely contained in either header, so both can be synced in parallel: a
    /// vote takes the time of one sync.
    fn write_vote(&mut self) -> Result<(), WalError> {
        let (start, slot) = (self.current.offset, self.current.slot);
        let (bodies, ids) = self.encode(&[Record::HardState], &[Vec::new()]);
        let (log_name, ids_name) = (log_name(self.current.number), ids_name(self.current.number));
        self.storage.write(&log_name, start, &bodies)?;
        self.storage.write(&ids_name, slot * header_bytes(), &ids)?;
        self.storage.sync_both(&log_name, &ids_name)?;
        self.has_unsynced_ids = false;
        Ok(())
    }

    /// The encoding of the next records in the two files: payloads with headers, and the headers
    /// alone.
    fn encode(&mut self, records: &[Record], payloads: &[Vec<u8>]) -> (Vec<u8>, Vec<u8>) {
        let (mut bodies, mut ids) = (Vec::new(), Vec::new());
        for (done, (record, payload)) in records.iter().zip(payloads).enumerate() {
            let header = self.header(record, payload, done, records.len());
            let encoded = header.encode();
            bodies.extend_from_slice(&encoded);
            bodies.extend_from_slice(payload);
            bodies.resize(bodies.len().next_multiple_of(8), 0);
            ids.extend_from_slice(&encoded);
            self.previous = header.checksum();
            self.sequence += 1;
            self.current.slot += 1;
            self.current.offset += record_bytes(payload);
            let span = self.segments.entry(self.current.number).or_default();
            span.records = self.current.slot;
            span.bytes = self.current.offset;
            span.take(header.kind, header.at.index);
        }
        (bodies, ids)
    }

    fn header(&self, record: &Record, payload: &[u8], done: usize, of: usize) -> Header {
        let count = |number| u64::try_from(number).unwrap_or(u64::MAX);
        Header {
            kind: record.kind(),
            segment: self.current.number,
            slot: self.current.slot,
            offset: self.current.offset,
            sequence: self.sequence,
            left: count(of - done - 1),
            done: count(done),
            length: u64::try_from(payload.len()).unwrap_or(u64::MAX),
            at: record.at(),
            last: self.last,
            hard_state: self.hard_state,
            previous: self.previous,
            payload_checksum: checksum(payload),
        }
    }

    /// Removes the oldest segments, as long as the new snapshot covers them.
    fn free_segments(&mut self, records: &[Record]) -> Result<(), WalError> {
        let mut snapshots = records.iter().filter_map(|record| match record {
            Record::Snapshot { snapshot, instead } => Some((snapshot.last().index, *instead)),
            _ => None,
        });
        let Some((covered, instead)) = snapshots.next_back() else {
            return Ok(());
        };
        if instead {
            self.history.trim(&mut self.storage, 0)?;
        }
        while let Some((&number, span)) = self.segments.first_key_value()
            && number < self.current.number
            && (instead || span.max_index() <= covered)
        {
            let is_kept = !instead && self.history.bytes_max > 0;
            let part = is_kept.then(|| self.part(number)).flatten();
            // The removed segments have the only other copy: if the snapshot is damaged, its header
            // copy must prove that it existed.
            self.sync_ids()?;
            self.segments.remove(&number);
            match part {
                Some(part) => {
                    history::remove(&mut self.storage, &ids_name(number))?;
                    self.history.take(&mut self.storage, part)?;
                }
                None => self.remove(number)?,
            }
        }
        self.history.trim(&mut self.storage, self.history.bytes_max)
    }

    /// The header copies are removed first: records without them are valid, but headers without
    /// records would be holes.
    fn remove(&mut self, number: u64) -> Result<(), WalError> {
        history::remove(&mut self.storage, &ids_name(number))?;
        history::remove(&mut self.storage, &log_name(number))
    }
}

/// The length without trailing zeros. Compares whole blocks, because most of a segment is zeros.
fn used_length(mut bytes: &[u8]) -> usize {
    while let Some(rest) = bytes.strip_suffix(&ZEROS[..512]) {
        bytes = rest;
    }
    bytes.len() - bytes.iter().rev().take_while(|&&byte| byte == 0).count()
}

fn record_bytes(payload: &[u8]) -> u64 {
    let bytes = (HEADER_BYTES + payload.len()).next_multiple_of(8);
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// The size of the file of header copies for a segment of this size.
fn ids_bytes(segment_bytes: u64) -> u64 {
    segment_bytes / 4
}
