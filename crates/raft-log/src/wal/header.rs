//! Record headers. Each header is stored twice, once before its payload and once in the segment's
//! file of header copies.

use twox_hash::XxHash3_64;

use crate::{HardState, Position};

/// The size of a header in bytes.
pub(super) const HEADER_BYTES: usize = 8 * FIELD_COUNT;
const FIELD_COUNT: usize = 20;
/// The first word of a header. Its last byte is the format version.
const SIGNATURE: [u8; 8] = *b"RAFTWAL\x01";
const MAGIC: u64 = u64::from_le_bytes(SIGNATURE);
/// The version of the format that is written and supported.
pub(super) const VERSION: u8 = SIGNATURE[7];

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A record without a payload, written only for the hard state that every header contains.
    HardState,
    /// A no-op entry.
    Empty,
    /// An entry with a command.
    Command,
    /// An entry that changes the membership.
    Membership,
    /// An entry in a witness's log, which omits the command.
    Withheld,
    /// A snapshot that replaces the log up to its last entry.
    Snapshot,
    /// A snapshot that replaces the whole log.
    SnapshotInstead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) kind: Kind,
    /// The number of the record's segment. Recovery checks it, along with `slot` and `offset`, to
    /// detect misdirected writes.
    pub(super) segment: u64,
    pub(super) slot: u64,
    pub(super) offset: u64,
    /// The sequence number of the record in the whole log.
    pub(super) sequence: u64,
    /// Number of later records of the same commit. A commit is only valid as a whole.
    pub(super) records_after: u64,
    /// Number of earlier records in the same commit. All records of previous commits were durable
    /// when this commit began.
    pub(super) records_before: u64,
    pub(super) length: u64,
    /// The position of the entry, or of the last entry that the snapshot covers.
    pub(super) at: Position,
    /// The last position of the log after this commit. If recovery finds a shorter log, entries
    /// have been lost.
    pub(super) last: Position,
    pub(super) hard_state: HardState,
    /// The checksum of the previous record.
    pub(super) previous_checksum: u64,
    pub(super) payload_checksum: u64,
}

impl Kind {
    const ALL: [Self; 7] = [
        Self::HardState,
        Self::Empty,
        Self::Command,
        Self::Membership,
        Self::Withheld,
        Self::Snapshot,
        Self::SnapshotInstead,
    ];

    /// Returns whether the record is an entry.
    pub(crate) fn is_entry(self) -> bool {
        matches!(
            self,
            Self::Empty | Self::Command | Self::Membership | Self::Withheld
        )
    }

    fn number(self) -> u64 {
        // Numbering starts at 1, because new files are filled with zeros.
        (1..)
            .zip(Self::ALL)
            .find(|&(_, kind)| kind == self)
            .map_or(0, |(number, _)| number)
    }

    fn from_number(number: u64) -> Option<Self> {
        let slot = usize::try_from(number.checked_sub(1)?).ok()?;
        Self::ALL.get(slot).copied()
    }
}

impl Header {
    /// Encodes the header as little-endian words. The last word is the checksum of the preceding
    /// words.
    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let vote = self.hard_state.voted_for;
        let words = [
            MAGIC,
            self.kind.number() | u64::from(vote.is_some()) << 32,
            self.segment,
            self.slot,
            self.offset,
            self.sequence,
            self.records_after,
            self.length,
            self.at.term,
            self.at.index,
            self.last.term,
            self.last.index,
            self.hard_state.term,
            self.records_before,
            vote.unwrap_or(0),
            self.hard_state.floor.term,
            self.hard_state.floor.index,
            self.previous_checksum,
            self.payload_checksum,
        ];
        let mut bytes = [0; HEADER_BYTES];
        for (slot, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
            slot.copy_from_slice(&word.to_le_bytes());
        }
        let sum = checksum(&bytes[..HEADER_BYTES - 8]);
        bytes[HEADER_BYTES - 8..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Returns the header at `offset`, if there is a valid one.
    pub(super) fn read(file: &[u8], offset: u64) -> Option<Self> {
        let start = usize::try_from(offset).ok()?;
        let bytes = file.get(start..start.checked_add(HEADER_BYTES)?)?;
        let mut words = [0; FIELD_COUNT];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        if words[0] != MAGIC || words[FIELD_COUNT - 1] != checksum(&bytes[..HEADER_BYTES - 8]) {
            return None;
        }
        let position = |term, index| Position { term, index };
        Some(Self {
            kind: Kind::from_number(words[1] & u64::from(u32::MAX))?,
            segment: words[2],
            slot: words[3],
            offset: words[4],
            sequence: words[5],
            records_after: words[6],
            records_before: words[13],
            length: words[7],
            at: position(words[8], words[9]),
            last: position(words[10], words[11]),
            hard_state: HardState {
                term: words[12],
                voted_for: (words[1] >> 32 != 0).then_some(words[14]),
                floor: position(words[15], words[16]),
            },
            previous_checksum: words[17],
            payload_checksum: words[18],
        })
    }

    /// Returns the value for `previous_checksum` in the next record.
    pub(super) fn checksum(&self) -> u64 {
        checksum(&self.encode())
    }

    /// Returns the offset of the next record, or `None` on overflow.
    pub(super) fn end(&self) -> Option<u64> {
        let header = u64::try_from(HEADER_BYTES).ok()?;
        self.offset
            .checked_add(header)?
            .checked_add(self.length)?
            .checked_next_multiple_of(8)
    }

    /// Returns the payload, if its checksum is correct.
    pub(super) fn payload<'a>(&self, file: &'a [u8]) -> Option<&'a [u8]> {
        if self.length == 0 {
            return (checksum(&[]) == self.payload_checksum).then_some(&[]);
        }
        let start = usize::try_from(self.offset)
            .ok()?
            .checked_add(HEADER_BYTES)?;
        let length = usize::try_from(self.length).ok()?;
        let payload = file.get(start..start.checked_add(length)?)?;
        (checksum(payload) == self.payload_checksum).then_some(payload)
    }
}

/// Returns a file's format version, or `None` if the file does not start with the WAL signature.
pub(super) fn version(file: &[u8]) -> Option<u8> {
    let name = &SIGNATURE[..SIGNATURE.len() - 1];
    file.strip_prefix(name)?.first().copied()
}

pub(super) fn checksum(bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot(bytes)
}
