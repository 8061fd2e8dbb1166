//! Compares what a sink has committed to Kafka with what its snapshot holds.
//!
//! One write may take several transactions, so the committed output may end inside it.

use crate::CommitPoint;

/// The end of the committed output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub(super) length: u64,
    /// CRC-32 of the output so far; `None` for messages written by 0.1.0.
    pub(super) checksum: Option<u32>,
}

impl End {
    pub(super) fn from_length(length: u64) -> Self {
        Self {
            length,
            checksum: (length == 0).then_some(0),
        }
    }

    pub(super) fn after(self, bytes: &[u8]) -> Self {
        let extend = |checksum| {
            let mut hasher = crc32fast::Hasher::new_with_initial(checksum);
            hasher.update(bytes);
            hasher.finalize()
        };
        Self {
            length: self.length + bytes.len() as u64,
            checksum: self.checksum.map(extend),
        }
    }

    fn matches(self, other: Self) -> bool {
        let checksums = self.checksum.zip(other.checksum);
        self.length == other.length && checksums.is_none_or(|(own, theirs)| own == theirs)
    }
}

impl From<CommitPoint> for End {
    fn from(point: CommitPoint) -> Self {
        Self {
            length: point.length,
            checksum: Some(point.checksum),
        }
    }
}

/// The points at which the writes begin that may not be committed yet.
#[derive(Default)]
pub(super) struct WriteStarts(Vec<End>);

impl WriteStarts {
    /// Resumes a snapshot with these points. Returns `end` with the checksum that the snapshot has
    /// for it, or `None` if the output cannot be the snapshot's.
    pub(super) fn resume(&mut self, points: &[CommitPoint], end: End) -> Option<End> {
        self.0 = points.iter().copied().map(End::from).collect();
        if let Some(point) = self.0.iter().find(|point| point.length == end.length) {
            return point.matches(end).then_some(*point);
        }
        // `unsent` checks such an end, because that takes the bytes.
        let pending = self.0.first()?.length..self.0.last()?.length;
        pending.contains(&end.length).then_some(end)
    }

    /// The length up to which the snapshot's writes may have been committed.
    pub(super) fn last_length(&self) -> u64 {
        self.0.last().map_or(0, |start| start.length)
    }

    /// Returns the part of a write that follows `end`, or `None` if other bytes precede `end`.
    pub(super) fn unsent<'a>(
        &mut self,
        offset: u64,
        bytes: &'a [u8],
        end: End,
    ) -> Option<&'a [u8]> {
        let sent = usize::try_from(end.length.checked_sub(offset)?).ok()?;
        if sent >= bytes.len() {
            return Some(&[]);
        }
        if sent == 0 {
            self.0 = vec![end];
        }
        let start = self.0.iter().find(|start| start.length == offset)?;
        let (sent, unsent) = bytes.split_at(sent);
        start.after(sent).matches(end).then_some(unsent)
    }
}
