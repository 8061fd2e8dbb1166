//! The coordinator: starts snapshots, collects their parts, keeps the last few, and tells sinks
//! when to commit.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

#[cfg(feature = "mutation")]
use crate::Mutation;
use crate::mutation::broken;
use crate::{KeyGroups, Manifest, Part, SnapshotId, Task, Time};

/// When snapshots are taken and how many are kept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Schedule {
    /// Time from the start of one snapshot to the start of the next.
    pub interval: Time,
    /// Minimum time from the end of one snapshot to the start of the next.
    pub pause: Time,
    /// The time after which a snapshot is aborted.
    pub timeout: Time,
    /// Maximum number of snapshots in progress.
    pub concurrent: usize,
    /// Number of complete snapshots that are kept, at least 1.
    pub retained: usize,
    /// The rule to break.
    #[cfg(feature = "mutation")]
    pub mutation: Option<Mutation>,
}

impl Schedule {
    /// A schedule of one snapshot at a time, aborted after ten intervals; the last two are kept.
    #[must_use]
    pub fn every(interval: Time) -> Self {
        Self {
            interval,
            pause: 0,
            timeout: interval.saturating_mul(10),
            concurrent: 1,
            retained: 2,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }
}

/// Events for the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// A snapshot is requested now, in addition to those of the schedule.
    Trigger,
    /// A task has taken its part, and all its files are durable.
    Acknowledged {
        /// The acknowledging task.
        task: Task,
        /// The acknowledged snapshot.
        id: SnapshotId,
        /// The task's part of the snapshot.
        part: Part,
    },
    /// A task does not contribute to this snapshot.
    Declined(SnapshotId),
    /// A manifest is durable.
    Written(SnapshotId),
    /// A manifest could not be written.
    NotWritten(SnapshotId),
}

/// Actions for the driver, in this order. Messages to a task must keep their order, too.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Request a snapshot from every task.
    Initiate(SnapshotId),
    /// Notify every task that the snapshot was aborted. Sinks keep their prepared output for the
    /// next one.
    Abort(SnapshotId),
    /// Make a file durable, and confirm it.
    Write {
        /// The snapshot that the file belongs to.
        id: SnapshotId,
        /// The file's name.
        name: String,
        /// The file's contents.
        bytes: Vec<u8>,
    },
    /// Notify every task that the snapshot is complete: sinks commit the output prepared up to it,
    /// a stopped world resumes, and increments may build on it.
    Completed(SnapshotId),
    /// Notify a task that the base of its increments is lost: its next part must be complete.
    Rebase(Task),
    /// Delete a file that no snapshot needs.
    Delete(String),
}

/// The coordinator of a job.
///
/// ```
/// use chandy_lamport::{Action, Coordinator, Event, KeyGroups, Part, Schedule, SnapshotId, Task};
///
/// let (task, id) = (Task { operator: 0, subtask: 0 }, SnapshotId(1));
/// let (schedule, groups) = (Schedule::every(100), KeyGroups::new(128).unwrap());
/// let mut coordinator = Coordinator::new(schedule, groups, [task], [], SnapshotId(0), 0);
/// coordinator.step(100, Event::Tick);
/// assert!(coordinator.actions().eq([Action::Initiate(id)]));
///
/// coordinator.step(101, Event::Acknowledged { task, id, part: Part::default() });
/// assert!(matches!(coordinator.actions().next(), Some(Action::Write { .. })));
/// // Sinks may commit only after the manifest is durable.
/// coordinator.step(102, Event::Written(id));
/// assert!(coordinator.actions().eq([Action::Completed(id)]));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    schedule: Schedule,
    groups: KeyGroups,
    notes: Option<Vec<u8>>,
    tasks: BTreeSet<Task>,
    next_id: u64,
    next_begin: Time,
    not_before: Time,
    in_progress: BTreeMap<SnapshotId, PendingSnapshot>,
    retained: VecDeque<Manifest>,
    /// Files that no retained snapshot uses, with the snapshots in progress that may still build on
    /// them.
    obsolete: BTreeMap<String, BTreeSet<SnapshotId>>,
    /// Snapshots that were aborted while the manifest was being written, with their files: the
    /// manifest may still appear.
    late: BTreeMap<SnapshotId, Vec<String>>,
    failures: u32,
    pending_actions: VecDeque<Action>,
}

/// A snapshot in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingSnapshot {
    deadline: Time,
    parts: BTreeMap<Task, Part>,
    /// All parts have arrived, and the manifest is being written.
    writing: Option<Manifest>,
}

