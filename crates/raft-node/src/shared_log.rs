//! Stores the logs of all groups in one write-ahead log, so that they share each sync. The format
//! is `RAFTMUX`, version 1 or 2.
//!
//! A commit consists of two entries of a [`Wal`], which can distinguish torn writes from
//! corruption. Both entries list the commit's [`Record`]s, and only the first contains the groups'
//! log entries. If one of the two is corrupt, the votes and the length of each log therefore
//! survive, and the leaders resend the rest (Alagappan and others, FAST 2018).
//!
//! Replay starts at the oldest *image*: a record with a group's whole log. To free segments, the
//! oldest images are written again once the file is twice as long as the live data.

mod records;
mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_log::wal::{Wal, WalError};
use raft_log::{Entry, Payload, PersistentState, Position, Snapshot, Write};
use rustc_hash::FxHashMap;

use crate::disk::{Disk, LOG_MARKER, Prefixed};
use crate::identity::Start;
use crate::{Config, GroupId, NodeError};
use records::{Commit, MAGIC_2, Record};
pub(crate) use records::{GroupLog, GroupMeta, NodeMeta, PeerMeta, Removal};
pub(crate) use recovery::read;

/// The name of the marker file that [`retire`] creates among the snapshots.
const RETIRED: &str = "recovered";
const COPY: &str = "the data directory is a copy, which may lack acknowledged writes: replace this \
    node by one with a new ID. If you have only moved the directory while the node was stopped, \
    delete the old one and the file `log/original` in this one";
/// The minimum size that each commit is assumed to take in a segment. Small commits fill the
/// segment's file of redundant headers before they fill the segment itself.
const COMMIT_BYTES_MIN: u64 = 1280;

pub(crate) enum Change {
    Node(NodeMeta),
    /// Sets a group's metadata. For a new group, a `Write` with a snapshot must follow in the same
    /// commit.
    Meta(GroupId, GroupMeta),
    Write(GroupId, Write),
}

/// A position in the log: a commit's number, and the bytes written before it.
type LogPosition = (u64, u64);

/// The state that results from replaying the log.
#[derive(Default)]
pub(crate) struct Contents {
    pub(crate) node: NodeMeta,
    pub(crate) groups: FxHashMap<GroupId, GroupLog>,
    /// The number of commits that contained votes or entries. Peers use it to detect a stale copy
    /// of the data directory.
    pub(crate) progress: u64,
    pub(crate) is_damaged: bool,
    /// The position of each group's latest image. The key `None` stands for the node's own record.
    images: BTreeMap<Option<GroupId>, LogPosition>,
    next: LogPosition,
}

/// Keeps a node from ever starting with this disk again.
pub(crate) fn retire(disk: &dyn Disk) -> Result<(), NodeError> {
    create_marker(disk, RETIRED)
}

fn create_marker(disk: &dyn Disk, name: &str) -> Result<(), NodeError> {
    let mut snapshots = disk.snapshots();
    snapshots.write(name, 0, b"\n")?;
    Ok(snapshots.sync(name)?)
}

pub(crate) struct SharedLog {
    wal: Wal<Prefixed>,
    pub(crate) contents: Contents,
    images_by_age: BTreeSet<(LogPosition, Option<GroupId>)>,
    first_needed: u64,
    live_bytes: u64,
    segment_bytes: u64,
    /// The records of the next commit.
    records: Vec<Record>,
    entries: Vec<u8>,
    has_votes: bool,
}

