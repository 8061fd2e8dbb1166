//! Options for deriving event time from record timestamps and the wall clock.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::Time;

/// The watermark strategy for [`Stream::timed`](crate::Stream::timed).
///
/// For a live stream, the program can supply a wall clock with [`clock`](Self::clock). This
/// prevents a record dated far in the future from closing all windows and making all subsequent
/// records late.
///
/// # Examples
///
/// ```
/// use dataflow::{Timing, TimingCounters};
///
/// let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
/// let counters = TimingCounters::default();
/// // Allow 5 s of disorder, and drop records dated more than an hour ahead.
/// let timing = Timing::new(5).clock(now, 3_600).idle_after(60).count(&counters);
/// ```
#[derive(Clone, Debug)]
pub struct Timing {
    pub(crate) max_delay: Time,
    pub(crate) idle_after: Option<Time>,
    pub(crate) clock: Option<Clock>,
    pub(crate) step: Option<Time>,
    pub(crate) age_max: Option<Time>,
    pub(crate) jumps: Option<JumpPolicy>,
    pub(crate) counters: TimingCounters,
}

/// The arguments of [`Timing::confirm_jumps`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct JumpPolicy {
    pub(crate) wait: Time,
    pub(crate) span: Time,
}

/// Counters of late, dropped and future-dated records, and of rejected timestamp jumps. Attach them
/// with [`Timing::count`]; clones share their values.
#[derive(Clone, Debug, Default)]
pub struct TimingCounters(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The late records, future-dated records and rejected jumps.
    totals: [AtomicU64; 3],
    dropped: Mutex<BTreeMap<String, u64>>,
}

/// The wall clock, and the maximum by which a timestamp may exceed it.
#[derive(Clone)]
pub(crate) struct Clock {
    now: Arc<dyn Fn() -> Time + Send + Sync>,
    ahead: Time,
}

impl Timing {
    /// Creates a strategy for records that are up to `max_delay` out of order. The watermark trails
    /// the latest timestamp by this amount.
    #[must_use]
    pub fn new(max_delay: Time) -> Self {
        Self {
            max_delay,
            idle_after: None,
            clock: None,
            step: None,
            age_max: None,
            jumps: None,
            counters: TimingCounters::default(),
        }
    }

    /// Stops waiting for a task or split that has had no records for the duration `after`. Records
    /// that it produces afterwards may be late.
    ///
    /// The duration is measured by the configured clock. Without a clock, it uses the runtime's
    /// time, as in [`event_time_with_idleness`](crate::Stream::event_time_with_idleness).
    #[must_use]
    pub fn idle_after(self, after: Time) -> Self {
        Self {
            idle_after: Some(after),
            ..self
        }
    }

    /// Bounds event time by a wall clock. `now` returns the current time in the same unit as the
    /// record timestamps.
    ///
    /// A record is dropped if its timestamp exceeds the clock by more than `ahead`. Records that
    /// exceed it by less are kept, but they advance event time only if three arrive in a row. Such
    /// a run indicates that the producer uses a different clock, for example in another time zone.
    ///
    /// On restore, a stored event time is discarded if it exceeds the clock by more than `ahead`.
    #[must_use]
    pub fn clock(self, now: impl Fn() -> Time + Send + Sync + 'static, ahead: Time) -> Self {
        let clock = Clock {
            now: Arc::new(now),
            ahead,
        };
        Self {
            clock: Some(clock),
            ..self
        }
    }

    /// Advances event time with the clock while the source is idle, in increments of `step`, so
    /// that timers still fire. Records that were delayed in the meantime may then be late. This has
    /// no effect without a clock.
    #[must_use]
    pub fn advance_when_idle(self, step: Time) -> Self {
        Self {
            step: Some(step),
            ..self
        }
    }

