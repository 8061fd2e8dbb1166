//! A simulated disk whose writes take time, and which may lose unconfirmed writes in a crash.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::bytes::WalDisk;
use crate::rng::Rng;
use crate::wal::{Damage, Recovery};
use crate::{Entries, Entry, Index, PersistentState, Position, Ticket, Write};

/// A simulated disk, with its durable contents and its writes in progress.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) image: PersistentState,
    queue: VecDeque<Write>,
    /// The compacted entries. `None` if the disk does not keep them.
    history: Option<BTreeMap<Index, Entry>>,
    /// The WAL from which `image` is recovered, if the disk is simulated at the byte level.
    bytes: Option<WalDisk>,
    /// Whether the snapshot has been lost. Recovery keeps reporting the loss until a new snapshot
    /// is written, even if the log is complete again.
    lacks_snapshot: bool,
    /// Describes an incorrect result of WAL recovery.
    pub(crate) violation: Option<String>,
}

impl Disk {
    pub(crate) fn new(image: PersistentState, seed: Option<u64>) -> Self {
        Self {
            bytes: seed.map(|seed| WalDisk::new(&image, seed)),
            image,
            queue: VecDeque::new(),
            history: None,
            lacks_snapshot: false,
            violation: None,
        }
    }

    /// Makes the disk keep the entries that future snapshots compact.
    pub(crate) fn keep_history(&mut self) {
        self.history = Some(BTreeMap::new());
    }

    pub(crate) fn keeps_history(&self) -> bool {
        self.history.is_some()
    }

    /// Returns the first index from which the disk has all entries.
    pub(crate) fn first_index(&self) -> Index {
        let mut first = self.image.snapshot.last().index + 1;
        while first > 1 && self.entry(first - 1).is_some() {
            first -= 1;
        }
        first
    }

    fn entry(&self, index: Index) -> Option<&Entry> {
        let old = self.history.as_ref().and_then(|old| old.get(&index));
        let mut entries = self.image.entries.iter();
        old.or_else(|| entries.find(|entry| entry.at.index == index))
    }

    /// Reads up to `bytes` bytes of entries, starting at index `first`. The first two entries are
    /// returned even if they exceed the limit.
    pub(crate) fn entries(&self, first: Index, bytes: u64) -> Entries {
        let mut remaining = bytes;
        let fits = |(slot, entry): &(usize, &Entry)| {
            let fits = *slot < 2 || entry.size() <= remaining;
            remaining = remaining.saturating_sub(entry.size());
            fits
        };
        let available = (first..).map_while(|index| self.entry(index));
        let entries = available.enumerate().take_while(fits);
        entries.map(|(_, entry)| entry.clone()).collect()
    }

    pub(crate) fn write(&mut self, write: Write) {
        self.queue.push_back(write);
    }

    /// Makes everything up to `ticket` durable.
    pub(crate) fn store(&mut self, ticket: Ticket) {
        let later = self.queue.iter().position(|write| write.ticket > ticket);
        self.store_first(later.unwrap_or(self.queue.len()));
    }

    fn store_first(&mut self, count: usize) {
        let writes: Vec<_> = self.queue.drain(..count).collect();
        if let Some(bytes) = &mut self.bytes
            && !writes.is_empty()
        {
            bytes.store(&writes);
        }
        for write in writes {
            self.apply_write(write);
        }
    }

    fn apply_write(&mut self, write: Write) {
        if let Some(hard) = write.hard_state {
            self.image.hard_state = hard;
        }
        if write.discard_log {
            self.image.entries.clear();
            self.image.beyond.clear();
            self.history.iter_mut().for_each(BTreeMap::clear);
        }
        if let Some(snapshot) = write.snapshot {
            let covered = snapshot.last().index;
            let is_old = |entry: &mut Entry| entry.at.index <= covered;
            let old = self.image.entries.extract_if(.., is_old);
            let old: Vec<_> = old.map(|entry| (entry.at.index, entry)).collect();
            if let Some(history) = &mut self.history {
                history.extend(old);
            }
            self.image.snapshot = snapshot;
        }
        if let Some(first) = write.entries.first() {
            let first = first.at.index;
            self.image.entries.retain(|entry| entry.at.index < first);
            self.image.beyond.split_off(&first);
        }
        let covered = self.image.snapshot.last().index;
        let retained = write
            .entries
            .into_iter()
            .filter(|entry| entry.at.index > covered);
        self.image.entries.extend(retained);
    }

