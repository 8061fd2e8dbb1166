//! Generates watermarks from record timestamps and an optional wall clock.

use std::collections::BTreeMap;

use chandy_lamport::SnapshotId;
use metrics::Counter;

use crate::body::message::{from_bytes, to_bytes};
use crate::body::metrics::TaskLabels;
use crate::body::ports::Ports;
use crate::body::push::{Push, delegate_to_next};
use crate::body::{CapturedState, Emitter, RestoredState};
use crate::operators::time_check::TimeCheck;
use crate::time::IDLE;
use crate::time::split::{ENDED, IdleTimers, Split, TimeBounds};
use crate::time::timing::{JumpPolicy, Timing};
use crate::{Record, TaskError, Time};

/// The operator that generates watermarks. The watermark is the latest timestamp of the slowest
/// split (source partition), minus the permitted delay. Upstream watermarks are dropped unless they
/// signal idleness or the end of input.
pub(crate) struct EventTime<F, T> {
    time: F,
    timing: Timing,
    check: TimeCheck,
    /// Whether the task reads a source, and so must track its splits.
    is_source: bool,
    dropped_ahead: Counter,
    has_warned_of_mixing: bool,
    splits: BTreeMap<u32, Split>,
    /// Whether the source owns `splits`, and lends them for each call.
    borrows_splits: bool,
    /// When the last watermark was computed. This precedes the reads that have happened since.
    computed_at: Option<Time>,
    /// The last watermark that was passed downstream, which may be the idle marker.
    last_watermark: Option<Time>,
    /// The highest watermark so far, not counting the idle and end-of-input markers.
    high_watermark: Time,
    next: Box<dyn Push<T>>,
}

/// The time after which a user should learn what the watermark is waiting for.
const LONG_WAIT: Time = 60_000;

/// The ID and latest timestamp of each split, as stored in snapshots.
type StoredSplits = Vec<(u32, Option<Time>)>;

/// Optional snapshot data that follows [`StoredSplits`]. It holds the watermark, and each split's
/// `read_at` and unconfirmed timestamps.
type StoredProgress = (Time, Vec<(Option<Time>, Vec<Time>)>);

impl<F, T> EventTime<F, T> {
    pub(crate) fn new(
        time: F,
        timing: Timing,
        check: TimeCheck,
        ports: &Ports,
        next: Box<dyn Push<T>>,
    ) -> Self {
        Self {
            time,
            timing,
            check,
            is_source: ports.forward_inputs == 0,
            dropped_ahead: TaskLabels::new(ports).dropped("ahead"),
            has_warned_of_mixing: false,
            splits: BTreeMap::new(),
            borrows_splits: false,
            computed_at: None,
            last_watermark: None,
            high_watermark: 0,
            next,
        }
    }

    /// Runs `call` with the splits that a [`SplitSource`](crate::SplitSource) has lent, and gives
    /// them back.
    fn with_splits(
        &mut self,
        splits: BTreeMap<u32, Split>,
        out: &mut Emitter,
        call: impl FnOnce(&mut Self, &mut Emitter) -> Result<(), TaskError>,
    ) -> Result<(), TaskError> {
        self.splits = splits;
        self.borrows_splits = true;
        let result = call(self, out);
        out.split_times = Some(std::mem::take(&mut self.splits));
        result
    }

    /// Returns the wall-clock time if a clock is configured, and the runtime's time otherwise.
    fn now(&self, out: &Emitter) -> Time {
        let clock = self.timing.clock.as_ref();
        clock.map_or(out.now, |clock| clock.now())
    }

    /// Returns the largest timestamp that keeps the watermark at or before the wall clock.
    fn latest_plausible(&self, now: Time) -> Time {
        match self.timing.clock {
            Some(_) => now.saturating_add(self.timing.max_delay),
            None => Time::MAX,
        }
    }

    fn time_bounds(&self, now: Time) -> TimeBounds {
        TimeBounds {
            now,
            plausible: self.latest_plausible(now),
            max_delay: self.timing.max_delay,
        }
    }

    /// Accepts pending timestamp jumps that have waited long enough while the source was idle. If
    /// the source has ended, no wait is required.
    fn accept_pending_jumps(
        &mut self,
        has_ended: bool,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        let is_waiting = self
            .splits
            .values()
            .any(|split| !split.unconfirmed.is_empty());
        let Some(jumps) = self.timing.jumps.filter(|_| is_waiting) else {
            return Ok(());
        };
        let wait = if has_ended { 0 } else { jumps.wait };
        let limits = self.time_bounds(self.now(out));
        for split in self.splits.values_mut() {
            split.confirm_when_idle(limits, JumpPolicy { wait, ..jumps });
        }
        self.emit_progress(false, out)
    }

