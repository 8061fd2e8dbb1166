//! The task of a [`SplitSource`], which reads the splits that the lister gives it.
//!
//! The task owns the event times of its splits, and lends them to the operator that generates
//! watermarks. The splits that have not been listed yet count as one more split, whose time is the
//! [floor](Listing::floor) of the last listing. A task without work thus follows the others, and a
//! busy one cannot overtake a split that a listing has missed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use chandy_lamport::state::stable_hash;
use chandy_lamport::{Channel, SnapshotId};

use super::active::{ActiveSplit, ActiveSplits, UNLISTED};
use super::stored::{LISTING_KEY, StoredSplit, TASK_CURSORS_MARK};
use super::{SplitSource, awaits_finite_splits, replicas_refused};
use crate::body::message::{Message, from_bytes};
use crate::body::metrics::TaskLabels;
use crate::body::ports::Ports;
use crate::body::push::Push;
use crate::body::{Body, CapturedState, Emitter, KeyedState, Poll, RestoredState, TaskInfo};
use crate::connectors::source::{
    check_labels, labelled_cursor, signal_end, signal_idleness, strip_labels,
};
use crate::connectors::transactional::RESTORED;
use crate::input::SharedInput;
use crate::input::lister::{Lister, Listing, RestoredSplits, Tasks};
use crate::input::recognition::{SplitIdentity, is_in_place, is_unchanged, split_error};
use crate::operators::keyed::ManagedState;
use crate::time::split::{ENDED, Split};
use crate::{Backend, RestoreError, Source, TaskError};

/// The cursor of each split, by its name.
type Cursors = BTreeMap<String, Vec<u8>>;

type Item<S> = <<S as SplitSource>::Reader as Source>::Item;

pub(crate) struct SplitBody<S: SplitSource> {
    source: S,
    tasks: Tasks,
    ports: Ports,
    batch: usize,
    head: Box<dyn Push<Item<S>>>,
    shared: Arc<SharedInput>,
    stored: ManagedState<String, StoredSplit>,
    /// Each split of the task by its key, including those that have ended.
    known: BTreeMap<String, SplitIdentity>,
    active: ActiveSplits<S::Reader>,
    open_readers: usize,
    /// The latest event time of the splits that have ended.
    ended_time: Split,
    /// The event time of the splits that have not been listed yet.
    unlisted_time: Split,
    reads: u64,
    /// The number of the last listing that the task has applied, or 0.
    listing: u64,
    /// Whether `source` has been asked for its splits since that listing.
    has_listed_itself: bool,
    /// The cursors of the growing splits in each snapshot that is not yet complete.
    captured: BTreeMap<SnapshotId, Cursors>,
    /// The keys of the splits that have ended but are not reported as finished yet, each with the
    /// first snapshot that holds its end.
    unfinished: BTreeMap<String, Option<SnapshotId>>,
    /// Whether an earlier run has ended without a pause, and no record has been read since.
    follows_end: bool,
    has_ended: bool,
}

