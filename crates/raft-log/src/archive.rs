//! Replication from the archive: log entries that were compacted in memory but are still on disk.
//!
//! A leader normally sends its snapshot to a follower that needs compacted entries. To send the
//! entries instead, call [`Raft::set_archive`], poll [`Raft::entry_request`] after executing the
//! actions, and answer each request with [`Raft::supply_entries`].

use crate::raft::Raft;
use crate::role::Role;
use crate::{Entries, Entry, Index, NodeId, Position, Time};

/// A leader's request to its driver to read compacted entries from disk for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct EntryRequest {
    /// The follower that needs the entries.
    pub to: NodeId,
    /// Index of the first requested entry.
    pub first: Index,
    /// Size limit for the entries in bytes. Supply at least two entries even if they exceed it.
    pub bytes: u64,
}

impl Raft {
    /// Declares that the driver can read all entries from index `first` on from its disk, including
    /// entries that [compaction](Self::try_compact) removes from memory.
    ///
    /// When a follower needs such entries, the leader asks the driver for them through
    /// [`entry_request`](Self::entry_request) instead of sending a snapshot.
    ///
    /// Call this again after removing old entries from the disk, and after
    /// [`Action::Restore`](crate::Action::Restore). Choose `first` so that the entries from there
    /// on take no more space than the snapshot.
    pub fn set_archive(&mut self, first: Index) {
        self.archive_start = first.max(1);
    }

    /// Returns a pending request to read entries from the disk, if any. The request stays pending
    /// until the entries are [supplied](Self::supply_entries).
    pub fn entry_request(&self) -> Option<EntryRequest> {
        let Role::Leader(leader) = &self.role else {
            return None;
        };
        let request = |(to, progress): (NodeId, &crate::progress::Progress)| {
            progress.pending_archive_read.map(|prev| EntryRequest {
                to,
                first: prev.max(1),
                // A paused follower gets only an empty append, which needs just the term of the
                // previous entry.
                bytes: match progress.is_paused(&self.options) {
                    true => 0,
                    false => progress.append_bytes(&self.options),
                },
            })
        };
        leader.followers.iter().find_map(request)
    }

    /// Supplies the entries that were [requested](Self::entry_request) for follower `to`, in log
    /// order.
    ///
    /// If the entries cannot be read, pass an empty list. The leader then sends the follower a
    /// snapshot instead.
    pub fn supply_entries(&mut self, now: Time, to: NodeId, entries: Entries) {
        self.advance_clock(now);
        let base = self.log.base();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return;
        };
        let Some(prev) = progress.pending_archive_read.take() else {
            return;
        };
        // A response may have changed `next` during the disk read, making these entries useless.
        if progress.next == prev + 1 {
            let paused = progress.is_paused(&self.options);
            match validate_supplied(prev, entries, base) {
                Some((prev, entries)) => {
                    let entries = if paused { Entries::default() } else { entries };
                    self.send_entries(to, prev, entries);
                }
                None => progress.needs_snapshot = true,
            }
        }
        self.replicate(to, false);
        self.flush();
    }

    /// Asks the driver to read the entries after `prev` from the disk. Returns `false` if the
    /// archive cannot supply them.
    pub(crate) fn request_entries(&mut self, to: NodeId, prev: Index) -> bool {
        let is_archived = self.archive_start <= prev.max(1);
        let Role::Leader(leader) = &mut self.role else {
            return false;
        };
        let Some(progress) = leader.followers.get_mut(to) else {
            return false;
        };
        if !is_archived || progress.needs_snapshot {
            return false;
        }
        progress.pending_archive_read = Some(prev);
        true
    }
}

/// Splits supplied entries into the position of `prev` and the entries after it, up to `base`.
/// Returns `None` if their indexes or terms are inconsistent with the in-memory log.
fn validate_supplied(
    prev: Index,
    mut entries: Entries,
    base: Position,
) -> Option<(Position, Entries)> {
    let mut at = Position::default();
    if prev > 0 {
        // The entry at `prev` is read only for its term, which the consistency check needs.
        at = entries.first()?.at;
        entries.0.remove(0);
    }
    // Drop the entries after `base`, which are still in memory. The disk may hold stale entries at
    // those indexes until pending writes complete.
    entries.0.retain(|entry| entry.at.index <= base.index);
    let mut last = at;
    let follows = |entry: &Entry| {
        let follows = entry.at.index == last.index + 1 && entry.at.term >= last.term;
        last = entry.at;
        follows
    };
    let in_order = entries.iter().all(follows) && !entries.is_empty();
    // The supplied entries must end exactly at `base`, or be able to precede it.
    let matches_base = last.index < base.index && last.term <= base.term || last == base;
    (at.index == prev && in_order && matches_base).then_some((at, entries))
}
