//! A write-ahead log (WAL) that distinguishes torn writes from corruption.
//!
//! A commit writes records into a preallocated segment and syncs the segment. The records may then
//! be acknowledged. A copy of each record header goes to a second file, which is synced later.
//!
//! Recovery treats a damaged record as acknowledged if its header copy exists or a later commit
//! follows it. Such a record leaves a gap in the log, which the leader fills (Alagappan et al.,
//! FAST 2018). Any other damaged record is a torn write, and is discarded.

#[cfg(feature = "wal-files")]
mod files;
mod header;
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
pub use recovery::{Damage, Recovery, SegmentReport};
pub use segment::{RecordInfo, State};
pub use storage::{Storage, StorageError};

use crate::{HardState, Index, PersistentState, Position, Ticket, Write};
use header::{HEADER_BYTES, Header, VERSION, checksum};
use record::Record;
use recovery::{RecoveredLog, recover};
use segment::{FILE_BYTES_MAX, Segment, header_bytes, headers_name, log_name};

/// The write-ahead log of one server.
///
/// Pass each [`Action::Write`](crate::Action::Write) to [`append`](Self::append), and make it
/// durable with [`sync`](Self::sync), which returns the ticket for
/// [`Raft::stored`](crate::Raft::stored).
///
/// ```rust
/// use raft_log::wal::{Memory, Wal};
/// use raft_log::{PersistentState, Entry, Membership, Payload, Position, Write};
///
/// let state = PersistentState::bootstrap(Membership::of([1, 2, 3]));
/// let mut wal = Wal::create(Memory::default(), 1 << 20, &state)?;
/// let at = Position { term: 1, index: 1 };
/// let entries = [Entry { at, payload: Payload::Command(b"hello".as_slice().into()) }].into();
/// wal.append(Write { ticket: 1, entries, ..Write::default() })?;
/// assert_eq!(wal.sync()?, Some(1)); // pass this ticket to `Raft::stored`
/// let (_wal, recovery) = Wal::open(wal.into_storage(), 1 << 20)?;
/// assert!(recovery.is_intact());
/// assert_eq!(recovery.boot.entries.len(), 1); // `Raft::new` takes `recovery.boot`
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Wal<S> {
    storage: S,
    segment_bytes: u64,
    current: ActiveSegment,
    /// A summary of each segment, including the current one, by segment number.
    segments: BTreeMap<u64, SegmentSummary>,
    sequence: u64,
    previous_checksum: u64,
    /// The hard state of the last commit.
    hard_state: HardState,
    /// The last position of the log. If the log is damaged, this is where it ended before the
    /// damage.
    last: Position,
    pending: Vec<Record>,
    pending_hard_state: HardState,
    ticket: Option<Ticket>,
    /// Whether header copies have been written since their file was last synced.
    has_unsynced_headers: bool,
    poisoned: bool,
}

/// The segment being written, and the position of its next record.
#[derive(Debug, Default)]
struct ActiveSegment {
    number: u64,
    slot: u64,
    offset: u64,
    bytes: u64,
}