impl Coordinator {
    /// Creates a coordinator for these tasks. `retained` are the snapshots in the storage, as
    /// [`recover`](crate::recover) found them; new ones get numbers after `last`, so that no file
    /// is written twice.
    #[must_use]
    pub fn new(
        schedule: Schedule,
        groups: KeyGroups,
        tasks: impl IntoIterator<Item = Task>,
        retained: impl IntoIterator<Item = Manifest>,
        last: SnapshotId,
        now: Time,
    ) -> Self {
        let mut retained: Vec<_> = retained.into_iter().collect();
        retained.sort_by_key(|manifest| manifest.id);
        let newest = retained.last().map_or(0, |manifest| manifest.id);
        Self {
            next_begin: now.saturating_add(schedule.interval),
            not_before: now,
            schedule,
            groups,
            notes: None,
            tasks: tasks.into_iter().collect(),
            next_id: newest.max(last.0).saturating_add(1),
            in_progress: BTreeMap::new(),
            retained: retained.into(),
            obsolete: BTreeMap::new(),
            late: BTreeMap::new(),
            failures: 0,
            pending_actions: VecDeque::new(),
        }
    }

    /// Adds notes to all manifests, for the program that resumes from them: see
    /// [`Manifest::to_bytes_with`].
    #[must_use]
    pub fn with_notes(self, notes: Vec<u8>) -> Self {
        Self {
            notes: Some(notes),
            ..self
        }
    }

    /// Processes an event. The resulting actions are in [`actions`](Self::actions).
    pub fn step(&mut self, now: Time, event: Event) {
        match event {
            Event::Tick => self.tick(now),
            Event::Trigger => self.begin(now),
            Event::Acknowledged { task, id, part } => self.acknowledged(now, task, id, part),
            Event::Declined(id) => self.abort_snapshot(now, id),
            Event::NotWritten(id) => {
                self.abort_snapshot(now, id);
                self.discard_late(id);
            }
            Event::Written(id) => self.written(now, id),
        }
    }

