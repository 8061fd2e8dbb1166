//! Tracks the event time of one source split, and detects outlier timestamps.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::Time;
use crate::time::timing::JumpPolicy;

/// The bounds against which a record's timestamp is checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeBounds {
    pub(crate) now: Time,
    /// The largest timestamp that does not count as ahead of the clock.
    pub(crate) plausible: Time,
    /// The maximum out-of-orderness of records.
    pub(crate) max_delay: Time,
}

/// The timestamp of the latest record that has been read, and when that happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct LatestRecord {
    time: Time,
    read_at: Option<Time>,
}

/// The idle timers of a task's splits. `MicroBatch` carries them from one batch to the next. They
/// are not in snapshots, because the time without a running job is no idle time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "micro-batch", derive(rdd::Row))]
pub(crate) struct IdleTimers {
    /// When the task last computed a watermark.
    pub(crate) computed_at: Option<Time>,
    /// The [`Split::last_record_at`] of each split, by its label.
    pub(crate) started_at: BTreeMap<u64, Time>,
    /// The [`Split::ahead`] of each split, by its label.
    pub(crate) ahead: BTreeMap<u64, Vec<Time>>,
}

/// The ID under which a task lends the latest time of its splits that have ended.
pub(crate) const ENDED: u32 = 0;

/// The event-time state of a split. A split is an independently ordered part of a source, such as a
/// Kafka partition. A [`SplitSource`](crate::SplitSource) stores it in snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Split {
    /// The time of the split's latest record, if there was one.
    pub(crate) latest: Option<Time>,
    /// When the split's last record arrived, or when the operator began to wait for it.
    #[serde(skip)]
    pub(crate) last_record_at: Option<Time>,
    /// Whether the idle timer has been started since the split was restored.
    #[serde(skip)]
    pub(crate) has_own_timer: bool,
    /// Identifies the split in [`IdleTimers`], unless its ID is the same in each batch.
    #[serde(skip)]
    pub(crate) label: Option<u64>,
    #[serde(skip)]
    pub(crate) idle: bool,
    /// Whether a read has found the split empty since the last watermark was computed.
    #[serde(skip)]
    pub(crate) is_drained: bool,
    /// Whether the split had no unread records when the last watermark was computed.
    #[serde(skip)]
    pub(crate) was_drained: bool,
    /// Whether `ahead` continues that of the previous batch of `MicroBatch`.
    #[serde(skip)]
    pub(crate) has_carried_ahead: bool,
    /// Whether the split's time is left out of the watermark.
    #[serde(skip)]
    pub(crate) is_ignored: bool,
    /// Whether the wait for a record has just become so long that it may need a warning.
    #[serde(skip)]
    pub(crate) is_long_awaited: bool,
    /// The split's name, if it had ended and has grown since, and no warning has said so.
    #[serde(skip)]
    pub(crate) resumed_name: Option<String>,
    /// The timestamps of the most recent consecutive records that were ahead of the clock.
    #[serde(skip)]
    pub(crate) ahead: Vec<Time>,
    /// The time at which the split's last record was read. Unlike `last_record_at`, this field is
    /// restored from snapshots.
    pub(crate) read_at: Option<Time>,
    /// The `(timestamp, read time)` of each record held back as part of an unconfirmed forward
    /// jump.
    pub(crate) unconfirmed: VecDeque<(Time, Time)>,
}

impl Split {
    /// Makes the split active, as if a record had just arrived.
    pub(crate) fn restart_idle_timer(&mut self) {
        self.last_record_at = None;
        self.has_own_timer = true;
        self.idle = false;
        self.is_drained = false;
    }

    pub(crate) fn latest_record(&self) -> Option<LatestRecord> {
        let read_at = self.read_at;
        self.latest.map(|time| LatestRecord { time, read_at })
    }

    /// Takes the time of another split's record, and returns whether that is later than its own.
    pub(crate) fn advance_to(&mut self, record: Option<LatestRecord>) -> bool {
        let Some(record) = record.filter(|record| Some(record.time) > self.latest) else {
            return false;
        };
        self.latest = Some(record.time);
        self.read_at = record.read_at;
        true
    }

    /// Returns what must be stored of a split that has ended.
    pub(crate) fn summary(&self) -> Self {
        Self {
            latest: self.latest,
            read_at: self.read_at,
            unconfirmed: self.unconfirmed.back().copied().into_iter().collect(),
            ..Self::default()
        }
    }

