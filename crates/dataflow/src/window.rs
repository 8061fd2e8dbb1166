//! Windows of event time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::sync::Arc;

use crate::body::{Emitter, Restored};
use crate::keyed::BackedState;
use crate::message::IDLE;
use crate::push::{Push, pass_on};
use crate::watermarks::least;
use crate::{Record, TaskError, Time};

/// Windows of a fixed length, of which one begins at every multiple of the slide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Windows {
    size: Time,
    slide: Time,
}

impl Windows {
    /// Consecutive windows.
    ///
    /// # Panics
    ///
    /// If `size` is 0.
    #[must_use]
    pub fn tumbling(size: Time) -> Self {
        Self::sliding(size, size)
    }

    /// Windows that overlap, or leave gaps.
    ///
    /// # Panics
    ///
    /// If one of the two is 0, or a time lies in more than 1,000 windows.
    #[must_use]
    pub fn sliding(size: Time, slide: Time) -> Self {
        assert!(size > 0 && slide > 0, "windows of {size} each {slide}");
        assert!(
            size / slide <= OVERLAP_MAX,
            "{size} is too long for a slide of {slide}"
        );
        Self { size, slide }
    }

    /// The starts of the windows that contain `time`, the last first.
    pub fn of(self, time: Time) -> impl Iterator<Item = Time> {
        let last = time - time % self.slide;
        let all = std::iter::successors(Some(last), move |start| start.checked_sub(self.slide));
        all.take_while(move |start| time - start < self.size)
    }

    /// The end of the window that starts at `start`: the first time after it.
    #[must_use]
    pub fn end(self, start: Time) -> Time {
        start.saturating_add(self.size)
    }
}

/// A window that has ended: its key, its start, and the aggregate of its records.
pub(crate) type Closed<K, A> = (K, Time, A);

/// A window that has ended, or a record that is too late for all its windows.
pub(crate) type Emitted<K, A, T> = Result<Closed<K, A>, T>;

/// Adds a record to a window's aggregate.
pub(crate) type Add<A, T> = Arc<dyn Fn(&mut A, T) + Send + Sync>;

/// How the records of a window are aggregated.
pub(crate) struct Aggregate<T, A> {
    pub(crate) time: Arc<dyn Fn(&T) -> Time + Send + Sync>,
    pub(crate) first: Arc<dyn Fn() -> A + Send + Sync>,
    pub(crate) add: Add<A, T>,
}

/// Aggregates by key and window, and emits each window when the watermark passes its end. Later
/// records are emitted unchanged.
pub(crate) struct Windowed<G, K, T, A> {
    pub(crate) key: G,
    pub(crate) windows: Windows,
    pub(crate) aggregate: Aggregate<T, A>,
    pub(crate) backed: BackedState<K, Vec<(Time, A)>>,
    /// Keys by the ends of their windows. Derived from the state at a restore.
    pub(crate) due: BTreeMap<Time, BTreeSet<K>>,
    pub(crate) watermark: Time,
    pub(crate) next: Box<dyn Push<Emitted<K, A, T>>>,
}

impl<G, K, T, A> Windowed<G, K, T, A>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Ord + std::fmt::Debug,
    T: Record,
    A: Record + std::fmt::Debug,
{
    /// Adds a record to its windows; returns whether it is too late for all of them.
    fn add(&mut self, record: &T) -> Result<bool, TaskError> {
        let time = (self.aggregate.time)(record);
        let key = (self.key)(record);
        let (mut late, mut open) = (false, false);
        for start in self.windows.of(time) {
            let end = self.windows.end(start);
            if end <= self.watermark {
                late = true;
                continue;
            }
            open = true;
            let Aggregate { first, add, .. } = &self.aggregate;
            let new = self.backed.table.change(&key, Vec::new, |open| {
                let at = open.iter().position(|(other, _)| *other == start);
                let place = at.unwrap_or(open.len());
                if at.is_none() {
                    open.push((start, first()));
                }
                add(&mut open[place].1, record.clone());
                at.is_none()
            })?;
            if new {
                self.due.entry(end).or_default().insert(key.clone());
            }
        }
        Ok(late && !open)
    }

    /// Removes the windows that end at or before the watermark, ordered by end and key.
    fn close(&mut self) -> Result<Vec<Emitted<K, A, T>>, TaskError> {
        let mut closed = Vec::new();
        while let Some(entry) = self.due.first_entry() {
            if *entry.key() > self.watermark {
                break;
            }
            let (end, keys) = entry.remove_entry();
            for key in keys {
                let windows = self.windows;
                let empty = self.backed.table.change(&key, Vec::new, |open| {
                    let at = open
                        .iter()
                        .position(|(start, _)| windows.end(*start) == end);
                    if let Some(at) = at {
                        let (start, value) = open.remove(at);
                        closed.push(Ok((key.clone(), start, value)));
                    }
                    open.is_empty()
                })?;
                if empty {
                    self.backed.table.remove(&key)?;
                }
            }
        }
        Ok(closed)
    }
}

impl<G, K, T, A> Push<T> for Windowed<G, K, T, A>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Ord + std::fmt::Debug,
    T: Record,
    A: Record + std::fmt::Debug,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let mut late = Vec::new();
        for record in records {
            if self.add(&record)? {
                late.push(Err(record));
            }
        }
        if late.is_empty() {
            return Ok(());
        }
        self.next.batch(late, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if time == IDLE {
            return self.next.watermark(time, out);
        }
        self.watermark = self.watermark.max(time);
        let closed = self.close()?;
        if !closed.is_empty() {
            self.next.batch(closed, out)?;
        }
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        self.backed.restore(from)?;
        let (windows, due) = (self.windows, &mut self.due);
        self.backed.table.each(|key, open| {
            for (start, _) in open {
                let end = windows.end(*start);
                due.entry(end).or_default().insert(key.clone());
            }
        })?;
        self.watermark = least(&from.extra)?;
        self.next.restore(from)
    }

    pass_on!(keyed: backed);
}

const OVERLAP_MAX: Time = 1_000;