impl SharedLog {
    /// Opens or creates the log, and increments the startup counter stored in it.
    pub(crate) fn open(
        disk: &dyn Disk,
        config: &Config,
        start: Start,
        new_dir_id: u64,
    ) -> Result<Self, NodeError> {
        let segment_bytes = config.segment_bytes;
        let names = disk.snapshots().list()?;
        let has_marker = names.iter().any(|name| name == LOG_MARKER);
        let refuse = |cause: &str| Err(NodeError::Config(cause.to_owned()));
        if names.iter().any(|name| name == RETIRED) {
            return refuse(
                "`recover` has used this data directory, which may have applied uncommitted \
                 commands: repeat it if it failed, restore its backup, and only then start this \
                 node with an empty directory",
            );
        }
        if disk.is_copy() {
            return refuse(COPY);
        }
        let (wal, mut contents) = match Wal::open(Prefixed::for_log(disk), segment_bytes) {
            Err(WalError::Empty) if !has_marker && start == Start::Reopen => {
                return refuse(
                    "the data directory has no log: mount this node's volume, or if it is lost, \
                     let a node with a new ID join the cluster and replace this one",
                );
            }
            Err(WalError::Empty) if !has_marker => {
                let mut boot = PersistentState::joining();
                boot.hard_state.term = 1;
                (
                    Wal::create(Prefixed::for_log(disk), segment_bytes, &boot)?,
                    Contents::default(),
                )
            }
            opened => {
                let (wal, recovery) = opened?;
                (wal, recovery::replay(recovery)?)
            }
        };
        let node = &mut contents.node;
        if node.starts == 0 && has_marker {
            return Err(NodeError::LogDamaged);
        } else if node.starts == 0 {
            (node.id, node.cluster, node.dir_id) = (config.id, config.cluster.clone(), new_dir_id);
        } else if (node.id, &node.cluster) != (config.id, &config.cluster) {
            return Err(NodeError::Config(format!(
                "the data directory belongs to node {} of cluster {:?}: use these names, or \
                 another directory",
                node.id, node.cluster
            )));
        }
        node.starts += 1;
        let is_member = contents.groups.values().any(GroupLog::has_taken_part);
        if is_member && start == Start::Bootstrap {
            return refuse(
                "the data directory already belongs to a cluster, which is bootstrapped only \
                 once: reopen the node instead",
            );
        }
        let mut log = Self {
            wal,
            images_by_age: contents
                .images
                .iter()
                .map(|(owner, place)| (*place, *owner))
                .collect(),
            first_needed: 0,
            live_bytes: contents.groups.values().map(GroupLog::bytes).sum(),
            contents,
            segment_bytes,
            records: Vec::new(),
            entries: Vec::new(),
            has_votes: true,
        };
        if log.contents.is_damaged {
            // Repair the log by rewriting each group's image. This persists the acknowledged end of
            // each group's log, and gives each record two copies again.
            for group in log.contents.groups.keys().copied().collect::<Vec<_>>() {
                log.add_image(Some(group));
            }
        }
        log.add_image(None);
        log.write()?;
        if !has_marker {
            create_marker(disk, LOG_MARKER)?;
        }
        Ok(log)
    }

    /// Makes `changes` and all earlier changes durable. If they do not fit on the disk, returns
    /// `false` and keeps them for the next call, because a failed write would make the log
    /// unusable.
    pub(crate) fn commit(
        &mut self,
        changes: Vec<Change>,
        free_bytes: u64,
    ) -> Result<bool, WalError> {
        let has_writes = changes
            .iter()
            .any(|change| matches!(change, Change::Write(..)));
        self.contents.progress += u64::from(has_writes);
        self.records.reserve(changes.len());
        changes.into_iter().for_each(|change| self.add(change));
        let budget = 2 * self.entries.len() as u64 + self.segment_bytes / 4;
        while (self.entries.len() as u64) < budget
            && let Some(owner) = self.next_rewrite(free_bytes)
        {
            self.add_image(owner);
        }
        if self.records.is_empty() {
            self.wal.sync_headers()?;
        } else if self.fits(0, free_bytes) {
            self.write()?;
        }
        Ok(self.records.is_empty())
    }

    /// Whether a commit would be useful even without changes, because it would sync the redundant
    /// headers or free disk space.
    pub(crate) fn has_idle_work(&self, free_bytes: u64) -> bool {
        !self.wal.are_headers_synced() || self.next_rewrite(free_bytes).is_some()
    }

    /// Whether a commit fits on the disk. The commit may start a new segment, whose header copies
    /// take a quarter of the segment's size.
    fn fits(&self, more_bytes: u64, free_bytes: u64) -> bool {
        let bytes = (self.entries.len() + 256 * self.records.len()) as u64 + more_bytes;
        (bytes + self.segment_bytes) / 2 * 3 <= free_bytes
    }

