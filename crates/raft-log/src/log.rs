//! The in-memory log: entries since the last compaction, the durable index, and membership changes.

use alloc::collections::VecDeque;
use alloc::sync::Arc;

use crate::{Entries, Entry, Index, Membership, Payload, Position, Snapshot, Term, Ticket};

/// The log of one server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Log {
    /// The position before the first entry in memory.
    base: Position,
    entries: VecDeque<Entry>,
    snapshot: Snapshot,
    /// The index up to which the on-disk log matches the in-memory log.
    durable: Index,
    /// The ticket of each write in progress, and the index up to which the log is durable once that
    /// write completes.
    pending_writes: VecDeque<(Ticket, Index)>,
    /// Each membership, paired with the index at which it takes effect. The first membership is the
    /// one in effect at `base`.
    memberships: VecDeque<(Index, Arc<Membership>)>,
}

impl Log {
    /// Creates an empty log that starts after `snapshot`. The snapshot must already be durable.
    pub(crate) fn new(snapshot: Snapshot) -> Self {
        Self {
            base: snapshot.last(),
            entries: VecDeque::new(),
            durable: snapshot.last().index,
            pending_writes: VecDeque::new(),
            memberships: VecDeque::from([(snapshot.last().index, snapshot.membership().clone())]),
            snapshot,
        }
    }

    /// Returns the position of the last entry.
    pub fn last(&self) -> Position {
        self.entries.back().map_or(self.base, |entry| entry.at)
    }

    /// Returns the position before the first entry in memory.
    pub fn base(&self) -> Position {
        self.base
    }

    /// Returns the index up to which all entries are on disk.
    pub fn durable(&self) -> Index {
        self.durable
    }

