//! Keyed state with event-time timers. Sessions, joins and expiring state are built on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hash;

use serde::{Deserialize, Serialize};

use crate::body::push::{Push, delegate_to_next};
use crate::body::{Emitter, RestoredState, TaskInfo};
use crate::operators::keyed::ManagedState;
use crate::operators::time_check::TimeCheck;
use crate::time::IDLE;
use crate::time::watermarks::min_watermark;
use crate::{Record, TaskError, Time};

/// Gives the callbacks of [`KeyedStream::process`](crate::KeyedStream::process) access to the
/// output, the watermark and the current key's timers.
#[derive(Debug)]
pub struct Context<'a, U> {
    results: &'a mut Vec<U>,
    watermark: Time,
    timers: &'a mut Timers,
    /// The timer changes in order. The flag is `true` if the timer was set, and `false` if it was
    /// deleted.
    changes: &'a mut Vec<(Time, bool)>,
    clear: bool,
    /// Set by a session or a join whose record is late.
    pub(crate) is_late: bool,
}

impl<U> Context<'_, U> {
    /// Emits a record.
    pub fn emit(&mut self, record: U) {
        self.results.push(record);
    }

    /// Returns the vector of emitted records.
    pub(crate) fn output_buffer(&mut self) -> &mut Vec<U> {
        self.results
    }

    /// Returns the current watermark. Records with earlier timestamps are late. The watermark is
    /// `Time::MAX` once all sources have ended.
    #[must_use]
    pub fn watermark(&self) -> Time {
        self.watermark
    }

    /// Sets a timer for the current key. The timer fires when the watermark reaches `time`, and
    /// thus after all records with earlier timestamps. If the watermark has already passed `time`,
    /// the timer fires when the watermark next advances. Setting the same time twice has no effect.
    pub fn set_timer(&mut self, time: Time) {
        if self.timers.position(time).is_none() {
            let at_end = self.watermark == Time::MAX && time < DEFERRED_FLAG;
            let timer = if at_end { time + DEFERRED_FLAG } else { time };
            self.timers.insert(timer);
            self.changes.push((time, true));
        }
    }

    /// Deletes the timer for `time`.
    pub fn delete_timer(&mut self, time: Time) {
        if self.timers.remove(time) {
            self.changes.push((time, false));
        }
    }

    /// Ensures that a timer fires at or before `time`.
    pub(crate) fn ensure_timer_by(&mut self, time: Time) {
        if self
            .timers
            .earliest()
            .is_none_or(|earliest| earliest > time)
        {
            self.set_timer(time);
        }
    }

    /// Deletes the current key's value and timers when the callback returns. The key's next record
    /// starts with fresh state.
    pub fn clear(&mut self) {
        self.clear = true;
    }
}

/// The state of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TimedState<V> {
    timers: Timers,
    value: V,
}

/// The timers of a key, sorted. Those that were set after the end of input carry [`DEFERRED_FLAG`],
/// and so follow the others.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Timers(VecDeque<Time>);

impl Timers {
    /// Returns the index of the timer for `time`, whether or not it is deferred.
    fn position(&self, time: Time) -> Option<usize> {
        [time, time | DEFERRED_FLAG]
            .into_iter()
            .filter(|timer| timer_deadline(*timer) == time)
            .find_map(|timer| self.0.binary_search(&timer).ok())
    }

    fn insert(&mut self, timer: Time) {
        let index = self.0.partition_point(|other| *other < timer);
        self.0.insert(index, timer);
    }

    /// Returns whether there was a timer for `time`.
    fn remove(&mut self, time: Time) -> bool {
        let index = self.position(time);
        index.and_then(|index| self.0.remove(index)).is_some()
    }

    fn earliest(&self) -> Option<Time> {
        let first_deferred = self.0.partition_point(|timer| *timer < DEFERRED_FLAG);
        let candidates = [self.0.front(), self.0.get(first_deferred)];
        let timers = candidates.into_iter().flatten();
        timers.map(|timer| timer_deadline(*timer)).min()
    }

    fn activate_deferred(&mut self) {
        for timer in &mut self.0 {
            *timer = timer_deadline(*timer);
        }
        self.0.make_contiguous().sort_unstable();
    }
}