    fn next_rewrite(&self, free_bytes: u64) -> Option<Option<GroupId>> {
        let ((number, offset), owner) = *self.images_by_age.first()?;
        let bytes = || owner.map_or(0, |group| self.contents.groups[&group].bytes());
        let is_sparse = self.contents.next.1 - offset > 2 * (self.live_bytes + self.segment_bytes);
        // Never rewrite an image from the latest commit. That commit alone can exceed the size
        // threshold if it consists mostly of the node's own record.
        let is_old = number + 1 < self.contents.next.0;
        (is_sparse && is_old && self.fits(bytes(), free_bytes)).then_some(owner)
    }

    fn add(&mut self, change: Change) {
        match change {
            Change::Node(node) => {
                self.contents.node = node;
                self.add_image(None);
            }
            Change::Meta(group, meta) => {
                let log = self.contents.groups.entry(group).or_insert_with(|| {
                    let log = GroupLog::new(meta, PersistentState::joining());
                    self.live_bytes += log.bytes();
                    log
                });
                log.meta = meta;
                self.records.push(Record::Meta(group, meta));
            }
            Change::Write(group, write) => self.add_write(group, write),
        }
    }

    fn add_write(&mut self, group: GroupId, write: Write) {
        let log = self
            .contents
            .groups
            .get_mut(&group)
            .expect("`Change::Meta` comes first");
        self.live_bytes -= log.bytes();
        if let Some(hard_state) = write.hard_state {
            (log.boot.hard_state, self.has_votes) = (hard_state, true);
            self.records.push(Record::HardState(group, hard_state));
        }
        let has_snapshot = write.snapshot.is_some();
        if let Some(snapshot) = write.snapshot {
            log.compact(snapshot, write.discard_log);
        }
        if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
            let (first, last) = (first.at.index, last.at);
            if !has_snapshot {
                self.records.push(Record::Append { group, first, last });
                crate::codec::append(&write.entries[..], &mut self.entries);
            }
            log.append(first, last, write.entries);
        }
        self.live_bytes += log.bytes();
        if has_snapshot {
            self.add_image(Some(group));
        }
    }

    fn add_image(&mut self, owner: Option<GroupId>) {
        let place = self.contents.next;
        if let Some(before) = self.contents.images.insert(owner, place) {
            self.images_by_age.remove(&(before, owner));
        }
        self.images_by_age.insert((place, owner));
        let Some(group) = owner else {
            let node = &self.contents.node;
            self.records.push(Record::Node(Box::new(node.clone())));
            return self.records.extend(node.cluster_id.map(Record::ClusterId));
        };
        let log = &self.contents.groups[&group];
        self.records
            .push(Record::Image(group, Box::new(log.image())));
        if let [first, ..] = &log.boot.entries[..] {
            self.records.push(Record::Append {
                group,
                first: first.at.index,
                last: log.last(),
            });
            crate::codec::append(&log.boot.entries, &mut self.entries);
        }
    }

    fn write(&mut self) -> Result<(), WalError> {
        let (number, offset) = self.contents.next;
        let first_needed = self
            .images_by_age
            .first()
            .map_or(number, |((oldest, _), _)| *oldest);
        let records = std::mem::take(&mut self.records);
        let mut bytes = MAGIC_2.to_vec();
        crate::codec::append(
            &Commit {
                first_needed,
                progress: self.contents.progress,
                records,
            },
            &mut bytes,
        );
        let copy: Arc<[u8]> = bytes.as_slice().into();
        bytes.append(&mut self.entries);
        self.entries.shrink_to(1 << 20);
        self.contents.next = (
            number + 1,
            offset + COMMIT_BYTES_MIN.max((bytes.len() + copy.len()) as u64),
        );
        let at = |index| Position { term: 1, index };
        let entries = [bytes.into(), copy].into_iter().zip(2 * number + 1..);
        let has_advanced = std::mem::replace(&mut self.first_needed, first_needed) < first_needed;
        self.wal.append(Write {
            snapshot: has_advanced
                .then(|| Snapshot::new(at(2 * first_needed), Arc::default(), Arc::default())),
            entries: entries
                .map(|(bytes, index)| Entry {
                    at: at(index),
                    payload: Payload::Command(bytes),
                })
                .collect(),
            ..Write::default()
        })?;
        self.wal.sync()?;
        // Sync the redundant headers after writing a vote, so that a corrupt vote is not mistaken
        // for a torn write. No peer has a copy of the vote.
        if std::mem::take(&mut self.has_votes) {
            self.wal.sync_headers()?;
        }
        Ok(())
    }
}
