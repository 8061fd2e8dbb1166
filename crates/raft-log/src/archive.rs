//! Entries that are only on disk, for followers that are far behind.

use crate::raft::Raft;
use crate::role::Role;
use crate::{Entries, Entry, Index, NodeId, Position, Time};

/// Entries of its own log that a leader needs for a follower, and no longer has in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct EntryRequest {
    /// The follower that needs the entries.
    pub to: NodeId,
    /// Index of the first requested entry.
    pub first: Index,
    /// Size limit for the entries in bytes; at least two entries are wanted regardless.
    pub bytes: u64,
}

impl Raft {
    /// Declares that entries from `first` on can be read from this server's disk, including those
    /// that [`compact`](Self::compact) removes from memory. From now on a leader requests the
    /// entries that a follower lacks ([`entry_request`](Self::entry_request)), instead of sending
    /// its snapshot.
    ///
    /// Call this again when older entries are removed, and after
    /// [`Action::Restore`](crate::Action::Restore). `first` should not be so low that the log from
    /// there on is longer than the snapshot.
    pub fn set_archive(&mut self, first: Index) {
        self.archive = first.max(1);
    }

    /// The entries to read from the disk, until they are [supplied](Self::supply_entries).
    pub fn entry_request(&self) -> Option<EntryRequest> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let request = |(to, progress): (NodeId, &crate::Progress)| {
            progress.reading.map(|prev| EntryRequest {
                to,
                first: prev.max(1),
                // A follower to which nothing may be sent now is asked where its log ends, which
                // needs only one position.
                bytes: match progress.is_paused(&self.options) {
                    true => 0,
                    false => progress.append_bytes(&self.options),
                },
            })
        };
        leader.followers.iter().find_map(request)
    }

    /// Passes the entries [requested](Self::entry_request) for a follower, in order; none if they
    /// cannot be read: the follower then gets a snapshot.
    pub fn supply_entries(&mut self, now: Time, to: NodeId, entries: Entries) {
        self.advance(now);
        let base = self.log.base();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return;
        };
        let Some(prev) = progress.reading.take() else {
            return;
        };
        // The follower may have sent another answer meanwhile.
        if progress.next == prev + 1 {
            let paused = progress.is_paused(&self.options);
            match validate_supplied(prev, entries, base) {
                Some((prev, entries)) => {
                    let entries = if paused { Entries::new() } else { entries };
                    self.send_entries(to, prev, entries);
                }
                None => progress.needs_snapshot = true,
            }
        }
        self.replicate(to, false);
        self.flush();
    }

    /// Requests the entries after `prev` from the disk; returns whether they will be supplied.
    pub(crate) fn request_entries(&mut self, to: NodeId, prev: Index) -> bool {
        let is_there = self.archive <= prev.max(1);
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return false;
        };
        if !is_there || progress.needs_snapshot {
            return false;
        }
        progress.reading = Some(prev);
        true
    }
}

/// The position of `prev` and the entries after it up to `base`, where memory begins; `None` unless
/// they belong to this log.
fn validate_supplied(
    prev: Index,
    mut entries: Entries,
    base: Position,
) -> Option<(Position, Entries)> {
    let mut at = Position::default();
    if prev > 0 {
        at = entries.first()?.at;
        entries.remove(0);
    }
    // Entries in memory may not be on disk yet, and the disk may still hold other entries at their
    // indexes.
    entries.retain(|entry| entry.at.index <= base.index);
    let mut last = at;
    let follows = |entry: &Entry| {
        let follows = entry.at.index == last.index + 1 && entry.at.term >= last.term;
        last = entry.at;
        follows
    };
    let in_order = entries.iter().all(follows) && !entries.is_empty();
    let joins = last.index < base.index && last.term <= base.term || last == base;
    (at.index == prev && in_order && joins).then_some((at, entries))
}
