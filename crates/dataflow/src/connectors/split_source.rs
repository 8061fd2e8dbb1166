//! Sources that list their splits, which the runtime assigns to tasks.
//!
//! A split's name is a key, and its position is keyed state. The task that owns the key reads the
//! split, so tasks need no coordination, and a rescale moves positions like any other state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use chandy_lamport::state::stable_hash;
use chandy_lamport::{Channel, SnapshotId};
use serde::{Deserialize, Serialize};

use crate::body::message::{Message, from_bytes, to_bytes};
use crate::body::metrics::TaskLabels;
use crate::body::ports::Ports;
use crate::body::push::Push;
use crate::body::{
    Body, CapturedState, Emitter, KeyedState, Poll, RestoredState, TaskInfo, split_position,
};
use crate::connectors::source::{
    check_labels, labelled_cursor, signal_end, signal_idleness, strip_labels,
};
use crate::operators::keyed::ManagedState;
use crate::time::split::Split;
use crate::{Backend, RestoreError, Source, TaskError, Time};

/// An input that consists of splits, such as the files of a directory. Add it to a job with
/// [`Program::split_source`](crate::Program::split_source).
///
/// Each split is read once, by one task. It holds back the task's watermark from the time when it
/// is listed until it ends, even while it has no records.
pub trait SplitSource: Send {
    /// The source that reads one split.
    type Reader: Source;

    /// Returns the name and the version of each split that exists now. Every task calls this.
    ///
    /// The version describes the contents of a split, and the job fails if it changes. A split that
    /// may grow has a constant version. The job also fails if a split vanishes before it has ended.
    ///
    /// # Errors
    ///
    /// Fails if the input is unavailable.
    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError>;

    /// Opens a split at its beginning. The runtime may drop the reader after any read, and
    /// [seek](Source::seek) to its cursor in a new one.
    ///
    /// # Errors
    ///
    /// Fails if the split is unavailable.
    fn open(&mut self, name: &str) -> Result<Self::Reader, TaskError>;

    /// Returns the time between two listings, if the source waits for new splits and never ends.
    /// The unit is milliseconds, or steps under [`Local`](crate::Local). `MicroBatch` lists the
    /// splits for each batch.
    fn listing_interval(&self) -> Option<Time> {
        None
    }

    /// Returns whether a split that vanishes before its end is skipped, instead of failing the job.
    fn skips_vanished(&self) -> bool {
        false
    }

    /// Returns whether the splits are logs that grow, such as the partitions of a topic. A task
    /// then opens all its readers before it reads one, and keeps them open. A split that has ended
    /// is continued by the next run, and a task without splits does not hold back the watermark.
    fn has_growing_splits(&self) -> bool {
        false
    }

    /// Returns whether a split ends where it ended when it was opened, and its cursor does not keep
    /// that end. `MicroBatch` refuses such a source, because it opens the splits for each batch.
    fn has_moving_ends(&self) -> bool {
        false
    }

    /// Returns the cursors at which a job without a snapshot begins. These splits have the empty
    /// version. All other splits are read from their beginning.
    ///
    /// # Errors
    ///
    /// Fails if the input is unavailable.
    fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError> {
        Ok(BTreeMap::new())
    }

    /// Divides the cursor of a task of [`Program::source`](crate::Program::source) into cursors of
    /// splits with the empty version, so that this source can replace that one in a job. Returns
    /// `None` if it does not know the [format](Source::cursor_format).
    ///
    /// # Errors
    ///
    /// Fails if the cursor belongs to another input.
    fn divide_cursor(
        &mut self,
        _format: Option<&str>,
        _cursor: &[u8],
    ) -> Result<Option<BTreeMap<String, Vec<u8>>>, TaskError> {
        Ok(None)
    }

    /// Reports the cursors that a completed snapshot holds for the task's growing splits, for
    /// example to publish them for monitors. A cursor may be reported several times, or not at all.
    fn snapshot_completed(&mut self, _cursors: &BTreeMap<String, Vec<u8>>) {}
}

/// The keyed state of a split. It outlives the split, which would otherwise be read again.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredSplit {
    version: String,
    has_ended: bool,
    /// The position at which a new reader continues, if the split has been read before.
    cursor: Option<Vec<u8>>,
    /// The number of the task's last read of this split.
    last_read: u64,
    time: Split,
}

/// A split that has not ended.
struct ActiveSplit<R: Source> {
    name: String,
    reader: Option<R>,
    /// A record that was read to see whether the split has ended, and the position before it.
    peeked: Option<(R::Item, Vec<u8>)>,
    /// The position at which a new reader continues.
    cursor: Option<Vec<u8>>,
    last_read: u64,
    /// Whether the last read found that the split has no more records for now.
    is_drained: bool,
}

