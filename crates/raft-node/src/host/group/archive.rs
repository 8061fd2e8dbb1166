//! Keeps compacted entries on the leader's disk, for followers that lag or fetch a snapshot.
//!
//! The archive is only a cache. It is not synced, its index is in memory, and a restart discards
//! it.

use std::collections::{BTreeSet, VecDeque};

use raft_log::progress::{Mode, Progress};
use raft_log::{Entries, Entry, Index, Payload, Position};

use super::Group;
use crate::disk::Storage;
use crate::driver::CATCH_UP_ENTRIES;
use crate::host::Shared;
use crate::replica::SnapshotStore;
use crate::{NodeId, frame};

/// The size up to which entries are stored, read and sent together.
const CHUNK_BYTES: u64 = 512 << 10;
/// Raft would serve an archive that starts earlier to new members, which must load a snapshot
/// instead of replaying the commands of earlier releases.
const FIRST_INDEX_MIN: Index = 2;

/// One frame with consecutive entries.
#[derive(Clone, Copy)]
pub(super) struct Chunk {
    file_id: u64,
    offset: u64,
    bytes: usize,
    /// The position before the first entry.
    prev: Position,
    last: Index,
}

/// The chunks that one compaction has written to a file.
pub(in crate::host) struct Segment(Vec<Chunk>);

pub(super) struct NewSegment {
    store: SnapshotStore,
    file_id: u64,
    prev: Position,
    entries: Entries,
}

/// Consecutive chunks, which end at the snapshot.
#[derive(Default)]
pub(super) struct Archive(VecDeque<Chunk>);

fn file_name(id: u64) -> String {
    format!("{id:016x}.log")
}

impl Segment {
    pub(super) fn file_name(&self) -> String {
        file_name(self.0[0].file_id)
    }
}

impl NewSegment {
    /// Writes the file. After a failure, the followers get a snapshot instead.
    pub(super) fn write(self) -> Option<Segment> {
        let (mut files, name) = (self.store.files(), file_name(self.file_id));
        let (mut chunks, mut bytes, mut prev, mut offset) = (Vec::new(), Vec::new(), self.prev, 0);
        let mut rest = &self.entries[..];
        while !rest.is_empty() {
            let mut size = 0;
            let fits = |entry: &&Entry| {
                size += entry.size();
                size <= CHUNK_BYTES
            };
            let (entries, after) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            bytes.clear();
            if frame::push(&entries, &mut bytes).is_err()
                || files.write(&name, offset, &bytes).is_err()
            {
                let _never_created = files.remove(&name);
                return None;
            }
            let last = entries.last()?.at;
            chunks.push(Chunk {
                file_id: self.file_id,
                offset,
                bytes: bytes.len(),
                prev,
                last: last.index,
            });
            (rest, prev, offset) = (after, last, offset + bytes.len() as u64);
        }
        (!chunks.is_empty()).then_some(Segment(chunks))
    }
}

impl Chunk {
    /// Returns the entries from `first` on, or none if the file is damaged. Raft needs only the
    /// position of the first one.
    pub(super) fn read(&self, files: &dyn Storage, first: Index) -> Entries {
        let mut bytes = vec![0; self.bytes];
        let read = files.read(&file_name(self.file_id), self.offset, &mut bytes);
        let payload = read.ok().and_then(|()| frame::first(&bytes).ok()?);
        let Some(Ok(entries)) = payload.map(|(it, _)| frame::decode::<Vec<Entry>>(it)) else {
            return Entries::default();
        };
        let prev = Entry {
            at: self.prev,
            payload: Payload::Empty,
        };
        let entries = [prev].into_iter().chain(entries);
        entries.filter(|entry| entry.at.index >= first).collect()
    }
}

impl Archive {
    /// The lowest index after which all entries are available.
    pub(super) fn start(&self) -> Option<Index> {
        self.0.front().map(|chunk| chunk.prev.index)
    }

    fn end(&self) -> Option<Index> {
        self.0.back().map(|chunk| chunk.last)
    }

    /// Returns the chunk with the entry after `prev`.
    pub(super) fn chunk_after(&self, prev: Index) -> Option<Chunk> {
        let chunk = self.0.get(self.0.partition_point(|it| it.last <= prev))?;
        (chunk.prev.index <= prev).then_some(*chunk)
    }

    pub(super) fn file_names(&self) -> impl Iterator<Item = String> {
        let ids = BTreeSet::from_iter(self.0.iter().map(|it| it.file_id));
        ids.into_iter().map(file_name)
    }

    fn bytes_after(&self, prev: Index) -> u64 {
        let chunks = self.0.iter().filter(|chunk| chunk.last > prev);
        chunks.map(|chunk| chunk.bytes as u64).sum()
    }

