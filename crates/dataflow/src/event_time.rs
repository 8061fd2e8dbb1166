//! The progress of event time, derived from records and, if there is one, a clock.

use std::collections::BTreeMap;

use chandy_lamport::SnapshotId;

use crate::body::{Captured, Emitter, Restored};
use crate::message::{IDLE, from_bytes, to_bytes};
use crate::push::{Push, pass_on};
use crate::timing::Timing;
use crate::{Record, TaskError, Time};

/// Emits watermarks: the time of the latest record of the slowest split, less the permitted delay.
/// It replaces all watermarks of the operators before it, except the last one.
pub(crate) struct EventTime<F, T> {
    time: F,
    timing: Timing,
    /// Whether the task reads a source, and so must track its splits.
    reads: bool,
    splits: BTreeMap<u32, Split>,
    /// The last watermark.
    last_watermark: Option<Time>,
    /// The last one before the end.
    reached: Time,
    next: Box<dyn Push<T>>,
}

/// A part of the source with its own order of records.
#[derive(Clone, Debug, Default)]
struct Split {
    /// The time of its latest record, if there was one.
    latest: Option<Time>,
    /// When its last record arrived, or when the operator began to wait for it.
    last_record_at: Option<Time>,
    idle: bool,
    /// The times of its last records, if these were ahead of the clock.
    ahead: Vec<Time>,
}

impl Split {
    /// Processes a record with `time`. A time later than `now` only counts once several records in
    /// a row are that late.
    fn observe(&mut self, time: Time, now: Time) {
        if time <= now {
            self.ahead.clear();
            self.latest = self.latest.max(Some(time));
            return;
        }
        self.ahead.push(time);
        if self.ahead.len() > AGREE {
            self.ahead.remove(0);
        }
        if self.ahead.len() == AGREE {
            self.latest = self.latest.max(self.ahead.iter().min().copied());
        }
    }

    /// Accepts records that were ahead of the clock and no longer are.
    fn catch_up(&mut self, now: Time) {
        let due = self.ahead.extract_if(.., |time| *time <= now).max();
        self.latest = self.latest.max(due);
    }
}

impl<F, T> EventTime<F, T> {
    pub(crate) fn new(time: F, timing: Timing, reads: bool, next: Box<dyn Push<T>>) -> Self {
        Self {
            time,
            timing,
            reads,
            splits: BTreeMap::new(),
            last_watermark: None,
            reached: 0,
            next,
        }
    }

    /// The time of the clock or, without one, of the runtime.
    fn now(&self, out: &Emitter) -> Time {
        let clock = self.timing.clock.as_ref();
        clock.map_or(out.now, |clock| clock.now())
    }

    /// The latest time at which a record does not count as ahead: the watermark is then no later
    /// than the clock.
    fn latest_plausible(&self, now: Time) -> Time {
        match self.timing.clock {
            Some(_) => now.saturating_add(self.timing.late),
            None => Time::MAX,
        }
    }

    /// The step by which event time advances while the source is idle.
    fn step(&self) -> Option<Time> {
        self.timing.step.filter(|_| self.timing.clock.is_some())
    }

    /// Emits the progress of event time. `silent` means that the source has no records now.
    fn emit_progress(&mut self, silent: bool, out: &mut Emitter) -> Result<(), TaskError> {
        let now = self.now(out);
        let believed = self.latest_plausible(now);
        for split in self.splits.values_mut() {
            let last_record_at = *split.last_record_at.get_or_insert(now);
            let after = self.timing.idle_after;
            split.idle |= after.is_some_and(|after| now.saturating_sub(last_record_at) >= after);
            split.catch_up(believed);
        }
        let step = self.step();
        let reached = |split: &Split| {
            let since = now.saturating_sub(split.last_record_at.unwrap_or(now));
            let since = if silent && step.is_some() { since } else { 0 };
            split.latest.map(|latest| latest.saturating_add(since))
        };
        let active = self.splits.values().filter(|split| !split.idle);
        let least = active.map(reached).min();
        let most = self.splits.values().filter_map(reached).max();
        match (least, step) {
            // The first record of a split has not arrived yet.
            (Some(None), _) => Ok(()),
            (Some(Some(least)), _) => self.emit_watermark(least, silent, out),
            // All splits are idle, so the most advanced one counts.
            (None, Some(_)) => most.map_or(Ok(()), |most| self.emit_watermark(most, silent, out)),
            (None, None) => {
                if let Some(most) = most.filter(|_| self.last_watermark != Some(IDLE)) {
                    self.emit_watermark(most, silent, out)?;
                }
                self.pass(IDLE, out)
            }
        }
    }

