//! Keyed state with event-time timers. Sessions, joins and expiring state are built on it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

use serde::{Deserialize, Serialize};

use crate::body::{Emitter, Place, Restored};
use crate::keyed::BackedState;
use crate::message::IDLE;
use crate::push::{Push, pass_on};
use crate::watermarks::least;
use crate::{Record, TaskError, Time};

/// The operations that a function of [`KeyedStream::process`](crate::KeyedStream::process) has in
/// addition to changing the key's value.
#[derive(Debug)]
pub struct Context<'a, U> {
    made: &'a mut Vec<U>,
    watermark: Time,
    timers: &'a mut Vec<Time>,
    /// Timers that were set and deleted, in order.
    changes: &'a mut Vec<(Time, bool)>,
    clear: bool,
}

impl<U> Context<'_, U> {
    /// Emits a record.
    pub fn emit(&mut self, record: U) {
        self.made.push(record);
    }

    /// The vector of emitted records.
    pub(crate) fn made(&mut self) -> &mut Vec<U> {
        self.made
    }

    /// The current watermark: records with earlier times are late. `Time::MAX` when all sources
    /// have ended.
    #[must_use]
    pub fn watermark(&self) -> Time {
        self.watermark
    }

    /// Sets a timer: it fires once the watermark reaches `time`, so after all records with earlier
    /// times. If the watermark has already passed `time`, it fires when the watermark next
    /// advances. Several timers for one time are one.
    pub fn set_timer(&mut self, time: Time) {
        if !self.timers.iter().any(|other| is_at(*other, time)) {
            let at_end = self.watermark == Time::MAX && time < AT_END;
            let timer = if at_end { time + AT_END } else { time };
            let place = self.timers.partition_point(|other| *other < timer);
            self.timers.insert(place, timer);
            self.changes.push((time, true));
        }
    }

    /// Deletes the timer for `time`.
    pub fn delete_timer(&mut self, time: Time) {
        if let Some(place) = self.timers.iter().position(|other| is_at(*other, time)) {
            self.timers.remove(place);
            self.changes.push((time, false));
        }
    }

    /// Sets a timer unless there is an earlier one. If each call sets the next timer, there are
    /// never more than two or three.
    pub(crate) fn call_by(&mut self, time: Time) {
        if self.timers.iter().all(|other| time_of(*other) > time) {
            self.set_timer(time);
        }
    }

    /// Clears the key when the function returns: its value and its timers. Its next record starts
    /// again.
    pub fn clear(&mut self) {
        self.clear = true;
    }
}

/// The state of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TimedState<V> {
    /// The key's timers, sorted. Timers that were set after all sources had ended are later by
    /// [`AT_END`].
    timers: Vec<Time>,
    value: V,
}

/// No event is this late. A timer that was set at the end must not fire before there are more
/// records: a job that resumes from there ends a second time.
const AT_END: Time = 1 << 63;

/// The time of a stored timer. One for `Time::MAX` stands for the end itself.
fn time_of(timer: Time) -> Time {
    if timer == Time::MAX {
        timer
    } else {
        timer & !AT_END
    }
}

fn is_at(timer: Time, time: Time) -> bool {
    time_of(timer) == time
}

/// Keys by the times of their timers. Derived from the state at a restore.
type Due<K> = BTreeMap<Time, BTreeSet<K>>;

/// Calls a function with each record of a key, and another one with each timer.
pub(crate) struct Process<G, K, V, U, I, F, D> {
    key: G,
    first: I,
    change: F,
    on_timer: D,
    keys: Keys<K, V>,
    next: Box<dyn Push<U>>,
}

struct Keys<K, V> {
    backed: BackedState<K, TimedState<V>>,
    due: Due<K>,
    watermark: Time,
    /// Buffer for [`Context`], empty between calls.
    changes: Vec<(Time, bool)>,
    /// Timers that timers have set after the end; they do not fire, as a repeating one would never
    /// end.
    held: BTreeSet<(Time, K)>,
}