    /// Records a timestamp. A timestamp later than `now` advances event time only once several
    /// consecutive records have been ahead of the clock.
    pub(crate) fn observe(&mut self, time: Time, now: Time) {
        if time <= now {
            self.ahead.clear();
            self.latest = self.latest.max(Some(time));
            return;
        }
        self.ahead.push(time);
        if self.ahead.len() > CLOCK_SKEW_THRESHOLD {
            self.ahead.remove(0);
        }
        if self.ahead.len() == CLOCK_SKEW_THRESHOLD {
            self.latest = self.latest.max(self.ahead.iter().min().copied());
        }
    }

    /// Accepts future timestamps that the clock has now caught up with.
    pub(crate) fn accept_due_timestamps(&mut self, now: Time) {
        let due = self.ahead.extract_if(.., |time| *time <= now).max();
        self.latest = self.latest.max(due);
    }

    /// Like [`observe`](Self::observe), but holds back a timestamp that jumps so far ahead that the
    /// preceding record would be late. Returns whether this record shows that an earlier jump was
    /// an outlier.
    pub(crate) fn observe_with_jump_check(&mut self, time: Time, limits: TimeBounds) -> bool {
        let horizon = time.saturating_add(limits.max_delay);
        let before = self.unconfirmed.len();
        // Discard the pending jumps that would make this record late. Skip this if the record is
        // late even without those jumps.
        if self.latest.is_none_or(|latest| latest <= horizon) {
            while self
                .unconfirmed
                .back()
                .is_some_and(|(pending, _)| *pending > horizon)
            {
                self.unconfirmed.pop_back();
            }
        }
        let refutes = self.unconfirmed.len() < before;
        if self.is_jump(time, limits) {
            self.unconfirmed.push_back((time, limits.now));
        } else {
            self.observe(time, limits.plausible);
        }
        self.confirm_jumps_while(limits, |split, _, _| {
            split.unconfirmed.len() > UNCONFIRMED_MAX
        });
        refutes
    }

    /// Accepts the pending timestamp jumps that the `JumpPolicy` allows. This is called while the
    /// source is idle, when there are no further records that could confirm or reject them.
    pub(crate) fn confirm_when_idle(
        &mut self,
        limits: TimeBounds,
        JumpPolicy { wait, span }: JumpPolicy,
    ) {
        self.confirm_jumps_while(limits, |split, time, read_at| {
            let has_waited = limits.now.saturating_sub(read_at) >= wait;
            if time <= limits.plausible {
                return has_waited || time.abs_diff(limits.now) <= limits.max_delay.max(wait);
            }
            let was_ahead = split
                .latest_accepted()
                .is_none_or(|front| front > limits.plausible);
            let last = split.unconfirmed.back().map_or(time, |(last, _)| *last);
            has_waited && (was_ahead || last.saturating_sub(time) >= span)
        });
    }

    fn confirm_jumps_while(
        &mut self,
        limits: TimeBounds,
        is_confirmed: impl Fn(&Self, Time, Time) -> bool,
    ) {
        while let Some(&(time, read_at)) = self.unconfirmed.front()
            && (!self.is_jump(time, limits) || is_confirmed(self, time, read_at))
        {
            self.unconfirmed.pop_front();
            self.observe(time, limits.plausible);
        }
    }

    /// Returns the latest timestamp seen, including the last one of an unconfirmed jump.
    pub(crate) fn latest_seen(&self) -> Option<Time> {
        self.latest
            .max(self.unconfirmed.back().map(|(time, _)| *time))
    }

    /// Returns the latest timestamp seen, ignoring the timestamps of unconfirmed jumps.
    fn latest_accepted(&self) -> Option<Time> {
        self.latest.max(self.ahead.last().copied())
    }

    fn is_jump(&self, time: Time, limits: TimeBounds) -> bool {
        self.latest_accepted()
            .is_none_or(|front| time > front.saturating_add(limits.max_delay))
    }
}

/// Number of consecutive future timestamps after which they are accepted as clock skew.
const CLOCK_SKEW_THRESHOLD: usize = 3;
/// A timestamp jump is accepted once this many records have followed it without refuting it.
const UNCONFIRMED_MAX: usize = 4_096;
