//! Windows of event time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::sync::Arc;

use crate::body::push::{Push, delegate_to_next};
use crate::body::{Emitter, RestoredState};
use crate::operators::keyed::ManagedState;
use crate::operators::stream_time::Delay;
use crate::operators::time_check::TimeCheck;
use crate::time::IDLE;
use crate::time::watermarks::min_watermark;
use crate::{Record, TaskError, Time};

/// Fixed-length event-time windows. A new window starts at every multiple of the slide interval.
///
/// # Examples
///
/// ```
/// use dataflow::Windows;
///
/// assert!(Windows::tumbling(60).of(130).eq([120]));
/// assert!(Windows::sliding(60, 30).of(130).eq([120, 90]));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Windows {
    size: Time,
    slide: Time,
}

impl Windows {
    /// Creates consecutive, non-overlapping windows of length `size`.
    ///
    /// # Panics
    ///
    /// Panics if `size` is 0.
    #[must_use]
    pub fn tumbling(size: Time) -> Self {
        Self::sliding(size, size)
    }

    /// Creates windows of length `size` that start at every multiple of `slide`.
    ///
    /// # Panics
    ///
    /// Panics if `size` or `slide` is 0, or `size / slide` exceeds 1,000.
    #[must_use]
    pub fn sliding(size: Time, slide: Time) -> Self {
        assert!(size > 0 && slide > 0, "windows of {size} each {slide}");
        assert!(
            size / slide <= OVERLAP_MAX,
            "{size} is too long for a slide of {slide}"
        );
        Self { size, slide }
    }

    pub(crate) fn describe_parameters(self) -> String {
        format!("windows of size {} and slide {}", self.size, self.slide)
    }

    /// Returns the delay that keeps the watermark at the start of the earliest open window.
    pub(crate) fn delay(self) -> Delay {
        Delay::in_steps(self.size - 1, self.slide)
    }

    /// Returns the start times of the windows that contain `time`, latest first.
    pub fn of(self, time: Time) -> impl Iterator<Item = Time> {
        let last = time - time % self.slide;
        let all = std::iter::successors(Some(last), move |start| start.checked_sub(self.slide));
        all.take_while(move |start| time - start < self.size)
    }

    /// Returns the exclusive end of the window that starts at `start`.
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
    pub(crate) init: Arc<dyn Fn() -> A + Send + Sync>,
    pub(crate) add: Add<A, T>,
}

/// Aggregates by key and window, and emits each window when the watermark passes its end. Late
/// records are emitted unchanged, as `Err`.
pub(crate) struct Windowed<G, K, T, A> {
    pub(crate) key: G,
    pub(crate) windows: Windows,
    pub(crate) aggregate: Aggregate<T, A>,
    /// The open windows of each key, sorted by start.
    pub(crate) keyed_state: ManagedState<K, Vec<(Time, A)>>,
    /// An index of keys by the end time of their earliest window. It is rebuilt on restore.
    pub(crate) due: BTreeMap<Time, BTreeSet<K>>,
    pub(crate) watermark: Time,
    pub(crate) check: TimeCheck,
    pub(crate) next: Box<dyn Push<Emitted<K, A, T>>>,
}

impl<G, K, T, A> Windowed<G, K, T, A>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Ord + std::fmt::Debug,
    T: Record,
    A: Record + std::fmt::Debug,
{
    /// Adds a record to its windows. Returns whether it is too late for all of them.
    fn add(&mut self, record: &T) -> Result<bool, TaskError> {
        let time = (self.aggregate.time)(record);
        let (windows, watermark) = (self.windows, self.watermark);
        let is_open = |start: &Time| windows.end(*start) > watermark;
        let mut starts = windows.of(time).peekable();
        // The latest window comes first, so if it is closed, all the others are too. A record that
        // falls in a gap between windows is not late.
        if !starts.peek().is_some_and(is_open) {
            return Ok(starts.peek().is_some());
        }
        let key = (self.key)(record);
        let Aggregate { init, add, .. } = &self.aggregate;
        let new_first = self.keyed_state.table.update(&key, Vec::new, |open| {
            let mut new_first = None;
            for start in starts.take_while(is_open) {
                let found = open.binary_search_by_key(&start, |(start, _)| *start);
                let (Ok(position) | Err(position)) = found;
                if found.is_err() {
                    open.insert(position, (start, init()));
                }
                if found == Err(0) {
                    new_first = Some(start);
                }
                add(&mut open[position].1, record.clone());
            }
            new_first
        })?;
        // Add only the key's earliest window to `due`. The next window is added when that window
        // closes.
        if let Some(start) = new_first {
            self.due.entry(windows.end(start)).or_default().insert(key);
        }
        Ok(false)
    }

    /// Emits the windows that end at or before the watermark, ordered by end and key.
    fn close_due_windows(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        let (windows, mut closed) = (self.windows, Vec::new());
        while let Some(entry) = self.due.first_entry()
            && *entry.key() <= self.watermark
        {
            let (end, keys) = entry.remove_entry();
            for key in keys {
                let next_end = self.keyed_state.table.update(&key, Vec::new, |open| {
                    if open
                        .first()
                        .is_some_and(|(start, _)| windows.end(*start) == end)
                    {
                        let (start, value) = open.remove(0);
                        closed.push(Ok((key.clone(), start, value)));
                    }
                    open.first().map(|(start, _)| windows.end(*start))
                })?;
                match next_end {
                    Some(end) => _ = self.due.entry(end).or_default().insert(key),
                    None => _ = self.keyed_state.table.remove(&key)?,
                }
            }
            // Emit a full batch early to bound memory use, unless the receivers read one batch from
            // each input in turn.
            if closed.len() >= BATCH && !out.keep_empty {
                self.next.batch(std::mem::take(&mut closed), out)?;
            }
        }
        if closed.is_empty() {
            return Ok(());
        }
        self.next.batch(closed, out)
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
        self.check.check_late_record()?;
        self.next.batch(late, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if time == IDLE {
            return self.next.watermark(time, out);
        }
        self.watermark = self.watermark.max(time);
        self.close_due_windows(out)?;
        self.keyed_state.discard_changes_without_snapshots();
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.keyed_state.restore(from)?;
        let (windows, due) = (self.windows, &mut self.due);
        // Collect the keys whose windows need sorting, because earlier releases stored windows in
        // creation order.
        let mut unsorted = Vec::new();
        self.keyed_state.table.for_each(|key, open| {
            let starts = || open.iter().map(|(start, _)| *start);
            if let Some(start) = starts().min() {
                due.entry(windows.end(start))
                    .or_default()
                    .insert(key.clone());
            }
            if !starts().is_sorted() {
                unsorted.push(key.clone());
            }
        })?;
        for key in unsorted {
            self.keyed_state.table.update(&key, Vec::new, |open| {
                // Insertion sort, to avoid instantiating the standard sort for each window
                // operator.
                for window in std::mem::take(open) {
                    open.insert(open.partition_point(|other| other.0 < window.0), window);
                }
            })?;
        }
        self.watermark = min_watermark(&from.extra)?;
        self.next.restore(from)
    }

    delegate_to_next!(keyed: keyed_state);
}

const OVERLAP_MAX: Time = 1_000;
/// The number of closed windows at which a batch is emitted, to bound memory use.
const BATCH: usize = 4_096;