impl<R: Source> ActiveSplit<R> {
    /// Returns the position after the records that were emitted.
    fn position(&self) -> Option<Vec<u8>> {
        match (&self.peeked, &self.reader) {
            (Some((_, cursor)), _) => Some(cursor.clone()),
            (None, Some(reader)) => Some(labelled_cursor(reader)),
            (None, None) => self.cursor.clone(),
        }
    }
}

/// The cursor of each split, by its name.
type Cursors = BTreeMap<String, Vec<u8>>;

type Item<S> = <<S as SplitSource>::Reader as Source>::Item;

/// The task of a [`SplitSource`].
pub(crate) struct SplitBody<S: SplitSource> {
    source: S,
    info: TaskInfo,
    ports: Ports,
    batch: usize,
    head: Box<dyn Push<Item<S>>>,
    stored: ManagedState<String, StoredSplit>,
    /// The version of each split that the task knows, including those that have ended.
    versions: BTreeMap<String, String>,
    /// The splits that have ended, by the number of their last read.
    ended: BTreeSet<(u64, String)>,
    /// The splits that have not ended, by an ID that is valid only within this task and run.
    active: BTreeMap<u32, ActiveSplit<S::Reader>>,
    /// The event time of each active split. The operator that generates watermarks updates it.
    times: BTreeMap<u32, Split>,
    /// The latest event time of the splits that have ended. It counts while no split is active.
    ended_time: Split,
    reads: u64,
    listed_at: Option<Time>,
    /// Whether the job has no snapshot, and the task has not stored its first cursors yet.
    is_new: bool,
    /// The cursors of the growing splits in each snapshot that is not yet complete.
    captured: BTreeMap<SnapshotId, Cursors>,
    has_ended: bool,
}

impl<S: SplitSource<Reader: Source<Item: Send>>> SplitBody<S> {
    pub(crate) fn new(
        source: S,
        info: &TaskInfo,
        ports: &Ports,
        batch: usize,
        head: Box<dyn Push<Item<S>>>,
    ) -> Self {
        // The names are in memory anyway. State on disk would also write no file for a task without
        // splits, which would then look like the task of a new job.
        let in_memory = TaskInfo {
            backend: Backend::default(),
            ..info.clone()
        };
        Self {
            source,
            info: info.clone(),
            ports: ports.clone(),
            batch,
            head,
            stored: ManagedState::new(&in_memory, &ports.operator),
            versions: BTreeMap::new(),
            ended: BTreeSet::new(),
            active: BTreeMap::new(),
            times: BTreeMap::new(),
            ended_time: Split::default(),
            reads: 0,
            listed_at: None,
            is_new: false,
            captured: BTreeMap::new(),
            has_ended: false,
        }
    }