    /// Like [`advance_when_idle`](Self::advance_when_idle), but applies only if the last record was
    /// at most `age_max` old when it was read. A stall while replaying an old log therefore does
    /// not advance event time. For a job that [pauses](crate::Job::pause_at_end), the time between
    /// runs counts as idle time.
    #[must_use]
    pub fn advance_when_recent(self, step: Time, age_max: Time) -> Self {
        Self {
            age_max: Some(age_max),
            ..self.advance_when_idle(step)
        }
    }

    /// Delays a forward jump in event time until later records confirm it. This prevents a sender
    /// with a fast clock from making other senders' records late. No record is dropped.
    ///
    /// A jump is an increase of more than the permitted delay. It is confirmed if none of the next
    /// 4,096 records returns to the earlier time. If the source runs out of records first, the jump
    /// is confirmed after `wait`.
    ///
    /// A jump to the current wall-clock time skips that wait. A jump past the wall clock
    /// additionally requires the records since the jump to cover a period of `span`.
    #[must_use]
    pub fn confirm_jumps(self, wait: Time, span: Time) -> Self {
        Self {
            jumps: Some(JumpPolicy { wait, span }),
            ..self
        }
    }

    /// Counts the records that are too late or too far ahead, here and in all later operators.
    #[must_use]
    pub fn count(self, counters: &TimingCounters) -> Self {
        Self {
            counters: counters.clone(),
            ..self
        }
    }

    /// Returns the increment by which event time advances while the source is idle. Returns `None`
    /// unless both an increment and a clock are configured.
    pub(crate) fn idle_increment(&self) -> Option<Time> {
        self.step.filter(|_| self.clock.is_some())
    }
}

impl TimingCounters {
    /// Returns the number of records that arrived behind the watermark, and so may be missing from
    /// results. It includes the results of one operator that a later one has dropped. Some records
    /// may be counted twice, for example after a restore.
    #[must_use]
    pub fn late(&self) -> u64 {
        // A record that is in order for its source is still late if an operator has gone on
        // without that source, because it was idle or is new.
        let most_dropped = self.lock_dropped().values().copied().max();
        let late_at_sources = self.0.totals[0].load(Ordering::Relaxed);
        late_at_sources.max(most_dropped.unwrap_or(0))
    }

    /// Returns the number of late records that each window, session or join operator has dropped,
    /// by its name. Some records may be counted twice after a restore, and by replicas.
    #[must_use]
    pub fn dropped(&self) -> BTreeMap<String, u64> {
        self.lock_dropped().clone()
    }

    /// Returns the number of records that were dropped for being too far ahead of the clock. Some
    /// records may be counted twice after a restore.
    #[must_use]
    pub fn ahead(&self) -> u64 {
        self.0.totals[1].load(Ordering::Relaxed)
    }

    /// Returns the number of [timestamp jumps](Timing::confirm_jumps) that were rejected as
    /// outliers.
    #[must_use]
    pub fn jumps(&self) -> u64 {
        self.0.totals[2].load(Ordering::Relaxed)
    }

    /// Adds to the counts of late records, future-dated records and rejected jumps, in that order.
    pub(crate) fn add(&self, counts: [u64; 3]) {
        for (count, more) in self.0.totals.iter().zip(counts) {
            if more > 0 {
                count.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// Counts records that `operator` has dropped. Unless they are the results of an earlier
    /// operator, they have been counted as late where the watermarks are generated.
    pub(crate) fn add_dropped(&self, operator: &str, count: u64, are_results: bool) {
        *self.lock_dropped().entry(operator.into()).or_default() += count;
        if are_results {
            self.add([count, 0, 0]);
        }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn lock_dropped(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.0.dropped.lock()
    }
}

impl Clock {
    pub(crate) fn now(&self) -> Time {
        (self.now)()
    }

    /// Returns the latest timestamp that the clock permits for a record.
    pub(crate) fn max_timestamp(&self) -> Time {
        self.now().saturating_add(self.ahead)
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a clock, and {} more", self.ahead)
    }
}