/// Why a log cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The storage holds no log, or the log's creation was interrupted. Create a new log.
    #[error("there is no log")]
    Empty,
    /// There is a log already.
    #[error("there is already a log")]
    Exists,
    /// The latest hard state, which includes the server's vote, may be lost. The server must not
    /// rejoin under its old node ID.
    #[error("the hard state cannot be read")]
    Unreadable,
    /// The log has an unsupported format version. It was not modified.
    #[error("the log has version {found} of its format, and this program reads {VERSION}")]
    Version {
        /// The format version found on disk.
        found: u8,
    },
    /// An existing file, a new segment or a commit exceeds the limit of 4 GiB.
    #[error("a file is too long")]
    TooLong,
    /// An earlier write or sync has failed. Reopen the log to find out which data is durable.
    /// Retrying is unsafe, because a second `fsync` may report success for data that was dropped.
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

    /// Creates a log for a server that starts from `state`.
    ///
    /// `segment_bytes` is the segment size, and is raised to at least 4 KiB. A commit that does not
    /// fit gets a larger segment.
    ///
    /// # Errors
    ///
    /// [`WalError::Exists`] if a log already exists, or `WalError::Storage` if the storage fails.
    pub fn create(
        mut storage: S,
        segment_bytes: u64,
        state: &PersistentState,
    ) -> Result<Self, WalError> {
        storage.lock_for_wal()?;
        let leftovers = match recover(&storage) {
            Ok(_) => return Err(WalError::Exists),
            Err(WalError::Empty) => segment::segment_numbers(&storage)?,
            Err(error) => return Err(error),
        };
        let mut wal = Self::with_storage(storage, segment_bytes);
        wal.hard_state = state.hard_state;
        wal.pending_hard_state = state.hard_state;
        // Remove the segments of an interrupted creation.
        for number in leftovers {
            wal.remove(number)?;
        }
        wal.start_segment(0, 0)?;
        let snapshot = state.snapshot.clone();
        wal.pending.push(Record::Snapshot {
            snapshot,
            discard_log: true,
        });
        wal.pending
            .extend(state.entries.iter().cloned().map(Record::Entry));
        wal.commit()?;
        wal.sync_headers()?;
        Ok(wal)
    }

    /// Opens the log, repairs records that have lost one of their two headers, and reports any
    /// damage.
    ///
    /// # Errors
    ///
    /// Returns a [`WalError`], in particular [`Empty`](WalError::Empty) if there is no log, and
    /// [`Unreadable`](WalError::Unreadable) if the server's vote may be lost.
    pub fn open(mut storage: S, segment_bytes: u64) -> Result<(Self, Recovery), WalError> {
        storage.lock_for_wal()?;
        let recovered = recover(&storage)?;
        let unreadable = |damage: &Damage| matches!(damage, Damage::Segment(_));
        // An unreadable last segment may hold a vote. Starting without it could mean voting twice
        // in one term.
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
            current: ActiveSegment::default(),
            segments: BTreeMap::new(),
            sequence: 0,
            previous_checksum: 0,
            hard_state: HardState::default(),
            last: Position::default(),
            pending: Vec::new(),
            pending_hard_state: HardState::default(),
            ticket: None,
            has_unsynced_headers: false,
            poisoned: false,
        }
    }

    /// Prepares a recovered log for appending. Starts a new segment, so that no existing record is
    /// overwritten.
    fn resume(&mut self, recovered: &RecoveredLog) -> Result<(), WalError> {
        let recovery = &recovered.recovery;
        self.hard_state = recovery.boot.hard_state;
        self.pending_hard_state = self.hard_state;
        self.last = recovered.last;
        self.sequence = recovered.sequence;
        self.previous_checksum = recovered.previous_checksum;
        let numbers = recovery.segments.iter().map(|report| report.number);
        let next = numbers.max().unwrap_or(0).saturating_add(1);
        // A segment or sequence number this large can only come from corruption, and could
        // overflow.
        if next.max(self.sequence) > u64::MAX / 2 {
            return Err(WalError::Unreadable);
        }
        for &number in &recovered.unused_segments {
            self.remove(number)?;
        }
        for report in &recovery.segments {
            if !recovered.unused_segments.contains(&report.number) {
                self.load_report(report);
            }
        }
        self.repair(&recovered.repairs)?;
        if let Some((&last, _)) = self.segments.last_key_value() {
            self.rewrite(last)?;
        }
        self.start_segment(next, 0)
    }

    fn load_report(&mut self, report: &SegmentReport) {
        let mut summary = SegmentSummary::default();
        for found in &report.records {
            if found.state == State::Torn {
                continue;
            }
            if let Some(kind) = found.kind {
                summary.add_record(kind, found.at.index);
                if kind == Kind::SnapshotInstead {
                    let before = self.segments.values_mut();
                    before.for_each(|before| before.max_index = 0);
                }
            }
        }
        self.segments.insert(report.number, summary);
    }

    /// Rewrites and syncs a segment. After a failed sync, the page cache may hold data that is
    /// marked clean but is not on disk.
    fn rewrite(&mut self, number: u64) -> Result<(), WalError> {
        let Segment {
            log,
            header_copies,
            holes,
            ..
        } = Segment::read(&self.storage, number)?;
        let names = [log_name(number), headers_name(number)];
        for ((name, bytes), holes) in names.iter().zip([log, header_copies]).zip(holes) {
            let end = used_length(&bytes);
            let mut start = 0;
            // Skip unreadable sectors: the read error may be transient.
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
        // As in a commit, the records must be durable before their header copies are written.
        let mut segments: Vec<_> = headers.iter().map(|header| header.segment).collect();
        segments.dedup();
        for &segment in &segments {
            self.storage.sync(&log_name(segment))?;
        }
        for header in headers {
            let offset = header.slot * header_bytes();
            let header_copies = headers_name(header.segment);
            self.storage
                .write(&header_copies, offset, &header.encode())?;
        }
        for &segment in &segments {
            self.storage.sync(&headers_name(segment))?;
        }
        Ok(())
    }

    /// Buffers a write. Nothing reaches the storage until [`sync`](Self::sync) is called.
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`] if an earlier write or sync has failed.
    ///
    /// # Panics
    ///
    /// If `write.discard_log` is set without a snapshot.
    pub fn append(&mut self, write: Write) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        if let Some(hard_state) = write.hard_state {
            self.pending_hard_state = hard_state;
        }
        let discard_log = write.discard_log;
        let records = &mut self.pending;
        match write.snapshot {
            Some(snapshot) => records.push(Record::Snapshot {
                snapshot,
                discard_log,
            }),
            None => assert!(!discard_log, "a log is discarded for a snapshot"),
        }
        records.extend(write.entries.into_iter().map(Record::Entry));
        // Every record header carries the hard state, so a separate record is needed only if the
        // commit would otherwise be empty.
        if records.is_empty() {
            records.push(Record::HardState);
        }
        self.ticket = Some(write.ticket);
        Ok(())
    }

    /// Makes all appended writes durable atomically. Returns the ticket of the last write, or
    /// `None` if nothing was appended since the previous call.
    ///
    /// A call costs one disk sync, or two if the hard state has changed. The two syncs run in
    /// parallel if there are no entries and no snapshot to write. Writing a snapshot frees the
    /// segments that it covers.
    ///
    /// # Errors
    ///
    /// [`WalError`] if the storage fails. Later calls then return [`WalError::Poisoned`], and the
    /// appended writes may or may not be durable. Reopen the log to find out.
    pub fn sync(&mut self) -> Result<Option<Ticket>, WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        // Set the flag in advance, so that an error or a panic during the commit leaves the log
        // poisoned.
        self.poisoned = true;
        if !self.pending.is_empty() {
            self.commit()?;
        }
        self.poisoned = false;
        Ok(self.ticket.take())
    }

    /// Syncs the redundant copies of the record headers. Call this when the driver is idle. Until
    /// then, recovery after a power failure would mistake corruption of the last commit for a torn
    /// write.
    ///
    /// # Errors
    ///
    /// As [`sync`](Self::sync).
    pub fn sync_headers(&mut self) -> Result<(), WalError> {
        if self.poisoned {
            return Err(WalError::Poisoned);
        }
        self.poisoned = true;
        self.sync_header_copies()?;
        self.poisoned = false;
        Ok(())
    }

    /// Returns whether all header copies are durable, so that [`sync_headers`](Self::sync_headers)
    /// would do nothing.
    pub fn are_headers_synced(&self) -> bool {
        !self.has_unsynced_headers
    }

    /// Makes the header copies durable, if there are new ones.
    fn sync_header_copies(&mut self) -> Result<(), WalError> {
        if self.has_unsynced_headers {
            self.storage.sync(&headers_name(self.current.number))?;
            self.has_unsynced_headers = false;
        }
        Ok(())
    }

    /// Returns the storage that holds the WAL.
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// Returns the storage mutably, for fault injection.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// Closes the log and returns its storage. Appended writes that have not been synced are
    /// dropped.
    pub fn into_storage(self) -> S {
        self.storage
    }

    fn commit(&mut self) -> Result<(), WalError> {
        let records = core::mem::take(&mut self.pending);
        let payloads: Vec<_> = records.iter().map(Record::payload).collect();
        let bytes: u64 = payloads.iter().map(|payload| record_bytes(payload)).sum();
        let count = u64::try_from(records.len()).unwrap_or(u64::MAX);
        // A commit never spans segments.
        if self.current.offset + bytes > self.current.bytes
            || (self.current.slot + count) * header_bytes() > headers_file_bytes(self.current.bytes)
        {
            let number = self.current.number + 1;
            // The file of header copies is a quarter of the segment size, hence the factor 4.
            self.start_segment(number, bytes.max(count * header_bytes() * 4))?;
        }
        let hard_state_changed = self.hard_state != self.pending_hard_state;
        self.hard_state = self.pending_hard_state;
        self.last = records
            .iter()
            .fold(self.last, |last, record| record.end_of_log(last));
        // Other servers cannot restore a lost vote, so both header copies are synced whenever the
        // hard state changes.
        if hard_state_changed && matches!(records[..], [Record::HardState]) {
            return self.write_vote();
        }
        self.write(&records, &payloads)?;
        if hard_state_changed {
            self.sync_header_copies()?;
        }
        self.free_segments(&records)
    }

    /// Creates a segment and writes its first record. The files are filled with zeros in advance,
    /// so that later syncs do not have to update the file lengths.
    fn start_segment(&mut self, number: u64, needed: u64) -> Result<(), WalError> {
        self.sync_header_copies()?;
        let bytes = self.segment_bytes.max(needed + 2 * header_bytes() * 4);
        if bytes > FILE_BYTES_MAX {
            // Recovery rejects files above this size.
            return Err(WalError::TooLong);
        }
        let bytes = bytes.next_multiple_of(4096);
        for (name, bytes) in [
            (log_name(number), bytes),
            (headers_name(number), headers_file_bytes(bytes)),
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
        self.current = ActiveSegment {
            number,
            slot: 0,
            offset: 0,
            bytes,
        };
        self.segments.insert(number, SegmentSummary::default());
        self.write(&[Record::HardState], &[Vec::new()])?;
        self.sync_header_copies()
    }

    /// Writes and syncs the records, and then writes their header copies.
    fn write(&mut self, records: &[Record], payloads: &[Vec<u8>]) -> Result<(), WalError> {
        let (start, slot) = (self.current.offset, self.current.slot);
        let (bodies, header_copies) = self.encode(records, payloads);
        let (log_name, headers_name) = (
            log_name(self.current.number),
            headers_name(self.current.number),
        );
        self.storage.write(&log_name, start, &bodies)?;
        self.storage.sync(&log_name)?;
        // The header copies are written only after the sync, because recovery takes them as proof
        // that the log was synced.
        self.storage
            .write(&headers_name, slot * header_bytes(), &header_copies)?;
        self.has_unsynced_headers = true;
        Ok(())
    }

    /// Writes a commit that changes only the hard state. Each header copy holds the entire hard
    /// state, so both files can be synced in parallel, and a vote takes only as long as one sync.
    fn write_vote(&mut self) -> Result<(), WalError> {
        let (start, slot) = (self.current.offset, self.current.slot);
        let (bodies, header_copies) = self.encode(&[Record::HardState], &[Vec::new()]);
        let (log_name, headers_name) = (
            log_name(self.current.number),
            headers_name(self.current.number),
        );
        self.storage.write(&log_name, start, &bodies)?;
        self.storage
            .write(&headers_name, slot * header_bytes(), &header_copies)?;
        self.storage.sync_both(&log_name, &headers_name)?;
        self.has_unsynced_headers = false;
        Ok(())
    }

    /// Encodes records and advances the write position. Returns the bytes for the record file and
    /// the bytes for the file of header copies.
    fn encode(&mut self, records: &[Record], payloads: &[Vec<u8>]) -> (Vec<u8>, Vec<u8>) {
        let (mut bodies, mut header_copies) = (Vec::new(), Vec::new());
        for (records_before, (record, payload)) in records.iter().zip(payloads).enumerate() {
            let header = self.header(record, payload, records_before, records.len());
            let encoded = header.encode();
            bodies.extend_from_slice(&encoded);
            bodies.extend_from_slice(payload);
            bodies.resize(bodies.len().next_multiple_of(8), 0);
            header_copies.extend_from_slice(&encoded);
            // Chained checksums let recovery detect a record from another log.
            self.previous_checksum = header.checksum();
            self.sequence += 1;
            self.current.slot += 1;
            self.current.offset += record_bytes(payload);
            let summary = self.segments.entry(self.current.number).or_default();
            summary.add_record(header.kind, header.at.index);
        }
        (bodies, header_copies)
    }

    fn header(
        &self,
        record: &Record,
        payload: &[u8],
        records_before: usize,
        total: usize,
    ) -> Header {
        let count = |number| u64::try_from(number).unwrap_or(u64::MAX);
        Header {
            kind: record.kind(),
            segment: self.current.number,
            slot: self.current.slot,
            offset: self.current.offset,
            sequence: self.sequence,
            records_after: count(total - records_before - 1),
            records_before: count(records_before),
            length: u64::try_from(payload.len()).unwrap_or(u64::MAX),
            at: record.at(),
            last: self.last,
            hard_state: self.hard_state,
            previous_checksum: self.previous_checksum,
            payload_checksum: checksum(payload),
        }
    }

    /// Removes the oldest segments, as long as the new snapshot covers them.
    fn free_segments(&mut self, records: &[Record]) -> Result<(), WalError> {
        let mut snapshots = records.iter().filter_map(|record| match record {
            Record::Snapshot {
                snapshot,
                discard_log,
            } => Some((snapshot.last().index, *discard_log)),
            _ => None,
        });
        let Some((covered, discard_log)) = snapshots.next_back() else {
            return Ok(());
        };
        while let Some((&number, summary)) = self.segments.first_key_value()
            && number < self.current.number
            && (discard_log || summary.max_index <= covered)
        {
            // Sync the snapshot's header copy before removing the entries that it covers, so that a
            // corrupt snapshot cannot be mistaken for a torn write.
            self.sync_header_copies()?;
            self.segments.remove(&number);
            self.remove(number)?;
        }
        Ok(())
    }

    /// Removes a segment's two files. The header copies go first, because records are valid without
    /// them, whereas header copies without records would look like lost data.
    fn remove(&mut self, number: u64) -> Result<(), WalError> {
        for name in [headers_name(number), log_name(number)] {
            match self.storage.remove(&name) {
                Ok(()) | Err(StorageError::NotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// What decides whether a snapshot frees a segment.
#[derive(Clone, Copy, Debug, Default)]
struct SegmentSummary {
    /// The highest index among the segment's entries that still count, or 0.
    max_index: Index,
}

impl SegmentSummary {
    fn add_record(&mut self, kind: Kind, index: Index) {
        if kind == Kind::SnapshotInstead {
            self.max_index = 0;
        } else if kind.is_entry() {
            self.max_index = self.max_index.max(index);
        }
    }
}

/// Returns the length of `bytes` without trailing zeros. Compares whole blocks first, because most
/// of a segment is zeros.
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

/// Returns the size of the file of header copies for a segment of this size.
fn headers_file_bytes(segment_bytes: u64) -> u64 {
    segment_bytes / 4
}