    /// Makes the splits idle that have never had a record, if another one has. A periodic run may
    /// be too short for `idle_after` to pass, so they would hold back the watermark for ever.
    fn stop_waiting_for_empty_splits(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        let is_empty = |split: &Split| split.latest_seen().is_none();
        let counted = || self.splits.values().filter(|split| !split.is_ignored);
        if !counted().any(is_empty) || counted().all(is_empty) {
            return Ok(());
        }
        for split in self.splits.values_mut() {
            split.idle |= is_empty(split);
        }
        self.emit_progress(false, out)
    }

    /// Marks the splits as idle whose time was up before a read found them empty. A stall of the
    /// task therefore makes none idle, because records may have arrived during it.
    fn find_idle_splits(&mut self, now: Time, out: &mut Emitter) {
        for id in &out.delayed_splits {
            self.splits.entry(*id).or_default().restart_idle_timer();
        }
        self.carry_ahead(out);
        if let Some((previous, next)) = &mut out.idle_timers {
            self.carry_idle_timers(now, previous, next);
        }
        let before_read = self.computed_at.replace(now).unwrap_or(now);
        for split in self.splits.values_mut() {
            let waited = before_read.saturating_sub(*split.last_record_at.get_or_insert(now));
            let is_overdue = self.timing.idle_after.is_some_and(|after| waited >= after);
            // A plain source reads all its splits at once, and names those that are delayed.
            let is_drained = std::mem::take(&mut split.is_drained) || !self.borrows_splits;
            split.idle |= is_overdue && is_drained;
            split.was_drained = is_drained;
            let waits = now.saturating_sub(split.last_record_at.unwrap_or(now));
            let has_become_long = waited < LONG_WAIT && LONG_WAIT <= waits;
            split.is_long_awaited = has_become_long && self.timing.idle_after.is_none();
        }
    }

    /// Continues the timers of the `previous` batch, and records them for the `next`.
    fn carry_idle_timers(&mut self, now: Time, previous: &IdleTimers, next: &mut IdleTimers) {
        self.computed_at = self.computed_at.or(previous.computed_at);
        next.computed_at = Some(now);
        for (id, split) in &mut self.splits {
            let label = split.label.unwrap_or_else(|| u64::from(*id));
            let carried = previous.started_at.get(&label);
            let carried = carried.filter(|_| !split.has_own_timer).copied();
            let started_at = split.last_record_at.or(carried).unwrap_or(now);
            split.last_record_at = Some(started_at);
            next.started_at.insert(label, started_at);
            next.ahead.insert(label, split.ahead.clone());
        }
    }

    /// Continues each split's series of records that were ahead of the clock in the last batch.
    fn carry_ahead(&mut self, out: &Emitter) {
        let Some((previous, _)) = &out.idle_timers else {
            return;
        };
        for (id, split) in &mut self.splits {
            let label = split.label.unwrap_or_else(|| u64::from(*id));
            if !std::mem::replace(&mut split.has_carried_ahead, true) {
                split.ahead = previous.ahead.get(&label).cloned().unwrap_or_default();
            }
        }
    }