impl<S: SplitSource<Reader: Source<Item: Send>> + Clone + 'static> SplitBody<S> {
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
        let shared = ports.shared_input();
        Self {
            source,
            tasks: Tasks {
                count: info.tasks,
                key_groups: info.key_groups,
                alone: (shared.is_none() && info.tasks > 1).then_some(info.subtask),
            },
            ports: ports.clone(),
            batch,
            head,
            shared: shared.cloned().unwrap_or_default(),
            stored: ManagedState::new(&in_memory, &ports.operator),
            known: BTreeMap::new(),
            active: ActiveSplits::new(),
            open_readers: 0,
            ended_time: Split::default(),
            unlisted_time: Split::default(),
            reads: 0,
            listing: 0,
            has_listed_itself: false,
            captured: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            follows_end: false,
            has_ended: false,
        }
    }

    /// Loads the task's splits, and returns what the lister must know of them.
    fn restore_splits(&mut self, from: &RestoredState<'_>) -> Result<RestoredSplits, TaskError> {
        self.stored.restore(from)?;
        let mut entries = BTreeMap::new();
        let table = &mut self.stored.table;
        table.for_each(|key, split| _ = entries.insert(key.clone(), split.clone()))?;
        let mut last_serials = Vec::new();
        let mut was_running = false;
        for (key, mut split) in entries {
            if key.starts_with(LISTING_KEY) {
                // After a rescale, the task may have the entries of several tasks.
                last_serials.push(split.serial);
                was_running |= !split.has_ended;
                self.stored.table.remove(&key)?;
                continue;
            }
            if self.tasks.alone.is_some() && split.serial > 0 {
                let text = "the tasks of the earlier run shared a lister. Create them with \
                            task::create_tasks";
                return Err(self.split_error(&split.identity(&key).name, text));
            }
            if split
                .is_growing
                .is_some_and(|it| it != self.source.has_growing_splits())
            {
                return Err(TaskError::from(RestoreError::Schema {
                    operator: self.ports.operator.clone(),
                    field: "splits".into(),
                    reason: "they belong to another kind of source".into(),
                }));
            }
            if let Some(clock) = &self.ports.clock {
                let last = clock.max_timestamp();
                split.time.latest = split.time.latest.filter(|latest| *latest <= last);
            }
            self.add(key, split);
        }
        let is_new = match from.cursors.iter().find(|cursor| !cursor.is_empty()) {
            Some(cursors) => !self.inherit(cursors)?,
            None => from.state.is_empty(),
        };
        Ok(RestoredSplits {
            is_new,
            has_ended: (!last_serials.is_empty()).then_some(!was_running),
            last_serial: last_serials.into_iter().min(),
            splits: self.known.clone(),
        })
    }

    /// Continues from the cursors of a source whose tasks divided the input themselves. Returns
    /// whether that source had looked at its input.
    fn inherit(&mut self, stored: &[u8]) -> Result<bool, TaskError> {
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
        let has_begun = !splits.is_empty();
        splits.retain(|name, _| self.tasks.owner(name) == self.ports.subtask());
        for (name, cursor) in splits {
            let identity = SplitIdentity {
                name: name.clone(),
                ..SplitIdentity::default()
            };
            self.add_new(name, identity, Some(cursor))?;
        }
        Ok(has_begun)
    }

    /// Adds the task's new splits, and drops those that are gone.
    fn apply(&mut self, listing: &Listing) -> Result<(), TaskError> {
        let subtask = self.ports.subtask();
        for (key, listed) in listing.splits.iter().filter(|(_, it)| it.task == subtask) {
            match self.known.get(key) {
                Some(known) if *known == listed.identity => {}
                Some(_) => self.update_identity(key, &listed.identity)?,
                None => {
                    let cursor = listed.first_cursor.clone();
                    self.add_new(key.clone(), listed.identity.clone(), cursor)?;
                    self.unlisted_time.restart_idle_timer();
                }
            }
        }
        self.end_vanished(listing)?;
        self.unfinished.retain(|key, _| listing.is_present(key));
        let is_forgotten = |key: &&String| !listing.splits.contains_key(*key);
        for key in Vec::from_iter(self.known.keys().filter(is_forgotten).cloned()) {
            self.known.remove(&key);
            self.stored.table.remove(&key)?;
        }
        if let Some(key) = self.tasks.key_for(subtask, LISTING_KEY) {
            let table = &mut self.stored.table;
            table.update(&key, StoredSplit::default, |stored| {
                stored.serial = listing.last_serial;
            })?;
        }
        // A new floor shows that another task has read records. From one batch to the next, the new
        // label restarts the timer.
        if self.unlisted_time.advance_to(listing.floor) && self.listing > 0 {
            self.unlisted_time.restart_idle_timer();
        }
        self.unlisted_time.label = Some(stable_hash(&self.unlisted_time.latest));
        self.unlisted_time.is_drained = true;
        if self.listing == 0 {
            self.follows_end = listing.follows_end;
        }
        self.listing = listing.number;
        self.has_listed_itself = false;
        Ok(())
    }

    /// Follows a split that has been renamed or copied, or has grown.
    fn update_identity(&mut self, key: &String, new: &SplitIdentity) -> Result<(), TaskError> {
        let old = self.known.insert(key.clone(), new.clone());
        let fingerprints = old.and_then(|old| old.fingerprint).zip(new.fingerprint);
        let has_grown = fingerprints.is_some_and(|(old, new)| new.length > old.length);
        let table = &mut self.stored.table;
        let resumed = table.update(key, StoredSplit::default, |stored| {
            stored.set_identity(new.clone());
            let must_resume = has_grown && std::mem::take(&mut stored.has_ended);
            stored.is_finished &= !must_resume;
            must_resume.then(|| stored.clone())
        })?;
        let Some(mut resumed) = resumed else {
            return Ok(());
        };
        if resumed.cursor.is_none() {
            let text = "it has grown, and the position at which it had ended is not known. Move \
                        it away, and deliver its new lines in another file";
            return Err(self.split_error(&new.name, text));
        }
        self.unfinished.remove(key);
        resumed.time.resumed_name = Some(new.name.clone());
        self.add(key.clone(), resumed);
        self.unlisted_time.restart_idle_timer();
        Ok(())
    }

    fn end_vanished(&mut self, listing: &Listing) -> Result<(), TaskError> {
        let active = self.active.iter();
        let vanished = active.filter(|(_, split)| !listing.is_present(&split.key));
        let vanished = Vec::from_iter(vanished.map(|(id, split)| (id, split.key.clone())));
        // Without any split, the whole input may be missing.
        let has_splits = listing.splits.values().any(|split| split.is_present);
        for (id, key) in vanished {
            if self.source.has_growing_splits() && !self.source.skips_vanished() {
                let text = "it no longer exists, so the input was recreated or is another one. \
                            Start the job anew";
                return Err(self.split_error(&self.known[&key].name, text));
            }
            if !self.source.skips_vanished() || !has_splits {
                let text = "it has vanished before it was read to its end. Put it back, or let \
                            the source skip it";
                return Err(self.split_error(&self.known[&key].name, text));
            }
            let name = &self.known[&key].name;
            log::warn!("{name} has vanished, so its unread records are skipped");
            TaskLabels::new(&self.ports).skipped_splits().increment(1);
            self.end_split(id)?;
        }
        Ok(())
    }

    fn add_new(
        &mut self,
        key: String,
        identity: SplitIdentity,
        cursor: Option<Vec<u8>>,
    ) -> Result<(), TaskError> {
        let mut split = StoredSplit::default();
        split.set_identity(identity);
        split.cursor = cursor;
        split.is_growing = Some(self.source.has_growing_splits());
        self.stored.table.update(&key, || split.clone(), |_| {})?;
        self.add(key, split);
        Ok(())
    }

    fn add(&mut self, key: String, split: StoredSplit) {
        self.known.insert(key.clone(), split.identity(&key));
        self.reads = self.reads.max(split.last_read);
        self.report(&split.time);
        if split.has_ended {
            if !split.is_finished {
                self.unfinished.insert(key, Some(RESTORED));
            }
            return self.note_ended_time(split.time);
        }
        let time = Split {
            label: Some(stable_hash(&key)),
            ..split.time
        };
        let gauge = || TaskLabels::new(&self.ports).holds_watermark(&self.known[&key].name);
        self.active.insert(ActiveSplit {
            holds_watermark: split.has_gauge.then(gauge),
            key,
            reader: None,
            peeked: None,
            cursor: split.cursor,
            last_read: split.last_read,
            time,
        });
    }

    fn split_error(&self, name: &str, text: &str) -> TaskError {
        split_error(&self.ports.operator, name, text)
    }

    fn note_ended_time(&mut self, time: Split) {
        if time.latest_seen() > self.ended_time.latest_seen() {
            self.ended_time = Split {
                label: None,
                ..time
            };
        }
    }

    /// Tells the lister and the other tasks how far a split has been read.
    fn report(&self, time: &Split) {
        let mut progress = self.shared.progress();
        progress.latest = progress.latest.max(time.latest_record());
    }

    /// Opens the reader of a split, unless it is open.
    fn open_reader(&mut self, id: u32) -> Result<(), TaskError> {
        let split = self.active.get_mut(id);
        if split.reader.is_some() {
            return Ok(());
        }
        // The lister has another clone of the source. This one may open only what it has listed.
        if !std::mem::replace(&mut self.has_listed_itself, true) {
            self.source.list()?;
        }
        let reader = self.source.open(&self.known[&split.key].name)?;
        let reader = split.reader.insert(reader);
        self.open_readers += 1;
        self.ports.declare_unbounded(reader.is_unbounded())?;
        if let Some(cursor) = &split.cursor {
            reader.seek(check_labels(cursor, reader, &self.ports.operator)?)?;
        }
        Ok(())
    }

    /// Opens the readers of all growing splits, and tells the operators if there are none.
    fn open_growing_splits(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        // Such a source also watches its server when it lists, even if all its readers are open.
        self.source.list()?;
        self.has_listed_itself = true;
        for id in Vec::from_iter(self.active.iter().map(|(id, _)| id)) {
            self.open_reader(id)?;
        }
        signal_idleness(&mut *self.head, self.active.is_empty(), out)
    }

    /// Returns the cursors of the growing splits, without their labels.
    fn growing_cursors(&self) -> Result<Cursors, TaskError> {
        let mut cursors = Cursors::new();
        for (_, split) in self.active.iter() {
            if let Some(position) = split.position() {
                let name = self.known[&split.key].name.clone();
                cursors.insert(name, strip_labels(&position)?.1.to_vec());
            }
        }
        Ok(cursors)
    }

    /// Reads one batch of a split, and returns whether the split has ended. That is known with its
    /// last record, so the split can be deleted as soon as that record is in a snapshot.
    fn read(&mut self, id: u32, records: &mut Vec<Item<S>>) -> Result<bool, TaskError> {
        let was_open = self.active.get_mut(id).reader.is_some();
        let result = self
            .open_reader(id)
            .and_then(|()| self.read_open_split(id, records));
        let split = self.active.get_mut(id);
        let known = &self.known[&split.key];
        // A reader opens its file at the first read. By then, the name may belong to another file.
        if !was_open && !is_in_place(&mut self.source, known)? {
            if self.source.listing_interval().is_none() {
                let text = "it was moved or replaced during the run. Run the job again";
                return Err(split_error(&self.ports.operator, &known.name, text));
            }
            // The next listing tells where it is.
            records.clear();
            self.open_readers -= usize::from(split.reader.is_some());
            split.discard_reader();
            split.time.restart_idle_timer();
            return Ok(false);
        }
        let has_ended = result?;
        let readers_max = (READERS_MAX / self.tasks.count as usize).clamp(1, TASK_READERS_MAX);
        if !self.source.has_growing_splits() && self.open_readers > readers_max {
            split.cursor = split.position();
            split.discard_reader();
            self.open_readers -= 1;
        }
        Ok(has_ended)
    }

    fn read_open_split(&mut self, id: u32, records: &mut Vec<Item<S>>) -> Result<bool, TaskError> {
        let is_growing = self.source.has_growing_splits();
        let split = self.active.get_mut(id);
        let reader = split.reader.as_mut().expect("it was just opened");
        let peeked = split.peeked.take().map(|(record, _)| record);
        let mut poll = match self.batch - usize::from(peeked.is_some()) {
            0 => Poll::Emitted,
            room => reader.read(records, room)?,
        };
        records.splice(..0, peeked);
        let mut has_ended = poll == Poll::Ended && records.is_empty();
        if !is_growing && !records.is_empty() {
            let cursor = labelled_cursor(reader);
            let mut next = Vec::new();
            poll = reader.read(&mut next, 1)?;
            split.peeked = next.pop().map(|record| (record, cursor));
            has_ended = poll == Poll::Ended && split.peeked.is_none();
        }
        self.reads += 1;
        split.last_read = self.reads;
        if records.is_empty() && !has_ended && split.holds_watermark.is_none() {
            let name = &self.known[&split.key].name;
            split.holds_watermark = Some(TaskLabels::new(&self.ports).holds_watermark(name));
        }
        // A split that only waits for its server must not become idle.
        if records.is_empty() && reader.delayed_splits().is_empty() {
            split.time.is_drained = true;
        } else {
            split.time.restart_idle_timer();
        }
        Ok(has_ended)
    }

    fn end_split(&mut self, id: u32) -> Result<(), TaskError> {
        let split = self.active.remove(id);
        self.open_readers -= usize::from(split.reader.is_some());
        let may_grow = self.known[&split.key].fingerprint.is_some();
        let table = &mut self.stored.table;
        table.update(&split.key, StoredSplit::default, |stored| {
            stored.has_ended = true;
            stored.cursor = split.position().filter(|_| may_grow);
            stored.last_read = split.last_read;
            stored.time = split.time.summary();
        })?;
        self.unfinished.insert(split.key, None);
        // Records that are ahead of the clock count as consecutive from one file to the next.
        let ahead = split.time.ahead.clone();
        self.note_ended_time(split.time);
        self.ended_time.ahead = ahead;
        self.ended_time.has_carried_ahead = true;
        Ok(())
    }

    /// Tells the source of the splits whose ends are in the completed snapshot `id`.
    fn report_finished(&mut self, id: SnapshotId) -> Result<(), TaskError> {
        let is_due = |(_, first): &(&String, &Option<SnapshotId>)| first.is_some_and(|it| it <= id);
        let due = self.unfinished.iter().filter(is_due);
        for key in Vec::from_iter(due.map(|(key, _)| key.clone())) {
            let identity = &self.known[&key];
            // The source may delete what is under the name now, so that must be what was read.
            if is_unchanged(&mut self.source, identity)? {
                self.source.split_finished(&identity.name);
                let table = &mut self.stored.table;
                table.update(&key, StoredSplit::default, |it| it.is_finished = true)?;
                self.unfinished.remove(&key);
            }
        }
        Ok(())
    }

    /// The end of the input has closed all windows, and new records would open them again.
    fn check_records_after_end(&mut self, id: u32) -> Result<(), TaskError> {
        let has_event_time = self.active.get_mut(id).time.read_at.is_some();
        if self.follows_end && has_event_time && !self.ports.allows_repeated_windows {
            let text = "it has new records, but an earlier run has ended and emitted all windows. \
                        Start anew with Job::pause_at_end in every run, or accept partial results \
                        with Job::allow_repeated_windows";
            let key = &self.active.get_mut(id).key;
            let name = self.known[key].name.clone();
            return Err(self.split_error(&name, text));
        }
        self.follows_end = false;
        Ok(())
    }

    /// Returns whether the task, which has read all its splits, must wait for the others. Before a
    /// pause it needs their latest time, or it would hold back the watermark until the next run.
    fn awaits_other_tasks(&self) -> bool {
        if !self.ports.pauses_at_end || self.source.has_growing_splits() {
            return false;
        }
        let mut progress = self.shared.progress();
        progress.finished_tasks.insert(self.ports.subtask());
        self.tasks.alone.is_none() && progress.finished_tasks.len() < self.tasks.count as usize
    }

    /// Calls the task's operators, and lends them the event times of the splits.
    fn push(
        &mut self,
        out: &mut Emitter,
        call: impl FnOnce(&mut dyn Push<Item<S>>, &mut Emitter) -> Result<(), TaskError>,
    ) -> Result<(), TaskError> {
        let mut times = self.active.lend_times();
        let awaits_splits = awaits_finite_splits(&self.source);
        if awaits_splits {
            times.insert(UNLISTED, std::mem::take(&mut self.unlisted_time));
        }
        let has_read_all = !awaits_splits && self.active.is_empty();
        if has_read_all && !self.source.has_growing_splits() {
            self.ended_time.advance_to(self.shared.progress().latest);
        }
        // Even while this time does not count, the operator may have to confirm its jumps.
        self.ended_time.is_ignored = !has_read_all;
        self.ended_time.is_drained = true;
        times.insert(ENDED, std::mem::take(&mut self.ended_time));

        out.split_times = Some(times);
        let result = call(&mut *self.head, out);
        let mut times = out.split_times.take().unwrap_or_default();

        if let Some(time) = times.values().max_by_key(|time| time.latest) {
            self.report(time);
        }
        self.ended_time = times.remove(&ENDED).unwrap_or_default();
        self.unlisted_time = times.remove(&UNLISTED).unwrap_or_default();
        for (id, time) in &mut times {
            if std::mem::take(&mut time.is_long_awaited) && time.latest_seen().is_none() {
                self.warn_of_empty_split(*id);
            }
        }
        self.active.return_times(times);
        result
    }

    fn warn_of_empty_split(&mut self, id: u32) {
        // While no split has a record, no window is waiting.
        if self.shared.progress().latest.is_none() {
            return;
        }
        let name = &self.known[&self.active.get_mut(id).key].name;
        log::warn!(
            "no window or timer fires, because split {name} of source \"{}\" has had no record \
             yet. Use Timing::idle_after if it may stay empty",
            self.ports.operator
        );
    }
}

