//! Persists the last applied entry (in the file `ran`) to detect lost writes after a restart.
//!
//! Raft never overwrites an applied entry (State Machine Safety, Raft paper, figure 3) unless a
//! majority loses its storage, for example by restoring backups. The server cannot repair that, but
//! reports the affected range.
//!
//! The file is only a diagnostic: it is never synced, and write errors are ignored. After a power
//! failure it may hold an older position.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use raft_log::{Index, Log, Position};
use twox_hash::XxHash3_64;

/// Term, index and checksum, each a little-endian `u64`.
const RECORD_BYTES: usize = 24;

/// Tracks whether the entries applied before this restart are still in the log.
#[derive(Debug)]
pub(crate) struct AppliedIndexFile {
    file: Option<File>,
    /// The last entry applied before this restart; cleared once the commit index reaches it.
    previous: Option<Position>,
    /// The lowest index at or below `previous` that has been overwritten since the restart.
    first_overwritten: Option<Index>,
}

impl AppliedIndexFile {
    pub(crate) fn open(dir: &Path) -> Self {
        let mut options = durable_files::private_options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(dir.join("ran")).ok();
        let previous = file
            .as_ref()
            .and_then(|file| read_position(file).ok())
            .flatten();
        Self {
            file,
            previous,
            first_overwritten: None,
        }
    }

    /// Records the last applied entry.
    pub(crate) fn record_applied(&mut self, at: Position) {
        if let Some(file) = &self.file
            && file.write_all_at(&encode(at), 0).is_err()
        {
            self.file = None;
        }
    }

    /// Records an append that starts at index `first` and may overwrite entries.
    pub(crate) fn record_append(&mut self, first: Index) {
        if self
            .previous
            .is_some_and(|previous| first <= previous.index)
        {
            let earlier = self.first_overwritten.unwrap_or(first);
            self.first_overwritten = Some(earlier.min(first));
        }
    }

    /// Stops tracking, because the server discards its state to resynchronize.
    pub(crate) fn reset(&mut self) {
        self.previous = None;
    }

    /// Returns the inclusive range of entries that were applied before the restart and have since
    /// been overwritten. The range is returned only once.
    pub(crate) fn take_overwritten_range(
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
        // `floor` is the last acknowledged position. A log that ends before it was damaged locally,
        // and the leader may still restore the entry.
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

fn read_position(file: &File) -> io::Result<Option<Position>> {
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
    use raft_log::{Body, Entry, Membership, Message, Options, Payload, PersistentState, Raft};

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
        let mut boot = PersistentState::bootstrap(Membership::of([1, 2, 3]));
        boot.hard_state.term = 1;
        boot.entries = entries(1, 1..=5);
        let mut raft = Raft::new(Options::new(1, 1), &boot, 0).unwrap();
        let (mut kept, mut lost) = (
            AppliedIndexFile::open(dir.path()),
            AppliedIndexFile::open(dir.path()),
        );
        assert_eq!(
            kept.take_overwritten_range(raft.log(), 5, Position::default()),
            None
        );
        assert_eq!(kept.previous, None);
        assert_eq!(
            lost.take_overwritten_range(raft.log(), 2, Position::default()),
            None
        );
        // A new leader's log diverges after index 2.
        let prev = Position { term: 1, index: 2 };
        let body = Body::Append {
            prev,
            commit: 2,
            entries: entries(2, 3..=3).into(),
        };
        raft.receive(1, 2, Message { term: 2, body }).unwrap();
        lost.record_append(3);
        assert_eq!(
            lost.take_overwritten_range(raft.log(), 2, Position::default()),
            Some((3, 4))
        );
        assert_eq!(
            lost.take_overwritten_range(raft.log(), 2, Position::default()),
            None
        );
        std::fs::write(dir.path().join("ran"), "half").unwrap();
        assert_eq!(AppliedIndexFile::open(dir.path()).previous, None);
    }
}
