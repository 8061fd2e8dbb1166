//! The last entry that a server has run, in the file `ran` of its folder. Such entries are
//! committed, and never replaced unless a majority of the servers loses them. The server reports
//! this.
//!
//! The file is not synced. After a power failure it may contain an earlier entry, and a server that
//! cannot write it continues without.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use raft_log::{Index, Log, Position};
use twox_hash::XxHash3_64;

const RECORD_BYTES: usize = 24;

/// The file, and its contents at the start.
#[derive(Debug)]
pub(crate) struct AppliedIndexFile {
    file: Option<File>,
    /// The last entry that had run before this start, until it is known to be committed.
    previous: Option<Position>,
    /// The first entry up to that one which was written again since.
    first_overwritten: Option<Index>,
}

impl AppliedIndexFile {
    pub(crate) fn open(dir: &Path) -> Self {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(dir.join("ran")).ok();
        let previous = file.as_ref().and_then(|file| read(file).ok()).flatten();
        Self {
            file,
            previous,
            first_overwritten: None,
        }
    }

    /// Records the last entry that has run.
    pub(crate) fn record_applied(&mut self, at: Position) {
        if let Some(file) = &self.file
            && file.write_all_at(&encode(at), 0).is_err()
        {
            self.file = None;
        }
    }

    /// Records that entries from `first` on are written.
    pub(crate) fn record_append(&mut self, first: Index) {
        if self
            .previous
            .is_some_and(|previous| first <= previous.index)
        {
            let earlier = self.first_overwritten.unwrap_or(first);
            self.first_overwritten = Some(earlier.min(first));
        }
    }

    /// Forgets the earlier entries, as the state is received anew.
    pub(crate) fn reset(&mut self) {
        self.previous = None;
    }

    /// Returns the entries that the log no longer contains, first and last, once.
    pub(crate) fn take_overwritten(
        &mut self,
        log: &Log,
        commit: Index,
        floor: Position,
    ) -> Option<(Index, Index)> {
        let previous = self.previous?;
        if log.has(previous) {
            self.previous = self.previous.filter(|_| commit < previous.index);
            return None;
        }
        // The disk may have lost the entry, and the others still have it.
        if log.last() < floor {
            return None;
        }
        self.previous = None;
        let is_uncompacted = log.base().index < previous.index;
        is_uncompacted.then(|| {
            (
                self.first_overwritten.unwrap_or(previous.index),
                previous.index,
            )
        })
    }
}

fn encode(at: Position) -> [u8; RECORD_BYTES] {
    let mut bytes = [0; RECORD_BYTES];
    bytes[..8].copy_from_slice(&at.term.to_le_bytes());
    bytes[8..16].copy_from_slice(&at.index.to_le_bytes());
    let checksum = XxHash3_64::oneshot(&bytes[..16]);
    bytes[16..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn read(file: &File) -> io::Result<Option<Position>> {
    let mut bytes = [0; RECORD_BYTES];
    file.read_exact_at(&mut bytes, 0)?;
    let read_u64 = |at: usize| {
        let mut word = [0; 8];
        word.copy_from_slice(&bytes[at..at + 8]);
        u64::from_le_bytes(word)
    };
    let (term, index) = (read_u64(0), read_u64(8));
    let at = Position { term, index };
    Ok((encode(at) == bytes && index > 0).then_some(at))
}

#[cfg(test)]
mod tests {
    use raft_log::{Body, Boot, Entry, Membership, Message, Options, Payload, Raft};

    use super::*;

    fn entries(term: u64, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
        let entry = |index| Entry {
            at: Position { term, index },
            payload: Payload::Empty,
        };
        indexes.map(entry).collect()
    }

    #[test]
    fn overwritten_applied_entries_are_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut applied_index = AppliedIndexFile::open(dir.path());
        applied_index.record_applied(Position { term: 1, index: 9 });
        applied_index.record_applied(Position { term: 1, index: 4 });
        let mut boot = Boot::first(Membership::of([1, 2, 3]));
        boot.hard_state.term = 1;
        boot.entries = entries(1, 1..=5);
        let mut raft = Raft::new(Options::new(1, 1), &boot, 0).unwrap();
        let (mut kept, mut lost) = (
            AppliedIndexFile::open(dir.path()),
            AppliedIndexFile::open(dir.path()),
        );
        assert_eq!(
            kept.take_overwritten(raft.log(), 5, Position::default()),
            None
        );
        assert_eq!(kept.previous, None);
        assert_eq!(
            lost.take_overwritten(raft.log(), 2, Position::default()),
            None
        );
        // Another leader has no entry after the second.
        let prev = Position { term: 1, index: 2 };
        let body = Body::Append {
            prev,
            commit: 2,
            entries: entries(2, 3..=3).into(),
        };
        raft.receive(1, 2, Message { term: 2, body }).unwrap();
        lost.record_append(3);
        assert_eq!(
            lost.take_overwritten(raft.log(), 2, Position::default()),
            Some((3, 4))
        );
        assert_eq!(
            lost.take_overwritten(raft.log(), 2, Position::default()),
            None
        );
        std::fs::write(dir.path().join("ran"), "half").unwrap();
        assert_eq!(AppliedIndexFile::open(dir.path()).previous, None);
    }
}