impl<S: SplitSource<Reader: Source<Item: Send>> + Clone + 'static> Body for SplitBody<S> {
    fn message(&mut self, _: Channel, _: Message, _: &mut Emitter) -> Result<(), TaskError> {
        Err(TaskError::Type)
    }

    fn poll(&mut self, out: &mut Emitter) -> Result<Poll, TaskError> {
        if self.has_ended {
            return Ok(Poll::Ended);
        }
        let Some(listing) = self.shared.listing(out.now)? else {
            return Ok(Poll::Idle);
        };
        if listing.number != self.listing {
            self.apply(&listing)?;
            self.report_finished(RESTORED)?;
        }
        let is_growing = self.source.has_growing_splits();
        if is_growing && !self.has_listed_itself {
            self.open_growing_splits(out)?;
        }
        let mut records = Vec::with_capacity(self.batch);
        let mut may_get_records = self.source.listing_interval().is_some();
        self.active.begin_poll();
        while let Some(id) = self.active.try_next() {
            let has_ended = self.read(id, &mut records)?;
            if !records.is_empty() {
                out.splits = vec![id];
                self.unlisted_time.restart_idle_timer();
                self.push(out, |head, out| head.batch(records, out))?;
                self.check_records_after_end(id)?;
                if has_ended {
                    self.end_split(id)?;
                    self.idle(out)?;
                }
                return Ok(Poll::Emitted);
            }
            // A growing split keeps its cursor and its hold on the watermark for the next run.
            if has_ended && !is_growing {
                self.end_split(id)?;
            }
            may_get_records |= !has_ended;
        }
        if may_get_records || self.awaits_other_tasks() {
            return Ok(Poll::Idle);
        }
        if !is_growing {
            // The splits that have ended no longer hold back the watermark.
            self.idle(out)?;
        }
        self.has_ended = true;
        let ports = self.ports.clone();
        self.push(out, |head, out| signal_end(head, &ports, out))?;
        Ok(Poll::Ended)
    }

    fn poll_again(&mut self, _: usize, _: &mut Emitter) -> Result<Poll, TaskError> {
        Err(replicas_refused())
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        // Before the first listing, the task does not know which splits hold back the watermark.
        if self.listing == 0 {
            return Ok(());
        }
        self.push(out, |head, out| head.idle(out))
    }

    fn ended(&mut self, _: Channel, _: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    fn capture(&mut self, id: SnapshotId) -> Result<CapturedState, TaskError> {
        // Only a job without a snapshot gets first cursors, so its first snapshot must hold them.
        if self.listing == 0
            && let Some(listing) = self.shared.listing(0)?
        {
            self.apply(&listing)?;
        }
        if self.source.has_growing_splits() {
            self.captured.insert(id, self.growing_cursors()?);
        }
        for first in self.unfinished.values_mut() {
            first.get_or_insert(id);
        }
        for (_, split) in self.active.iter() {
            let table = &mut self.stored.table;
            table.update(&split.key, StoredSplit::default, |stored| {
                stored.cursor = split.position();
                stored.last_read = split.last_read;
                stored.time = split.time.clone();
                stored.has_gauge = split.holds_watermark.is_some();
            })?;
        }
        let has_closed_windows = self.has_ended && !self.ports.pauses_at_end || self.follows_end;
        if self.listing > 0
            && let Some(key) = self.tasks.key_for(self.ports.subtask(), LISTING_KEY)
        {
            let table = &mut self.stored.table;
            table.update(&key, StoredSplit::default, |it| {
                it.has_ended = has_closed_windows;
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
        self.ports.declare_unbounded(is_unbounded)?;
        self.shared.progress().lists_once = !is_unbounded;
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
        let restored = self.restore_splits(from)?;
        self.shared.join(self.ports.subtask(), restored, || {
            let source = Box::new(self.source.clone());
            Lister::new(source, &self.ports.operator, self.tasks)
        });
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
        self.head.completed(id)?;
        // Before the first listing, a restored split may be under another name.
        if self.listing > 0 {
            self.report_finished(id)?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        self.head.finish()
    }
}

/// The number of readers that a source, and that one of its tasks, keeps open between reads.
const READERS_MAX: usize = 256;
const TASK_READERS_MAX: usize = 64;