    /// Returns the latest snapshot.
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the term of the entry at `index`, if it is known.
    pub fn term(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|entry| entry.at.term)
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.offset_of(index).map(|offset| &self.entries[offset])
    }

    /// Returns whether this log contains the entry at `at`.
    pub fn has(&self, at: Position) -> bool {
        self.term(at.index) == Some(at.term)
    }

    /// Returns the entries in `first..=last`, limited to a total size of `bytes`.
    ///
    /// The first entry is returned even if it exceeds the limit. The result is empty if `first` is
    /// not in memory.
    pub fn slice(&self, first: Index, last: Index, bytes: u64) -> Entries {
        let Some(start) = self.offset_of(first).filter(|_| first <= last) else {
            return Entries::default();
        };
        let mut remaining = bytes;
        let fits = |entry: &&Entry| {
            let size = entry.size();
            let fits = entry.at.index == first || size <= remaining && entry.at.index <= last;
            remaining = remaining.saturating_sub(size);
            fits
        };
        let count = self.entries.range(start..).take_while(fits).count();
        if count == 1 {
            return Entries::from([self.entries[start].clone()]);
        }
        // Collect from an iterator of known length, so that memory is allocated once.
        self.entries.range(start..start + count).cloned().collect()
    }

    /// Converts a log index into an offset in `entries`.
    fn offset_of(&self, index: Index) -> Option<usize> {
        let offset = index.checked_sub(self.base.index)?.checked_sub(1)?;
        let offset = usize::try_from(offset).ok()?;
        (offset < self.entries.len()).then_some(offset)
    }

    /// Returns the last position up to `index` whose term is at most `term`. Later entries cannot
    /// match the peer's log, so probing skips them (section 5.3).
    pub(crate) fn find_conflict_by_term(&self, index: Index, term: Term) -> Position {
        let mut at = index.min(self.last().index);
        while let Some(entry_term) = self.term(at).filter(|_| at > self.base.index) {
            if entry_term <= term {
                return Position {
                    term: entry_term,
                    index: at,
                };
            }
            at -= 1;
        }
        self.base
    }

    /// Returns the membership at the end of the log.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.latest_membership().1
    }

    /// Returns the index of the latest membership entry, or of the snapshot that the membership was
    /// loaded from.
    pub fn membership_index(&self) -> Index {
        self.latest_membership().0
    }

    /// Returns the membership at `index`.
    pub fn membership_at(&self, index: Index) -> &Arc<Membership> {
        self.membership_with_index(index).1
    }

    /// Like `membership_at`, but also returns the index of the membership's entry.
    pub(crate) fn membership_with_index(&self, index: Index) -> (Index, &Arc<Membership>) {
        let mut newest_first = self.memberships.iter().rev();
        let found = newest_first.find(|(from, _)| *from <= index);
        let (from, membership) = found.unwrap_or_else(|| self.latest_membership());
        (*from, membership)
    }

    fn latest_membership(&self) -> &(Index, Arc<Membership>) {
        self.memberships.back().expect("the one at the base stays")
    }

    /// Appends one entry.
    pub(crate) fn push(&mut self, entry: Entry) {
        assert_eq!(
            entry.at.index,
            self.last().index + 1,
            "entries follow without a gap"
        );
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships
                .push_back((entry.at.index, membership.clone()));
        }
        self.entries.push_back(entry);
    }

    /// Removes all entries after index `last`.
    pub(crate) fn truncate(&mut self, last: Index) {
        let keep = last.saturating_sub(self.base.index);
        self.entries
            .truncate(usize::try_from(keep).unwrap_or(usize::MAX));
        // A membership applies as soon as it is appended (section 6), so truncating its entry
        // reverts to the previous one.
        while self.memberships.len() > 1 && self.membership_index() > last {
            self.memberships.pop_back();
        }
        self.durable = self.durable.min(last);
        // A pending write holds the old entries. Its completion must not mark their replacements at
        // the same indexes as durable.
        for (_, last_index) in &mut self.pending_writes {
            *last_index = last.min(*last_index);
        }
    }

    /// Removes the entries that `snapshot` covers, but retains the last `keep` of them.
    pub(crate) fn compact(&mut self, snapshot: Snapshot, keep: u64) {
        let new_base = snapshot.last().index.saturating_sub(keep);
        while let Some(entry) = self
            .entries
            .front()
            .filter(|entry| entry.at.index <= new_base)
        {
            self.base = entry.at;
            self.entries.pop_front();
        }
        // Retain the membership that applies at the new base.
        while self
            .memberships
            .get(1)
            .is_some_and(|(from, _)| *from <= self.base.index)
        {
            self.memberships.pop_front();
        }
        self.snapshot = snapshot;
    }

    /// Replaces the entire log with a snapshot that is not yet durable.
    pub(crate) fn reset(&mut self, snapshot: Snapshot) {
        let pending_writes = core::mem::take(&mut self.pending_writes);
        *self = Self::new(snapshot);
        self.durable = 0;
        self.pending_writes = pending_writes
            .into_iter()
            .map(|(ticket, _)| (ticket, 0))
            .collect();
    }

    /// Marks all entries as durable. Used after the entries have been loaded from disk.
    pub(crate) fn mark_durable(&mut self) {
        self.durable = self.last().index;
    }

    /// Records that the write `ticket` covers the log up to its current last entry.
    pub(crate) fn track_write(&mut self, ticket: Ticket) {
        self.pending_writes.push_back((ticket, self.last().index));
    }

    /// Subtracts `stored`, the ticket of the last durable write, from all pending tickets.
    #[cfg(feature = "model")]
    pub(crate) fn renumber_tickets(&mut self, stored: Ticket) {
        for (ticket, _) in &mut self.pending_writes {
            *ticket -= stored;
        }
    }

    /// Advances the durable index after the writes up to `ticket` have completed.
    pub(crate) fn stored(&mut self, ticket: Ticket) {
        while let Some((_, last_index)) = self
            .pending_writes
            .front()
            .filter(|(pending, _)| *pending <= ticket)
        {
            self.durable = self.durable.max(*last_index);
            self.pending_writes.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: Term, index: Index) -> Entry {
        Entry {
            at: Position { term, index },
            payload: Payload::Command(Arc::from([0; 8])),
        }
    }

    fn log(terms: &[Term]) -> Log {
        let mut log = Log::new(Snapshot::new(
            Position::default(),
            Arc::default(),
            Arc::from([]),
        ));
        for (term, index) in terms.iter().zip(1..) {
            log.push(entry(*term, index));
        }
        log
    }

    #[test]
    fn stale_write_completion_is_ignored() {
        let mut log = log(&[1, 1, 1, 1]);
        log.track_write(1);
        log.truncate(2);
        log.push(entry(2, 3));
        log.push(entry(2, 4));
        log.track_write(2);
        log.stored(1);
        assert_eq!(log.durable(), 2);
        log.stored(2);
        assert_eq!(log.durable(), 4);
    }

    #[test]
    fn slice_returns_at_least_one_entry() {
        let log = log(&[1, 1, 1, 1]);
        assert_eq!(log.slice(2, 4, 0).len(), 1);
        assert_eq!(log.slice(2, 4, 64).len(), 2);
        assert_eq!(log.slice(2, 4, u64::MAX).len(), 3);
        assert!(log.slice(5, 9, u64::MAX).is_empty());
        assert!(log.slice(0, 9, u64::MAX).is_empty());
    }

    #[test]
    fn conflict_hint_skips_later_terms() {
        let log = log(&[1, 1, 3, 3, 5]);
        let conflict_hint = |index, term| log.find_conflict_by_term(index, term).index;
        assert_eq!(conflict_hint(5, 4), 4);
        assert_eq!(conflict_hint(5, 2), 2);
        assert_eq!(conflict_hint(9, 9), 5);
        assert_eq!(conflict_hint(5, 0), 0);
    }

    #[test]
    fn membership_is_truncated_with_its_entry() {
        let mut log = log(&[1]);
        let at = Position { term: 1, index: 2 };
        let membership = Arc::new(Membership::of([7]));
        log.push(Entry {
            at,
            payload: Payload::Membership(membership.clone()),
        });
        assert_eq!(log.membership(), &membership);
        assert_eq!(log.membership_at(1), &Arc::default());
        log.truncate(1);
        assert_eq!(log.membership(), &Arc::default());
    }
}