    /// Simulates a crash. A random prefix of the writes in progress reaches the disk.
    pub(crate) fn crash(&mut self, rng: &mut Rng) {
        let waiting = u64::try_from(self.queue.len()).unwrap_or(u64::MAX);
        let arrived = rng.below(waiting.saturating_add(1));
        self.store_first(usize::try_from(arrived).unwrap_or(0));
        let waiting: Vec<_> = self.queue.drain(..).collect();
        if let Some(bytes) = &mut self.bytes {
            let result = bytes.crash(&waiting);
            let (before, lacks) = (self.image.clone(), self.lacks_snapshot);
            waiting
                .into_iter()
                .for_each(|write| self.apply_write(write));
            // A crash must not lose any acknowledged entry, but entries that were lost earlier may
            // still be missing.
            self.adopt_recovery(result, |after, result| {
                let had_lost = |image: &PersistentState| {
                    lacks || last_position(image) < image.hard_state.floor
                };
                (equals_except_floor(&before, &result.boot)
                    && (result.is_intact() || had_lost(&before)))
                    || (equals_except_floor(after, &result.boot)
                        && (result.is_intact() || had_lost(after)))
            });
        }
    }

    /// Corrupts a random entry. Recovery keeps the preceding entries, and records where the log
    /// used to end.
    pub(crate) fn corrupt(&mut self, rng: &mut Rng) -> bool {
        let entries = &mut self.image.entries;
        let Some(last) = entries.last().map(|entry| entry.at) else {
            return false;
        };
        let count = u64::try_from(entries.len()).unwrap_or(u64::MAX);
        let slot = usize::try_from(rng.below(count)).unwrap_or(0);
        if let Some(bytes) = &mut self.bytes {
            let result = bytes.corrupt(entries[slot].at);
            self.adopt_recovery(result, |image, result| {
                // The damaged sector may also hold the snapshot. Recovery then falls back to the
                // previous snapshot and the entries after it, which represent the same state.
                let covered = image.snapshot.last().index;
                let mut retained = result.boot.entries.clone();
                retained.retain(|entry| entry.at.index > covered);
                let end = last_position(&result.boot).max(result.boot.hard_state.floor);
                image.entries.starts_with(&retained) && end >= last
            });
            return true;
        }
        let lost = entries.split_off(slot);
        let retained = lost.into_iter().enumerate().map(|(after, entry)| {
            let Position { term, index } = entry.at;
            (index, (term, (after > 0).then_some(entry)))
        });
        self.image.beyond.extend(retained);
        let floor = &mut self.image.hard_state.floor;
        *floor = last.max(*floor);
        true
    }

    /// Uses the result of recovery as the durable contents.
    fn adopt_recovery(
        &mut self,
        result: Result<Recovery, String>,
        is_expected: impl Fn(&PersistentState, &Recovery) -> bool,
    ) {
        match result {
            Ok(result) => {
                if !is_expected(&self.image, &result) {
                    let (actual, expected) = (summary(&result.boot), summary(&self.image));
                    let actual = format!("{actual} for {expected}: {:?}", result.damage);
                    self.violation.get_or_insert(actual);
                }
                self.lacks_snapshot = result.damage.contains(&Damage::NoSnapshot);
                self.image = result.boot;
            }
            Err(error) => {
                self.violation.get_or_insert(error);
            }
        }
    }

    /// Returns whether the disk has lost entries that were not restored yet.
    pub(crate) fn has_lost_entries(&self) -> bool {
        self.last() < self.image.hard_state.floor
    }

    pub(crate) fn last(&self) -> Position {
        last_position(&self.image)
    }

    /// Returns whether the disk has the entry, or has lost it in a way that the protocol tolerates.
    pub(crate) fn accounts_for(&self, at: Position) -> bool {
        let result = self
            .image
            .entries
            .iter()
            .rev()
            .find(|entry| entry.at.index == at.index);
        match result {
            Some(entry) => entry.at.term == at.term,
            None => {
                let floor = self.image.hard_state.floor;
                at.index <= self.image.snapshot.last().index || at <= floor
            }
        }
    }
}

fn last_position(image: &PersistentState) -> Position {
    let entries: &Vec<Entry> = &image.entries;
    entries
        .last()
        .map_or_else(|| image.snapshot.last(), |entry| entry.at)
}

/// Compares two states, ignoring `HardState::floor`, which recovery may raise.
fn equals_except_floor(one: &PersistentState, other: &PersistentState) -> bool {
    let vote = |state: &PersistentState| (state.hard_state.term, state.hard_state.voted_for);
    vote(one) == vote(other) && one.snapshot == other.snapshot && one.entries == other.entries
}

fn summary(image: &PersistentState) -> String {
    let entries: Vec<_> = image.entries.iter().map(|entry| entry.at).collect();
    let snapshot = image.snapshot.last();
    format!("{:?} {snapshot:?} {entries:?}", image.hard_state)
}