    /// Recomputes the watermark and emits it if it has advanced. `is_idle` is set if the source
    /// currently has no records.
    fn emit_progress(&mut self, is_idle: bool, out: &mut Emitter) -> Result<(), TaskError> {
        let now = self.now(out);
        let plausible = self.latest_plausible(now);
        self.find_idle_splits(now, out);
        for split in self.splits.values_mut() {
            split.accept_due_timestamps(plausible);
        }
        let step = self.timing.idle_increment();
        let split_time = |split: &Split| {
            let latest = split.latest?;
            let last = if out.paused {
                split.read_at
            } else {
                split.last_record_at
            };
            let age = split.read_at.unwrap_or(now).saturating_sub(latest);
            let is_recent = self.timing.age_max.is_none_or(|age_max| age <= age_max);
            // A split that only waits for its turn in a backlog must keep its time.
            let is_quiet = is_idle && (split.was_drained || out.paused);
            let last = last.filter(|_| is_quiet && step.is_some() && is_recent);
            Some(latest.saturating_add(last.map_or(0, |last| now.saturating_sub(last))))
        };
        let counted = || self.splits.values().filter(|split| !split.is_ignored);
        let active = counted().filter(|split| !split.idle);
        let slowest = active.map(split_time).min();
        let fastest = counted().filter_map(split_time).max();
        match (slowest, step) {
            // Do not emit a watermark while an active split has no timestamp yet.
            (Some(None), _) => Ok(()),
            (Some(Some(slowest)), _) => self.emit_watermark(slowest, is_idle, out),
            // All splits are idle, so use the largest of their timestamps.
            (None, Some(_)) => {
                fastest.map_or(Ok(()), |fastest| self.emit_watermark(fastest, is_idle, out))
            }
            (None, None) => {
                // With a short `idle_after`, time can advance between two idle moments.
                let is_news = |time: &Time| {
                    self.last_watermark != Some(IDLE)
                        || time.saturating_sub(self.timing.max_delay) > self.high_watermark
                };
                if let Some(fastest) = fastest.filter(is_news) {
                    self.emit_watermark(fastest, is_idle, out)?;
                }
                self.forward_watermark(IDLE, out)
            }
        }
    }

    /// Emits `time` minus the permitted delay as a watermark. Rate-limited while the source is
    /// idle.
    fn emit_watermark(
        &mut self,
        time: Time,
        is_idle: bool,
        out: &mut Emitter,
    ) -> Result<(), TaskError> {
        let time = time.saturating_sub(self.timing.max_delay);
        let step = self
            .timing
            .idle_increment()
            .filter(|_| is_idle)
            .unwrap_or(0);
        if step > 0 && time < self.high_watermark.saturating_add(step) {
            return Ok(());
        }
        self.forward_watermark(time, out)
    }

    /// Passes a watermark downstream if it is larger than the previous watermark, or if it ends an
    /// idle period.
    fn forward_watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        let is_new =
            |last_watermark| time > last_watermark || (last_watermark == IDLE && time != IDLE);
        if self.last_watermark.is_none_or(is_new) && !self.check.awaits_end() {
            self.last_watermark = Some(time);
            if time != IDLE {
                self.high_watermark = self.high_watermark.max(time);
            }
            self.next.watermark(time, out)?;
        }
        Ok(())
    }
}