/// A flag in a stored timer that was set after the end of input. Such a timer is deferred until
/// event time advances again, so that restarting a finished job does not fire it.
const DEFERRED_FLAG: Time = 1 << 63;

/// Returns the time of a stored timer, without its [`DEFERRED_FLAG`] flag.
fn timer_deadline(timer: Time) -> Time {
    if timer == Time::MAX {
        timer
    } else {
        timer & !DEFERRED_FLAG
    }
}

/// Maps each time to the keys that have a timer at that time. It is rebuilt from the keyed state on
/// restore.
type TimerIndex<K> = BTreeMap<Time, BTreeSet<K>>;

/// The operator that calls `update` for each record and `on_timer` for each timer that fires.
pub(crate) struct Process<G, K, V, U, I, F, D> {
    key: G,
    init: I,
    update: F,
    on_timer: D,
    keys: KeyedTimers<K, V>,
    check: TimeCheck,
    next: Box<dyn Push<U>>,
}

struct KeyedTimers<K, V> {
    keyed_state: ManagedState<K, TimedState<V>>,
    due: TimerIndex<K>,
    watermark: Time,
    /// A reusable buffer in which a [`Context`] records timer changes. It is empty between
    /// callbacks.
    changes: Vec<(Time, bool)>,
    /// Timers set after the end of input. They are deferred, or a periodic timer would fire
    /// forever.
    deferred: BTreeSet<(Time, K)>,
}

impl<G, K, V, U, I, F, D> Process<G, K, V, U, I, F, D>
where
    K: Record + Hash + Ord,
    V: Record,
{
    pub(crate) fn new(
        info: &TaskInfo,
        operator: &str,
        key: G,
        (init, update, on_timer): (I, F, D),
        check: TimeCheck,
        next: Box<dyn Push<U>>,
    ) -> Self {
        Self {
            key,
            init,
            update,
            on_timer,
            keys: KeyedTimers {
                keyed_state: ManagedState::new(info, operator),
                due: TimerIndex::new(),
                watermark: 0,
                changes: Vec::new(),
                deferred: BTreeSet::new(),
            },
            check,
            next,
        }
    }
}