    /// The actions to execute, in this order.
    pub fn actions(&mut self) -> impl Iterator<Item = Action> + use<'_> {
        self.pending_actions.drain(..)
    }

    /// When [`Event::Tick`] is due.
    #[must_use]
    pub fn next_deadline(&self) -> Time {
        let timeouts = self
            .in_progress
            .values()
            .map(|gathering| gathering.deadline);
        timeouts.fold(self.next_begin.max(self.not_before), Time::min)
    }

    /// The snapshots in progress.
    pub fn in_progress(&self) -> impl Iterator<Item = SnapshotId> + '_ {
        self.in_progress.keys().copied()
    }

    /// The complete snapshots that are kept, the oldest first.
    pub fn retained(&self) -> impl Iterator<Item = &Manifest> {
        self.retained.iter()
    }

    /// Number of snapshots aborted since the last one was completed.
    #[must_use]
    pub fn failures(&self) -> u32 {
        self.failures
    }

    fn tick(&mut self, now: Time) {
        let late = |gathering: &PendingSnapshot| gathering.deadline <= now;
        let ids: Vec<_> = self
            .in_progress
            .iter()
            .filter(|(_, g)| late(g))
            .map(|(&id, _)| id)
            .collect();
        for id in ids {
            self.abort_snapshot(now, id);
        }
        if now >= self.next_begin && now >= self.not_before {
            self.next_begin = now.saturating_add(self.schedule.interval);
            self.begin(now);
        }
    }

    fn begin(&mut self, now: Time) {
        if self.in_progress.len() >= self.schedule.concurrent {
            return;
        }
        let id = SnapshotId(self.next_id);
        self.next_id += 1;
        let gathering = PendingSnapshot {
            deadline: now.saturating_add(self.schedule.timeout),
            parts: BTreeMap::new(),
            writing: None,
        };
        self.in_progress.insert(id, gathering);
        self.pending_actions.push_back(Action::Initiate(id));
    }

    fn acknowledged(&mut self, now: Time, task: Task, id: SnapshotId, part: Part) {
        if !self.tasks.contains(&task) {
            return;
        }
        let gone = self.builds_on_nothing(id, &part);
        let Some(gathering) = self.in_progress.get_mut(&id) else {
            return;
        };
        if gathering.writing.is_some() {
            return;
        }
        if gone {
            self.pending_actions.push_back(Action::Rebase(task));
            self.abort_snapshot(now, id);
            return;
        }
        for file in part.files() {
            if let Some(waiting) = self.obsolete.get_mut(&file.name) {
                waiting.insert(id);
            }
        }
        gathering.parts.insert(task, part);
        let half = broken!(self.schedule, CompleteAtHalf);
        let wanted = if half {
            self.tasks.len().div_ceil(2)
        } else {
            self.tasks.len()
        };
        if gathering.parts.len() < wanted {
            return;
        }
        let manifest = Manifest {
            id: id.0,
            key_groups: self.groups.count(),
            parts: gathering.parts.clone().into_iter().collect(),
        };
        let bytes = match &self.notes {
            Some(notes) => manifest.to_bytes_with(notes),
            None => manifest.to_bytes(),
        };
        gathering.writing = Some(manifest);
        if broken!(self.schedule, CommitEarly) {
            self.pending_actions.push_back(Action::Completed(id));
        }
        let name = Manifest::name(id);
        self.pending_actions
            .push_back(Action::Write { id, name, bytes });
    }

    /// Whether the part refers to a file of an earlier snapshot that is neither retained nor
    /// waiting to be deleted.
    fn builds_on_nothing(&self, id: SnapshotId, part: &Part) -> bool {
        let mut older = part.files().filter(|file| file.since != id.0);
        older.any(|file| !self.is_retained(&file.name) && !self.obsolete.contains_key(&file.name))
    }

    fn is_retained(&self, name: &str) -> bool {
        let mut files = self.retained.iter().flat_map(Manifest::files);
        files.any(|file| file.name == name)
    }

    fn written(&mut self, now: Time, id: SnapshotId) {
        let Some(manifest) = self.in_progress.get_mut(&id).and_then(|g| g.writing.take()) else {
            self.discard_late(id);
            return;
        };
        self.in_progress.remove(&id);
        self.failures = 0;
        self.not_before = now.saturating_add(self.schedule.pause);
        self.retained.push_back(manifest);
        self.pending_actions.push_back(Action::Completed(id));
        let subsumed: Vec<_> = self.in_progress.range(..id).map(|(&id, _)| id).collect();
        for older in subsumed {
            self.drop_pending(older);
        }
        while self.retained.len() > self.schedule.retained.max(1) {
            self.expire();
        }
        self.delete_obsolete(id);
    }

    /// The manifest is deleted first, so that it never exists without its files.
    fn expire(&mut self) {
        let Some(oldest) = self.retained.pop_front() else {
            return;
        };
        let name = Manifest::name(SnapshotId(oldest.id));
        self.pending_actions.push_back(Action::Delete(name));
        self.mark_obsolete(oldest.files().map(|file| file.name.clone()));
    }

    /// Marks files for deletion, once no snapshot in progress can build on them.
    fn mark_obsolete(&mut self, names: impl Iterator<Item = String>) {
        let in_progress: BTreeSet<_> = self.in_progress.keys().copied().collect();
        for name in names {
            self.obsolete.entry(name).or_default().extend(&in_progress);
        }
    }

    fn abort_snapshot(&mut self, now: Time, id: SnapshotId) {
        if self.in_progress.contains_key(&id) {
            self.failures = self.failures.saturating_add(1);
            self.not_before = now.saturating_add(self.schedule.pause);
            self.drop_pending(id);
            self.delete_obsolete(id);
        }
    }

    fn drop_pending(&mut self, id: SnapshotId) {
        if let Some(gathering) = self.in_progress.remove(&id) {
            self.pending_actions.push_back(Action::Abort(id));
            let parts = gathering.parts.into_values();
            let files: Vec<_> = parts.flat_map(own_files(id)).collect();
            if gathering.writing.is_some() {
                self.late.insert(id, files);
            } else {
                self.mark_obsolete(files.into_iter());
            }
        }
    }

    /// No task was notified that the snapshot is complete. Its manifest must not exist without its
    /// files.
    fn discard_late(&mut self, id: SnapshotId) {
        if let Some(files) = self.late.remove(&id) {
            self.pending_actions
                .push_back(Action::Delete(Manifest::name(id)));
            self.mark_obsolete(files.into_iter());
            self.delete_obsolete(id);
        }
    }

    fn delete_obsolete(&mut self, over: SnapshotId) {
        let mut obsolete = core::mem::take(&mut self.obsolete);
        obsolete.retain(|name, waiting| {
            waiting.remove(&over);
            waiting.retain(|id| self.in_progress.contains_key(id));
            let needed = self.is_retained(name) && !broken!(self.schedule, DeleteShared);
            if needed {
                return false;
            }
            if waiting.is_empty() {
                self.pending_actions.push_back(Action::Delete(name.clone()));
            }
            !waiting.is_empty()
        });
        self.obsolete = obsolete;
    }
}

fn own_files(id: SnapshotId) -> impl Fn(Part) -> Vec<String> {
    move |part| {
        let files = part.files().filter(|file| file.since == id.0);
        files.map(|file| file.name.clone()).collect()
    }
}