    /// Drops the chunks up to `index`, and returns whether a file has become unused.
    fn remove_up_to(&mut self, index: Index) -> bool {
        let first_file = self.0.front().map(|chunk| chunk.file_id);
        self.0
            .drain(..self.0.partition_point(|it| it.last <= index));
        first_file != self.0.front().map(|chunk| chunk.file_id)
    }
}

impl Group {
    fn archive(&self) -> Option<&Archive> {
        let archive = self.transfers.as_ref().map(|it| &it.archive);
        archive.filter(|it| it.end() == Some(self.snapshot_index()))
    }

    /// The lowest index from which a follower can catch up without a snapshot.
    pub(super) fn log_start(&self) -> Index {
        let base = self.driver.raft().log().base().index;
        self.archive()
            .and_then(Archive::start)
            .unwrap_or(base)
            .min(base)
    }

    /// Returns the index after which a follower will need all entries, if they are still available.
    fn resume_index(&self, shared: &Shared, node: NodeId, progress: &Progress) -> Option<Index> {
        let start = self.log_start().max(FIRST_INDEX_MIN);
        let index = match self.transfers.as_ref().and_then(|it| it.upload_index(node)) {
            Some(index) => index,
            None if matches!(progress.mode, Mode::Snapshot { .. }) => return None,
            // The follower has not answered this leader yet. It may be the previous leader.
            None if progress.matched == 0 => {
                let is_hopeless =
                    self.snapshots.has_archive_overflowed && !shared.peers.is_up(node);
                return (!is_hopeless).then_some(start);
            }
            None => progress.matched,
        };
        (index >= start).then_some(index)
    }

    /// Chooses the entries to keep when the log is compacted up to `last`.
    pub(super) fn plan_segment(&mut self, shared: &mut Shared, last: Index) -> Option<NewSegment> {
        let (raft, log) = (self.driver.raft(), self.driver.raft().log());
        let archived = self.archive().and_then(Archive::end).unwrap_or(0);
        let bytes_after = |prev: Index| {
            let entries = (prev.max(archived) + 1..=last).filter_map(|index| log.entry(index));
            let on_disk = self.archive().map_or(0, |it| it.bytes_after(prev));
            on_disk + entries.map(Entry::size).sum::<u64>()
        };
        let space = shared
            .free_bytes
            .saturating_sub(2 * shared.config.reserve_bytes);
        let (mut first, mut has_overflowed) = (last, false);
        for (node, progress) in raft.progress().filter(|_| !shared.is_stopping) {
            // For a follower that has not begun to catch up, a snapshot may be the shorter way.
            let state = self
                .snapshots
                .state_bytes
                .filter(|_| !shared.peers.is_up(node));
            let limit = shared
                .config
                .archive_bytes
                .min(space)
                .min(state.unwrap_or(u64::MAX));
            match self.resume_index(shared, node, progress) {
                Some(index) if bytes_after(index) <= limit => first = first.min(index),
                _ => has_overflowed |= progress.matched == 0,
            }
        }
        let stays_in_memory = first >= log.base().index
            && last - first <= CATCH_UP_ENTRIES as u64
            && bytes_after(first) <= self.catch_up_bytes(shared);
        let index = first.max(archived);
        let prev = log.term(index).map(|term| Position { term, index });
        let segment = prev
            .filter(|_| !stays_in_memory && index < last)
            .map(|prev| NewSegment {
                store: shared.snapshot_store(self.id),
                file_id: shared.random(),
                prev,
                entries: log.slice(index + 1, last, u64::MAX),
            });
        self.snapshots.has_archive_overflowed = has_overflowed;
        segment
    }

    /// Adds the segment of the compaction that has just happened.
    pub(super) fn extend_archive(&mut self, segment: Option<Segment>) {
        if let Some(Segment(chunks)) = segment {
            let archive = &mut self.transfers.get_or_insert_default().archive;
            if archive.end() != Some(chunks[0].prev.index) {
                archive.0.clear();
            }
            archive.0.extend(chunks);
        }
        self.declare_archive();
    }

    /// Drops the entries that no follower needs any more.
    pub(super) fn trim_archive(&mut self, shared: &Shared) {
        let is_useful = self.archive().is_some() && !shared.is_disk_low();
        let followers = self.driver.raft().progress().filter(|_| is_useful);
        let needed = followers.filter_map(|(node, it)| self.resume_index(shared, node, it));
        let first = needed.min().unwrap_or(Index::MAX);
        if let Some(transfers) = &mut self.transfers {
            self.snapshots.needs_cleanup |= transfers.archive.remove_up_to(first);
        }
        self.declare_archive();
    }

    fn declare_archive(&mut self) {
        let start = self.archive().and_then(Archive::start);
        self.driver
            .raft_mut()
            .set_archive(start.unwrap_or(Index::MAX));
    }
}