impl<T: Record, F: Fn(&T) -> Time + Send> Push<T> for EventTime<F, T> {
    fn batch(&mut self, mut records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        if let Some(splits) = out.split_times.take() {
            return self.with_splits(splits, out, |this, out| this.batch(records, out));
        }
        let known = std::mem::take(&mut out.splits);
        if records.is_empty() {
            return self.next.batch(records, out);
        }
        // Register the unread splits, so that they hold back the watermark until their first
        // record.
        for split in known.iter().skip(1) {
            self.splits.entry(*split).or_default();
        }
        // Drop splits that turned out to be empty, such as Kafka partitions with only commit
        // markers.
        if !self.borrows_splits {
            self.splits.retain(|split, state| {
                state.latest.is_some() || !state.unconfirmed.is_empty() || known.contains(split)
            });
        }
        let now = self.now(out);
        let limits = self.time_bounds(now);
        let clock = self.timing.clock.as_ref();
        let last = clock.map_or(Time::MAX, |clock| {
            clock.max_timestamp().max(limits.plausible)
        });
        let current = known.first().copied().unwrap_or(0);
        // `MicroBatch` restores no watermark here, but the other splits show how far it has got.
        let others = self.splits.iter().filter(|(id, _)| **id != current);
        let front = others.filter_map(|(_, split)| split.latest).max();
        let front = front.unwrap_or(0).saturating_sub(self.timing.max_delay);
        self.splits.entry(current).or_default();
        self.carry_ahead(out);
        let ended = self.splits.get(&ENDED).filter(|_| self.borrows_splits);
        let ahead_before = ended.map(|ended| ended.ahead.clone());
        let current = self.splits.entry(current).or_default();
        if let Some(ahead) = ahead_before.filter(|_| current.read_at.is_none()) {
            current.ahead = ahead;
        }
        (current.last_record_at, current.idle) = (Some(now), false);
        current.read_at = Some(now);
        let is_behind = |record| (self.time)(record) < front.max(self.high_watermark);
        if let Some(name) = current
            .resumed_name
            .take_if(|_| records.iter().any(is_behind))
        {
            log::warn!(
                "{name} has grown after it was read to its end, and its new records may be late. \
                 Deliver complete files, or allow a longer delay in the job's Timing"
            );
        }
        let (mut late, mut ahead, mut jumps) = (0, 0, 0);
        records.retain(|record| {
            let time = (self.time)(record);
            if time > last {
                ahead += 1;
                return false;
            }
            late += u64::from(time < self.high_watermark);
            if self.timing.jumps.is_some() {
                jumps += u64::from(current.observe_with_jump_check(time, limits));
            } else {
                current.observe(time, limits.plausible);
            }
            true
        });
        if late > 0
            && !self.has_warned_of_mixing
            && let Some(warning) = self.check.warning_of_late_records()
        {
            self.has_warned_of_mixing = true;
            log::warn!("{warning}");
        }
        self.timing.counters.add([late, ahead, jumps]);
        self.dropped_ahead.increment(ahead);
        self.next.batch(records, out)?;
        self.emit_progress(false, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if let Some(splits) = out.split_times.take() {
            return self.with_splits(splits, out, |this, out| this.watermark(time, out));
        }
        match time {
            Time::MAX => {
                self.accept_pending_jumps(true, out)?;
                (self.timing.idle_after, self.timing.step) = (None, None);
                self.next.watermark(time, out)
            }
            // The source has no split.
            IDLE if self.is_source && self.splits.is_empty() => self.forward_watermark(IDLE, out),
            // The source has found its first split, which holds back the watermark from now on.
            0 if self.is_source && self.last_watermark == Some(IDLE) => {
                self.forward_watermark(self.high_watermark, out)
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
        if let Some(splits) = out.split_times.take() {
            return self.with_splits(splits, out, Self::idle);
        }
        self.accept_pending_jumps(out.paused, out)?;
        if out.paused && self.timing.idle_after.is_some() {
            self.stop_waiting_for_empty_splits(out)?;
        }
        if out.paused && self.timing.age_max.is_none() {
            return self.next.idle(out);
        }
        if self.timing.idle_after.is_some() && self.splits.is_empty() {
            self.splits.insert(0, Split::default());
        }
        if self.timing.idle_after.is_some() || self.timing.clock.is_some() || self.borrows_splits {
            self.emit_progress(true, out)?;
        }
        self.next.idle(out)
    }

    fn capture(&mut self, id: SnapshotId, into: &mut CapturedState) -> Result<(), TaskError> {
        let is_plain = self.timing.clock.is_none() && self.splits.keys().all(|split| *split == 0);
        let has_progress = self.timing.jumps.is_some() || self.timing.age_max.is_some();
        if self.is_source && (has_progress || !is_plain) {
            let latest = self.splits.iter();
            let latest = latest.map(|(split, state)| (*split, state.latest));
            into.extra = to_bytes(&latest.collect::<StoredSplits>());
            if has_progress {
                let stored = |split: &Split| {
                    (
                        split.read_at,
                        split.unconfirmed.iter().map(|(time, _)| *time).collect(),
                    )
                };
                let progress: StoredProgress = (
                    self.high_watermark,
                    self.splits.values().map(stored).collect(),
                );
                into.extra.extend(to_bytes(&progress));
            }
        }
        self.next.capture(id, into)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        if self.is_source && !from.extra.is_empty() {
            let (splits, (high_watermark, progress)): (StoredSplits, StoredProgress) =
                match from_bytes(&from.extra) {
                    Ok(splits) => (splits, StoredProgress::default()),
                    Err(_) => from_bytes(&from.extra)?,
                };
            let clock = self.timing.clock.as_ref();
            let last = clock.map_or(Time::MAX, |clock| clock.max_timestamp());
            let split = |latest: Option<Time>| Split {
                latest: latest.filter(|latest| *latest <= last),
                ..Split::default()
            };
            self.splits = splits
                .into_iter()
                .map(|(number, latest)| (number, split(latest)))
                .collect();
            self.high_watermark = if high_watermark <= last {
                high_watermark
            } else {
                0
            };
            let now = clock.map_or(0, |clock| clock.now());
            for (split, (read_at, times)) in self.splits.values_mut().zip(progress) {
                split.read_at = read_at;
                // Each micro-batch restores the task, and must not restart the wait.
                let since = read_at.filter(|_| from.detached && clock.is_some());
                let since = since.unwrap_or(now);
                split.unconfirmed = times.into_iter().map(|time| (time, since)).collect();
            }
        }
        self.next.restore(from)
    }

    delegate_to_next!(ends);
}