impl<K, V> KeyedTimers<K, V>
where
    K: Record + Hash + Ord,
    V: Record,
{
    /// Calls `f` with a key's value and a [`Context`], and then applies the timer changes that `f`
    /// has made.
    fn run_callback<U>(
        &mut self,
        key: &K,
        init: impl FnOnce() -> V,
        results: &mut Vec<U>,
        f: impl FnOnce(&mut V, &mut Context<'_, U>),
    ) -> Result<(), TaskError> {
        let (watermark, changes) = (self.watermark, &mut self.changes);
        let begin = || TimedState {
            timers: Timers::default(),
            value: init(),
        };
        let clear = self.keyed_state.table.update(key, begin, |state| {
            let mut context = Context {
                results,
                watermark,
                timers: &mut state.timers,
                changes,
                clear: false,
                is_late: false,
            };
            f(&mut state.value, &mut context);
            let clear = context.clear;
            if clear {
                changes.extend(
                    state
                        .timers
                        .0
                        .drain(..)
                        .map(|timer| (timer_deadline(timer), false)),
                );
            }
            clear
        })?;
        // Apply the callback's timer changes to the index of due timers.
        for (time, set) in self.changes.drain(..) {
            if set && self.watermark == Time::MAX {
                self.deferred.insert((time, key.clone()));
            } else if set {
                self.due.entry(time).or_default().insert(key.clone());
            } else if !self.deferred.remove(&(time, key.clone()))
                && let Some(keys) = self.due.get_mut(&time)
            {
                keys.remove(key);
                if keys.is_empty() {
                    self.due.remove(&time);
                }
            }
        }
        if clear {
            self.keyed_state.table.remove(key)?;
        }
        Ok(())
    }

    /// Activates the deferred timers when a finished job is restored and receives new input.
    fn resume_after_end(&mut self) -> Result<(), TaskError> {
        for (time, key) in std::mem::take(&mut self.deferred) {
            let missing_state = || unreachable!("a key with a timer has state");
            self.keyed_state
                .table
                .update(&key, missing_state, |state| {
                    state.timers.activate_deferred();
                })?;
            self.due.entry(time).or_default().insert(key);
        }
        Ok(())
    }
}

impl<G, K, V, U, I, F, D> Process<G, K, V, U, I, F, D>
where
    K: Record + Hash + Ord,
    V: Record,
    I: Fn() -> V,
    D: FnMut(&K, &mut V, Time, &mut Context<'_, U>),
{
    /// Fires the due timers, in the order of their times and keys.
    fn fire(&mut self) -> Result<Vec<U>, TaskError> {
        let mut results = Vec::new();
        while let Some(mut entry) = self.keys.due.first_entry() {
            let time = *entry.key();
            if time > self.keys.watermark {
                break;
            }
            let Some(key) = entry.get_mut().pop_first() else {
                entry.remove();
                continue;
            };
            let (init, on_timer) = (&self.init, &mut self.on_timer);
            self.keys
                .run_callback(&key, init, &mut results, |value, context| {
                    context.timers.remove(time);
                    on_timer(&key, value, time, context);
                })?;
        }
        for (time, key) in std::mem::take(&mut self.keys.deferred) {
            self.keys.due.entry(time).or_default().insert(key);
        }
        Ok(results)
    }
}

impl<G, K, V, T, U, I, F, D> Push<T> for Process<G, K, V, U, I, F, D>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Ord,
    V: Record,
    T: Record,
    U: Record,
    I: Fn() -> V + Send,
    F: FnMut(&K, &mut V, T, &mut Context<'_, U>) + Send,
    D: FnMut(&K, &mut V, Time, &mut Context<'_, U>) + Send,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let mut results = Vec::new();
        let mut has_late_record = false;
        for record in records {
            let key = (self.key)(&record);
            let update = &mut self.update;
            self.keys
                .run_callback(&key, &self.init, &mut results, |value, context| {
                    update(&key, value, record, context);
                    has_late_record |= context.is_late;
                })?;
        }
        if has_late_record {
            self.check.check_late_record()?;
        }
        if !self.keys.due.is_empty() {
            self.check.check_timer()?;
        }
        self.keys.keyed_state.discard_changes_without_snapshots();
        self.next.batch(results, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if time != IDLE {
            if time != Time::MAX {
                self.keys.resume_after_end()?;
            }
            self.keys.watermark = self.keys.watermark.max(time);
            let results = self.fire()?;
            self.keys.keyed_state.discard_changes_without_snapshots();
            if !results.is_empty() {
                self.next.batch(results, out)?;
            }
        }
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        let KeyedTimers {
            keyed_state,
            due,
            deferred,
            ..
        } = &mut self.keys;
        keyed_state.restore(from)?;
        keyed_state.table.for_each(|key, state| {
            for timer in &state.timers.0 {
                let time = timer_deadline(*timer);
                if *timer == time {
                    due.entry(time).or_default().insert(key.clone());
                } else {
                    deferred.insert((time, key.clone()));
                }
            }
        })?;
        self.keys.watermark = min_watermark(&from.extra)?;
        self.next.restore(from)
    }

    delegate_to_next!(keyed: keys.keyed_state);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The model is a map from each time to whether its timer is deferred.
    #[test]
    fn timers_match_a_map() {
        let times = [0, 1, 2, 3, Time::MAX];
        for mut digits in 0..3usize.pow(5) {
            let mut timers = Timers::default();
            let mut model = BTreeMap::new();
            for time in times {
                if let Some(is_deferred) = [None, Some(false), Some(true)][digits % 3] {
                    let flag = if is_deferred { DEFERRED_FLAG } else { 0 };
                    timers.insert(time | flag);
                    model.insert(time, is_deferred);
                }
                digits /= 3;
            }
            let mut activated = timers.clone();
            activated.activate_deferred();
            assert!(activated.0.iter().eq(model.keys()));
            for time in times {
                assert_eq!(timers.earliest(), model.keys().next().copied());
                assert_eq!(timers.remove(time), model.remove(&time).is_some());
            }
            assert!(timers.0.is_empty());
        }
    }
}
