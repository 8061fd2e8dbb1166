//! The event time of one part of a source, and the detection of records with wrong times.

use std::collections::VecDeque;

use crate::Time;
use crate::timing::Jumps;

/// The times with which a record is compared.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) now: Time,
    /// Later times are ahead of the clock.
    pub(crate) plausible: Time,
    /// The permitted disorder.
    pub(crate) late: Time,
}

/// A part of the source with its own order of records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Split {
    /// The time of the split's latest record, if there was one.
    pub(crate) latest: Option<Time>,
    /// When the split's last record arrived, or when the operator began to wait for it.
    pub(crate) last_record_at: Option<Time>,
    pub(crate) idle: bool,
    /// The times of the split's last records, if these were ahead of the clock.
    pub(crate) ahead: Vec<Time>,
    /// When the split's last record was read, also by an earlier run.
    pub(crate) read_at: Option<Time>,
    /// The records since an unconfirmed jump: their times, and when they were read.
    pub(crate) unconfirmed: VecDeque<(Time, Time)>,
}

impl Split {
    /// Processes a record with `time`. A time later than `now` only counts once several records in
    /// a row are that late.
    pub(crate) fn observe(&mut self, time: Time, now: Time) {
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
    pub(crate) fn catch_up(&mut self, now: Time) {
        let due = self.ahead.extract_if(.., |time| *time <= now).max();
        self.latest = self.latest.max(due);
    }

    /// Like [`observe`](Self::observe), but holds back a time that would make the preceding record
    /// late. Returns whether this record shows that a jump was wrong.
    pub(crate) fn observe_with_neighbours(&mut self, time: Time, limits: Limits) -> bool {
        let reach = time.saturating_add(limits.late);
        let before = self.unconfirmed.len();
        // A record that is late itself is no evidence against others.
        if self.latest.is_none_or(|latest| latest <= reach) {
            while self
                .unconfirmed
                .back()
                .is_some_and(|(held, _)| *held > reach)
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
        self.confirm_while(limits, |split, _, _| {
            split.unconfirmed.len() > UNCONFIRMED_MAX
        });
        refutes
    }

    /// Confirms jumps while the source has no records that could refute them.
    pub(crate) fn confirm_when_idle(&mut self, limits: Limits, Jumps { wait, span }: Jumps) {
        self.confirm_while(limits, |split, time, read_at| {
            let has_waited = limits.now.saturating_sub(read_at) >= wait;
            if time <= limits.plausible {
                return has_waited || time.abs_diff(limits.now) <= limits.late.max(wait);
            }
            let was_ahead = split.front().is_none_or(|front| front > limits.plausible);
            let last = split.unconfirmed.back().map_or(time, |(last, _)| *last);
            has_waited && (was_ahead || last.saturating_sub(time) >= span)
        });
    }

    fn confirm_while(&mut self, limits: Limits, is_confirmed: impl Fn(&Self, Time, Time) -> bool) {
        while let Some(&(time, read_at)) = self.unconfirmed.front()
            && (!self.is_jump(time, limits) || is_confirmed(self, time, read_at))
        {
            self.unconfirmed.pop_front();
            self.observe(time, limits.plausible);
        }
    }

    /// The latest time that is not held back as a jump.
    fn front(&self) -> Option<Time> {
        self.latest.max(self.ahead.last().copied())
    }

    fn is_jump(&self, time: Time, limits: Limits) -> bool {
        self.front()
            .is_none_or(|front| time > front.saturating_add(limits.late))
    }
}

/// After this many records in a row that are ahead of the clock, they are not considered to be
/// errors.
const AGREE: usize = 3;
/// A jump is confirmed by this many records after it.
const UNCONFIRMED_MAX: usize = 4_096;
