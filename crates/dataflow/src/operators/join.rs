//! Interval joins, which pair records from two streams that have equal keys and nearby timestamps.

use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::Time;
use crate::operators::stream_time::Delay;
use crate::operators::timers::Context;

/// The result of [`outer_join`](crate::KeyedStream::outer_join).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Joined<L, R> {
    /// A matching pair, with one record from each stream.
    Both(L, R),
    /// A record from the first stream that had no match or arrived too late.
    Left(L),
    /// A record from the second stream that had no match or arrived too late.
    Right(R),
}

/// Whether a join emits the records that expire without a match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinKind {
    Inner,
    Outer,
}

/// The inclusive bounds of an interval join on `right time - left time`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinInterval {
    lower: i64,
    upper: i64,
    /// Expired records are evicted at the multiples of this time.
    eviction_step: Time,
}

/// The buffered records of one key in an interval join, sorted by timestamp.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Waiting<L, R> {
    left: Vec<BufferedRecord<L>>,
    right: Vec<BufferedRecord<R>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct BufferedRecord<T> {
    time: Time,
    record: T,
    /// Whether the record has been paired.
    paired: bool,
}

impl JoinInterval {
    pub(crate) fn new(range: &RangeInclusive<i64>, kind: JoinKind) -> Self {
        let (lower, upper) = (*range.start(), *range.end());
        assert!(
            lower <= upper,
            "the join interval {lower}..={upper} is empty"
        );
        // An inner join emits nothing when records expire, so it can evict many with one timer.
        let eviction_step = match kind {
            JoinKind::Inner => (lower.abs_diff(upper) / 4).max(1),
            JoinKind::Outer => 1,
        };
        Self {
            lower,
            upper,
            eviction_step,
        }
    }

    /// Returns how far the watermark can be past a buffered record of either stream.
    pub(crate) fn delay(self) -> Delay {
        let (left, right) = (self.upper.max(0), self.lower.min(0));
        Delay::of(left.unsigned_abs().max(right.unsigned_abs()))
    }

    /// Returns the same range from the perspective of the second stream.
    fn with_sides_swapped(self) -> Self {
        Self {
            lower: self.upper.saturating_neg(),
            upper: self.lower.saturating_neg(),
            ..self
        }
    }

    /// Returns the range of timestamps that a record at `time` can match.
    fn matching_times(self, time: Time) -> Range<Time> {
        time.saturating_add_signed(self.lower)..self.expiry_time(time)
    }

    /// Returns when to evict the records that expire at `expiry`.
    fn eviction_time(self, expiry: Time) -> Time {
        let rounded = expiry.checked_next_multiple_of(self.eviction_step);
        rounded.unwrap_or(expiry)
    }

    /// Returns the watermark at which a record with this timestamp can no longer be matched.
    fn expiry_time(self, time: Time) -> Time {
        match time.checked_add_signed(self.upper) {
            Some(last) => last.saturating_add(1),
            // The addition overflowed, so the interval ends either before time 0 or after
            // `Time::MAX`.
            None if self.upper < 0 => 0,
            None => Time::MAX,
        }
    }
}

impl<L: Clone, R: Clone> Waiting<L, R> {
    pub(crate) fn new() -> Self {
        Self {
            left: Vec::new(),
            right: Vec::new(),
        }
    }

    pub(crate) fn add(
        &mut self,
        record: Result<L, R>,
        time: Time,
        within: JoinInterval,
        context: &mut Context<'_, Joined<L, R>>,
    ) {
        // The matches of a late record may have been evicted, so it is emitted as unmatched.
        let late = time < context.watermark();
        context.is_late = late;
        match record {
            Ok(left) if late => context.emit(Joined::Left(left)),
            Err(right) if late => context.emit(Joined::Right(right)),
            Ok(left) => {
                let pair = |right: &R| Joined::Both(left.clone(), right.clone());
                let paired =
                    emit_pairs(&mut self.right, within.matching_times(time), context, pair);
                insert(&mut self.left, time, left, paired);
                context.ensure_timer_by(within.eviction_time(within.expiry_time(time)));
            }
            Err(right) => {
                let within = within.with_sides_swapped();
                let pair = |left: &L| Joined::Both(left.clone(), right.clone());
                let paired = emit_pairs(&mut self.left, within.matching_times(time), context, pair);
                insert(&mut self.right, time, right, paired);
                context.ensure_timer_by(within.eviction_time(within.expiry_time(time)));
            }
        }
        // A late record sets no timer, so nothing else would remove the state of a new key.
        if self.left.is_empty() && self.right.is_empty() {
            context.clear();
        }
    }

    /// Removes the records that can no longer be matched.
    pub(crate) fn expire(
        &mut self,
        within: JoinInterval,
        kind: JoinKind,
        context: &mut Context<'_, Joined<L, R>>,
    ) {
        let left = evict_expired(&mut self.left, within, kind, context, Joined::Left);
        let right = evict_expired(
            &mut self.right,
            within.with_sides_swapped(),
            kind,
            context,
            Joined::Right,
        );
        match left.into_iter().chain(right).min() {
            Some(next) => context.ensure_timer_by(within.eviction_time(next)),
            None => context.clear(),
        }
    }
}

/// Pairs a new record with each buffered record in `times`, and emits the pairs. Returns whether
/// there were any.
fn emit_pairs<T, U>(
    others: &mut [BufferedRecord<T>],
    times: Range<Time>,
    context: &mut Context<'_, U>,
    pair: impl Fn(&T) -> U,
) -> bool {
    let begin = others.partition_point(|other| other.time < times.start);
    let near = others[begin..].iter_mut();
    let mut any = false;
    for other in near.take_while(|other| other.time < times.end) {
        other.paired = true;
        any = true;
        context.emit(pair(&other.record));
    }
    any
}

/// Inserts a record in timestamp order, after any records with the same timestamp.
fn insert<T>(buffer: &mut Vec<BufferedRecord<T>>, time: Time, record: T, paired: bool) {
    let index = buffer.partition_point(|other| other.time <= time);
    let entry = BufferedRecord {
        time,
        record,
        paired,
    };
    buffer.insert(index, entry);
}

/// Removes expired records. Returns when the next one expires.
fn evict_expired<T, U>(
    buffer: &mut Vec<BufferedRecord<T>>,
    within: JoinInterval,
    kind: JoinKind,
    context: &mut Context<'_, U>,
    unmatched: impl Fn(T) -> U,
) -> Option<Time> {
    let expired =
        buffer.partition_point(|entry| within.expiry_time(entry.time) <= context.watermark());
    let is_emitted = |entry: &BufferedRecord<T>| kind == JoinKind::Outer && !entry.paired;
    for entry in buffer.drain(..expired).filter(is_emitted) {
        context.emit(unmatched(entry.record));
    }
    buffer.first().map(|entry| within.expiry_time(entry.time))
}