    /// Emits `time` as the progress of event time.
    fn emit_watermark(
        &mut self,
        time: Time,
        silent: bool,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        let time = time.saturating_sub(self.timing.late);
        let step = self.step().filter(|_| silent).unwrap_or(0);
        if step > 0 && time < self.reached.saturating_add(step) {
            return Ok(());
        }
        self.pass(time, out)
    }

    fn pass(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        let is_new =
            |last_watermark| time > last_watermark || (last_watermark == IDLE && time != IDLE);
        if self.last_watermark.is_none_or(is_new) {
            self.last_watermark = Some(time);
            if time != IDLE {
                self.reached = self.reached.max(time);
            }
            self.next.watermark(time, out)?;
        }
        Ok(())
    }
}

impl<T: Record, F: Fn(&T) -> Time + Send> Push<T> for EventTime<F, T> {
    fn batch(&mut self, mut records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let known = std::mem::take(&mut out.splits);
        if records.is_empty() {
            return self.next.batch(records, out);
        }
        for split in known.iter().skip(1) {
            self.splits.entry(*split).or_default();
        }
        // The splits that seemed to have messages may only have had the ends of transactions.
        self.splits
            .retain(|split, of| of.latest.is_some() || known.contains(split));
        let now = self.now(out);
        let believed = self.latest_plausible(now);
        let clock = self.timing.clock.as_ref();
        let last = clock.map_or(Time::MAX, |clock| clock.latest().max(believed));
        let own = known.first().copied().unwrap_or(0);
        let own = self.splits.entry(own).or_default();
        (own.last_record_at, own.idle) = (Some(now), false);
        let (mut late, mut ahead) = (0, 0);
        records.retain(|record| {
            let time = (self.time)(record);
            if time > last {
                ahead += 1;
                return false;
            }
            late += u64::from(time < self.reached);
            own.observe(time, believed);
            true
        });
        self.timing.left_out.add(late, ahead);
        self.next.batch(records, out)?;
        self.emit_progress(false, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        match time {
            Time::MAX => {
                (self.timing.idle_after, self.timing.step) = (None, None);
                self.next.watermark(time, out)
            }
            IDLE => {
                self.splits.entry(0).or_default();
                self.splits.values_mut().for_each(|split| split.idle = true);
                self.emit_progress(false, out)
            }
            _ => Ok(()),
        }
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        if self.timing.idle_after.is_some() && self.splits.is_empty() {
            self.splits.insert(0, Split::default());
        }
        if self.timing.idle_after.is_some() || self.timing.clock.is_some() {
            self.emit_progress(true, out)?;
        }
        self.next.idle(out)
    }

    fn capture(&mut self, id: SnapshotId, into: &mut Captured) -> Result<(), TaskError> {
        let is_plain = self.timing.clock.is_none() && self.splits.keys().all(|split| *split == 0);
        if self.reads && !is_plain {
            let latest = self.splits.iter();
            let latest = latest.map(|(split, of)| (*split, of.latest));
            into.extra = to_bytes(&latest.collect::<Vec<_>>());
        }
        self.next.capture(id, into)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        if self.reads && !from.extra.is_empty() {
            let splits: Vec<(u32, Option<Time>)> = from_bytes(&from.extra)?;
            let clock = self.timing.clock.as_ref();
            let last = clock.map_or(Time::MAX, |clock| clock.latest());
            let split = |latest: Option<Time>| Split {
                latest: latest.filter(|latest| *latest <= last),
                ..Split::default()
            };
            self.splits = splits
                .into_iter()
                .map(|(number, latest)| (number, split(latest)))
                .collect();
        }
        self.next.restore(from)
    }

    pass_on!(ends);
}

/// After this many records in a row that are ahead of the clock, they are not considered to be
/// errors.
const AGREE: usize = 3;