impl<G, K, V, U, I, F, D> Process<G, K, V, U, I, F, D>
where
    K: Record + Hash + Ord,
    V: Record,
{
    pub(crate) fn new(
        place: &Place,
        operator: &str,
        key: G,
        (first, change, on_timer): (I, F, D),
        next: Box<dyn Push<U>>,
    ) -> Self {
        Self {
            key,
            first,
            change,
            on_timer,
            keys: Keys {
                backed: BackedState::new(place, operator),
                due: Due::new(),
                watermark: 0,
                changes: Vec::new(),
                held: BTreeSet::new(),
            },
            next,
        }
    }
}

impl<K, V> Keys<K, V>
where
    K: Record + Hash + Ord,
    V: Record,
{
    /// Lets a function change a key's value and timers.
    fn call<U>(
        &mut self,
        key: &K,
        first: impl FnOnce() -> V,
        made: &mut Vec<U>,
        f: impl FnOnce(&mut V, &mut Context<'_, U>),
    ) -> Result<(), TaskError> {
        let (watermark, changes) = (self.watermark, &mut self.changes);
        let begin = || TimedState {
            timers: Vec::new(),
            value: first(),
        };
        let clear = self.backed.table.change(key, begin, |kept| {
            let mut context = Context {
                made,
                watermark,
                timers: &mut kept.timers,
                changes,
                clear: false,
            };
            f(&mut kept.value, &mut context);
            let clear = context.clear;
            if clear {
                changes.extend(kept.timers.drain(..).map(|timer| (time_of(timer), false)));
            }
            clear
        })?;
        for (time, set) in self.changes.drain(..) {
            if set && self.watermark == Time::MAX {
                self.held.insert((time, key.clone()));
            } else if set {
                self.due.entry(time).or_default().insert(key.clone());
            } else if !self.held.remove(&(time, key.clone()))
                && let Some(keys) = self.due.get_mut(&time)
            {
                keys.remove(key);
                if keys.is_empty() {
                    self.due.remove(&time);
                }
            }
        }
        if clear {
            self.backed.table.remove(key)?;
        }
        Ok(())
    }

    /// The job continues after an end that is in the snapshot: timers that were set there become
    /// normal ones.
    fn resume_after_end(&mut self) -> Result<(), TaskError> {
        for (time, key) in std::mem::take(&mut self.held) {
            let unset = || unreachable!("who has a timer is there");
            self.backed.table.change(&key, unset, |kept| {
                kept.timers
                    .iter_mut()
                    .for_each(|timer| *timer = time_of(*timer));
                kept.timers.sort_unstable();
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
        let mut made = Vec::new();
        while let Some(mut entry) = self.keys.due.first_entry() {
            let time = *entry.key();
            if time > self.keys.watermark {
                break;
            }
            let Some(key) = entry.get_mut().pop_first() else {
                entry.remove();
                continue;
            };
            let (first, on_timer) = (&self.first, &mut self.on_timer);
            self.keys.call(&key, first, &mut made, |value, context| {
                context.timers.retain(|other| !is_at(*other, time));
                on_timer(&key, value, time, context);
            })?;
        }
        for (time, key) in std::mem::take(&mut self.keys.held) {
            self.keys.due.entry(time).or_default().insert(key);
        }
        Ok(made)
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
        let mut made = Vec::new();
        for record in records {
            let key = (self.key)(&record);
            let change = &mut self.change;
            self.keys
                .call(&key, &self.first, &mut made, |value, context| {
                    change(&key, value, record, context);
                })?;
        }
        self.next.batch(made, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if time != IDLE {
            if time != Time::MAX {
                self.keys.resume_after_end()?;
            }
            self.keys.watermark = self.keys.watermark.max(time);
            let made = self.fire()?;
            if !made.is_empty() {
                self.next.batch(made, out)?;
            }
        }
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        let Keys {
            backed, due, held, ..
        } = &mut self.keys;
        backed.restore(from)?;
        backed.table.each(|key, kept| {
            for timer in &kept.timers {
                let time = time_of(*timer);
                if *timer == time {
                    due.entry(time).or_default().insert(key.clone());
                } else {
                    held.insert((time, key.clone()));
                }
            }
        })?;
        self.keys.watermark = least(&from.extra)?;
        self.next.restore(from)
    }

    pass_on!(keyed: keys.backed);
}