    /// Checks that the task's splits are unchanged, and adds its new ones if `adds_new` is set.
    fn list(&mut self, adds_new: bool) -> Result<(), TaskError> {
        let listed = self.source.list()?;
        let active = self.active.iter();
        let vanished = active.filter(|(_, split)| !listed.contains_key(&split.name));
        for id in Vec::from_iter(vanished.map(|(id, _)| *id)) {
            // Without any split, the whole input may be missing.
            if !self.source.skips_vanished() || listed.is_empty() {
                let text = "it has vanished before it was read to its end. Put it back, or let \
                            the source skip it";
                return Err(self.split_error(&self.active[&id].name, text));
            }
            TaskLabels::new(&self.ports).skipped_splits().increment(1);
            self.end_split(id)?;
        }
        self.forget_deleted(&listed)?;
        for (name, version) in listed {
            match self.versions.get(&name) {
                Some(known) if *known != version => {
                    let text = format!(
                        "it has changed from \"{known}\" to \"{version}\". Undo the change, and \
                         add new records under a new name"
                    );
                    return Err(self.split_error(&name, &text));
                }
                None if adds_new => self.add_if_own(name, version, None)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Forgets all but the latest of the splits that have ended and are no longer listed.
    fn forget_deleted(&mut self, listed: &BTreeMap<String, String>) -> Result<(), TaskError> {
        // An input that is only missing, such as an unmounted directory, must not be read again.
        if listed.is_empty() {
            return Ok(());
        }
        let ended = self.ended.iter().rev();
        let deleted = ended.filter(|(_, name)| !listed.contains_key(name));
        for split in Vec::from_iter(deleted.skip(DELETED_SPLITS_MAX).cloned()) {
            self.ended.remove(&split);
            self.versions.remove(&split.1);
            self.stored.table.remove(&split.1)?;
        }
        Ok(())
    }

    fn add_if_own(
        &mut self,
        name: String,
        version: String,
        cursor: Option<Vec<u8>>,
    ) -> Result<(), TaskError> {
        let group = self.info.key_groups.of_hash(stable_hash(&name));
        if self.info.groups.contains(&group) {
            let split = StoredSplit {
                version,
                cursor,
                ..StoredSplit::default()
            };
            self.stored.table.update(&name, || split.clone(), |_| {})?;
            self.add(name, split);
        }
        Ok(())
    }

    /// Adds the splits at which a new job begins. This precedes the first read and the first
    /// snapshot, after which a split without a cursor is read from its beginning.
    fn begin(&mut self) -> Result<(), TaskError> {
        if std::mem::take(&mut self.is_new) {
            for (name, cursor) in self.source.first_cursors()? {
                self.add_if_own(name, String::new(), Some(cursor))?;
            }
        }
        Ok(())
    }

    /// Continues from the cursors of a source whose tasks divided the input themselves.
    fn inherit(&mut self, stored: &[u8]) -> Result<(), TaskError> {
        let refusal = TaskError::from(RestoreError::Schema {
            operator: self.ports.operator.clone(),
            field: "cursor".into(),
            reason: "it was written for a task, and the source now lists splits".into(),
        });
        let Some(cursors) = stored.strip_prefix(TASK_CURSORS_MARK) else {
            return Err(refusal);
        };
        let mut splits = Cursors::new();
        for stored in from_bytes::<Vec<Vec<u8>>>(cursors)? {
            let (format, cursor) = strip_labels(&stored)?;
            let Some(cursors) = self.source.divide_cursor(format, cursor)? else {
                return Err(refusal);
            };
            for (name, cursor) in cursors {
                if splits.insert(name.clone(), cursor).is_some() {
                    let text = "several tasks have read it. Start the job anew";
                    return Err(self.split_error(&name, text));
                }
            }
        }
        // The earlier source may not have looked at its input yet.
        self.is_new = splits.is_empty();
        let mut splits = splits.into_iter();
        splits.try_for_each(|(name, cursor)| self.add_if_own(name, String::new(), Some(cursor)))
    }

    fn split_error(&self, name: &str, text: &str) -> TaskError {
        let what = format!("reading split {name} of source \"{}\"", self.ports.operator);
        TaskError::io(what)(io::Error::new(io::ErrorKind::InvalidData, text))
    }

    fn add(&mut self, name: String, split: StoredSplit) {
        self.versions.insert(name.clone(), split.version);
        self.reads = self.reads.max(split.last_read);
        if split.has_ended {
            self.ended.insert((split.last_read, name));
            return self.note_ended_time(split.time);
        }
        let id = self.active.last_key_value().map_or(NO_SPLIT, |(id, _)| *id) + 1;
        self.times.insert(id, split.time);
        let split = ActiveSplit {
            name,
            reader: None,
            peeked: None,
            cursor: split.cursor,
            last_read: split.last_read,
            is_drained: false,
        };
        self.active.insert(id, split);
    }

    fn note_ended_time(&mut self, time: Split) {
        if time.latest_seen() > self.ended_time.latest_seen() {
            self.ended_time = time;
        }
    }

    /// Opens the reader of a split, unless it is open.
    fn open_reader(&mut self, id: u32) -> Result<(), TaskError> {
        let split = self.active.get_mut(&id).expect("the split is active");
        if split.reader.is_none() {
            let reader = split.reader.insert(self.source.open(&split.name)?);
            self.ports.check_windows_can_fire(reader.is_unbounded())?;
            if let Some(cursor) = &split.cursor {
                reader.seek(check_labels(cursor, reader, &self.ports.operator)?)?;
            }
        }
        Ok(())
    }

    /// Opens the readers of all growing splits, and tells the operators if there are none.
    fn open_growing_splits(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        for id in Vec::from_iter(self.active.keys().copied()) {
            self.open_reader(id)?;
        }
        signal_idleness(&mut *self.head, self.active.is_empty(), out)
    }

    /// Returns the cursors of the growing splits, without their labels.
    fn growing_cursors(&self) -> Result<Cursors, TaskError> {
        let mut cursors = Cursors::new();
        for split in self.active.values() {
            if let Some(position) = split.position() {
                cursors.insert(split.name.clone(), strip_labels(&position)?.1.to_vec());
            }
        }
        Ok(cursors)
    }

    /// Reads one batch of a split, and returns whether the split has ended. That is known with its
    /// last record, so the split can be deleted as soon as that record is in a snapshot.
    fn read(&mut self, id: u32, records: &mut Vec<Item<S>>) -> Result<bool, TaskError> {
        let is_growing = self.source.has_growing_splits();
        self.open_reader(id)?;
        let split = self.active.get_mut(&id).expect("the split is active");
        let reader = split.reader.as_mut().expect("it was just opened");
        let peeked = split.peeked.take().map(|(record, _)| record);
        let mut poll = match self.batch - usize::from(peeked.is_some()) {
            0 => Poll::Emitted,
            room => reader.read(records, room)?,
        };
        records.splice(..0, peeked);
        let mut has_ended = poll == Poll::Ended && records.is_empty();
        if !is_growing && !records.is_empty() {
            let (cursor, mut next) = (labelled_cursor(reader), Vec::new());
            poll = reader.read(&mut next, 1)?;
            split.peeked = next.pop().map(|record| (record, cursor));
            has_ended = poll == Poll::Ended && split.peeked.is_none();
        }
        self.reads += 1;
        split.last_read = self.reads;
        split.is_drained = records.is_empty() && reader.delayed_splits().is_empty();
        Ok(has_ended)
    }

    /// Closes the reader of a split if too many are open.
    fn limit_readers(&mut self, id: u32) {
        let open = self.active.values().filter(|split| split.reader.is_some());
        if !self.source.has_growing_splits()
            && open.count() > READERS_MAX
            && let Some(split) = self.active.get_mut(&id)
        {
            split.cursor = split.position();
            (split.reader, split.peeked) = (None, None);
        }
    }

    fn end_split(&mut self, id: u32) -> Result<(), TaskError> {
        let split = self.active.remove(&id).expect("the split is active");
        let time = self.times.remove(&id).unwrap_or_default();
        let table = &mut self.stored.table;
        table.update(&split.name, StoredSplit::default, |stored| {
            (stored.has_ended, stored.cursor) = (true, None);
            stored.last_read = split.last_read;
            stored.time = Split {
                latest: time.latest,
                read_at: time.read_at,
                ..Split::default()
            };
        })?;
        self.ended.insert((split.last_read, split.name));
        self.note_ended_time(time);
        Ok(())
    }

    /// Calls the task's operators, and lends them the event times of the splits.
    fn push(
        &mut self,
        out: &mut Emitter,
        call: impl FnOnce(&mut dyn Push<Item<S>>, &mut Emitter) -> Result<(), TaskError>,
    ) -> Result<(), TaskError> {
        // A split that only waits for its turn or for its server must not become idle.
        for (split, time) in self.active.values().zip(self.times.values_mut()) {
            if !split.is_drained {
                time.restart_idle_timer();
            }
        }
        if self.active.is_empty() {
            let time = std::mem::take(&mut self.ended_time);
            self.times.insert(NO_SPLIT, time);
        }
        out.split_times = Some(std::mem::take(&mut self.times));
        let result = call(&mut *self.head, out);
        self.times = out.split_times.take().unwrap_or_default();
        if let Some(time) = self.times.remove(&NO_SPLIT) {
            self.ended_time = time;
        }
        result
    }
}

impl<S: SplitSource<Reader: Source<Item: Send>>> Body for SplitBody<S> {
    fn message(&mut self, _: Channel, _: Message, _: &mut Emitter) -> Result<(), TaskError> {
        Err(TaskError::Type)
    }

    fn poll(&mut self, out: &mut Emitter) -> Result<Poll, TaskError> {
        if self.has_ended {
            return Ok(Poll::Ended);
        }
        let interval = self.source.listing_interval();
        let is_due = |at: Time| interval.is_some_and(|time| out.now.saturating_sub(at) >= time);
        if self.listed_at.is_none_or(is_due) {
            self.begin()?;
            self.list(interval.is_some() || !out.continues_run)?;
            self.listed_at = Some(out.now);
            if self.source.has_growing_splits() {
                self.open_growing_splits(out)?;
            }
        }
        // Read the split that holds back the watermark first, so that windows close early. Without
        // event time, the splits take turns.
        let splits = self.active.iter().zip(self.times.values());
        let rank = splits.map(|((id, split), time)| (time.latest_seen(), split.last_read, *id));
        let mut order: Vec<_> = rank.collect();
        order.sort_unstable();
        let mut records = Vec::with_capacity(self.batch);
        let mut ended = 0;
        for &(_, _, id) in &order {
            let has_ended = self.read(id, &mut records)?;
            if has_ended && records.is_empty() {
                ended += 1;
                // A growing split keeps its cursor and its hold on the watermark for the next run.
                if !self.source.has_growing_splits() {
                    self.end_split(id)?;
                }
                continue;
            }
            self.limit_readers(id);
            if !records.is_empty() {
                out.splits = vec![id];
                self.push(out, |head, out| head.batch(records, out))?;
                if has_ended {
                    self.end_split(id)?;
                    self.idle(out)?;
                }
                return Ok(Poll::Emitted);
            }
        }
        if self.active.len() < order.len() {
            // The splits that have ended no longer hold back the watermark.
            self.idle(out)?;
        }
        if interval.is_some() || ended < order.len() {
            return Ok(Poll::Idle);
        }
        self.has_ended = true;
        let pauses = self.ports.pauses_at_end;
        self.push(out, |head, out| signal_end(head, pauses, out))?;
        Ok(Poll::Ended)
    }

    fn poll_again(&mut self, _: usize, _: &mut Emitter) -> Result<Poll, TaskError> {
        Err(replicas_refused())
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        // Before the first listing, the task does not know which splits hold back the watermark.
        if self.listed_at.is_none() {
            return Ok(());
        }
        self.push(out, |head, out| head.idle(out))
    }

    fn ended(&mut self, _: Channel, _: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    fn capture(&mut self, id: SnapshotId) -> Result<CapturedState, TaskError> {
        self.begin()?;
        if self.source.has_growing_splits() {
            self.captured.insert(id, self.growing_cursors()?);
        }
        for (split, time) in self.active.values().zip(self.times.values()) {
            let table = &mut self.stored.table;
            table.update(&split.name, StoredSplit::default, |stored| {
                stored.cursor = split.position();
                (stored.last_read, stored.time) = (split.last_read, time.clone());
            })?;
        }
        let mut captured = CapturedState::default();
        self.head.capture(id, &mut captured)?;
        // The event times are stored with the splits. A position of the task would prevent a
        // rescale.
        captured.extra.clear();
        Ok(captured)
    }

    fn state(&mut self) -> Option<&mut dyn KeyedState> {
        Some(&mut self.stored)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        let is_unbounded = self.source.listing_interval().is_some();
        self.ports.check_windows_can_fire(is_unbounded)?;
        self.ports.claim_share(None)?;
        if from.detached && self.source.has_moving_ends() {
            let text = "each batch would find new ends. Use another runtime, or a source that \
                        follows its input or keeps its ends";
            let what = format!("starting source \"{}\" in batches", self.ports.operator);
            return Err(TaskError::io(what)(io::Error::new(
                io::ErrorKind::Unsupported,
                text,
            )));
        }
        self.stored.restore(from)?;
        let mut splits = BTreeMap::new();
        let table = &mut self.stored.table;
        table.for_each(|name, split| _ = splits.insert(name.clone(), split.clone()))?;
        for (name, split) in splits {
            self.add(name, split);
        }
        let inherited = from.cursors.iter().find(|cursor| !cursor.is_empty());
        self.is_new = from.state.is_empty() && inherited.is_none();
        inherited.map_or(Ok(()), |cursors| self.inherit(cursors))?;
        // `MicroBatch` does not tell a source that a snapshot is complete, but restores it.
        if from.detached && self.source.has_growing_splits() {
            self.source.snapshot_completed(&self.growing_cursors()?);
        }
        self.head.restore(from)
    }

    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError> {
        self.stored.completed(id);
        if let Some(cursors) = self.captured.get(&id) {
            self.source.snapshot_completed(cursors);
        }
        self.captured.retain(|other, _| *other > id);
        self.head.completed(id)
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        self.head.finish()
    }
}

/// Combines the positions of all tasks of a source, for a task of the [`SplitSource`] that replaces
/// it. The result exists only during a restore.
pub(crate) fn combine_task_cursors<'a>(positions: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let cursors = Vec::from_iter(positions.map(|position| split_position(position).0));
    [TASK_CURSORS_MARK, &to_bytes(&cursors)].concat()
}

pub(crate) fn replicas_refused() -> TaskError {
    let text = "they may list different splits. Use Program::source, or another runtime";
    TaskError::io("starting replicas")(io::Error::new(io::ErrorKind::Unsupported, text))
}

/// The ID under which a task without active splits reports its event time.
const NO_SPLIT: u32 = 0;
/// The number of readers that a task keeps open between reads.
const READERS_MAX: usize = 64;
/// The number of deleted splits that a task remembers, so that they are not read again if they
/// return.
const DELETED_SPLITS_MAX: usize = 4_096;
const TASK_CURSORS_MARK: &[u8] = b"\0cursors of tasks\x01";
