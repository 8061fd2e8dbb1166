//! Joins: pairs of records of two streams with equal keys and close times.

use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::Time;
use crate::timers::Context;

/// The result of [`join_or_alone`](crate::KeyedStream::join_or_alone).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Joined<L, R> {
    /// A record of each stream.
    Both(L, R),
    /// A record of the first stream without a partner, either because there was none, or because it
    /// came too late.
    Left(L),
    /// A record of the second stream that had no partner, or arrived too late.
    Right(R),
}

/// The range by which a record of the second stream may be later than its partner; negative if it
/// may be earlier.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Within {
    least: i64,
    most: i64,
}

/// The records of a key that may still have partners, by time.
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

impl Within {
    pub(crate) fn new(range: &RangeInclusive<i64>) -> Self {
        let (least, most) = (*range.start(), *range.end());
        assert!(least <= most, "no time is within {least} and {most}");
        Self { least, most }
    }

    /// The same range from the perspective of the second stream.
    fn reversed(self) -> Self {
        Self {
            least: self.most.saturating_neg(),
            most: self.least.saturating_neg(),
        }
    }

    /// The times of possible partners of a record.
    fn of(self, time: Time) -> Range<Time> {
        time.saturating_add_signed(self.least)..self.end(time)
    }

    /// The watermark from which on a record can get no more partners.
    fn end(self, time: Time) -> Time {
        match time.checked_add_signed(self.most) {
            Some(last) => last.saturating_add(1),
            // The range starts before time 0, or extends to the end of time.
            None if self.most < 0 => 0,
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
        within: Within,
        context: &mut Context<'_, Joined<L, R>>,
    ) {
        let late = time < context.watermark();
        match record {
            Ok(left) if late => context.emit(Joined::Left(left)),
            Err(right) if late => context.emit(Joined::Right(right)),
            Ok(left) => {
                let pair = |right: &R| Joined::Both(left.clone(), right.clone());
                let paired = emit_pairs(&mut self.right, within.of(time), context, pair);
                insert(&mut self.left, time, left, paired);
                context.call_by(within.end(time));
            }
            Err(right) => {
                let within = within.reversed();
                let pair = |left: &L| Joined::Both(left.clone(), right.clone());
                let paired = emit_pairs(&mut self.left, within.of(time), context, pair);
                insert(&mut self.right, time, right, paired);
                context.call_by(within.end(time));
            }
        }
    }

    /// Removes the records that can get no more partners.
    pub(crate) fn end(&mut self, within: Within, context: &mut Context<'_, Joined<L, R>>) {
        let left = evict_expired(&mut self.left, within, context, Joined::Left);
        let right = evict_expired(&mut self.right, within.reversed(), context, Joined::Right);
        match left.into_iter().chain(right).min() {
            Some(next) => context.call_by(next),
            None => context.clear(),
        }
    }
}

/// Emits all pairs with a new record; returns whether there were any.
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

/// Inserts a record after those with the same time.
fn insert<T>(all: &mut Vec<BufferedRecord<T>>, time: Time, record: T, paired: bool) {
    let place = all.partition_point(|other| other.time <= time);
    let one = BufferedRecord {
        time,
        record,
        paired,
    };
    all.insert(place, one);
}

/// Removes expired records; returns when the next one expires.
fn evict_expired<T, U>(
    all: &mut Vec<BufferedRecord<T>>,
    within: Within,
    context: &mut Context<'_, U>,
    alone: impl Fn(T) -> U,
) -> Option<Time> {
    let over = all.partition_point(|one| within.end(one.time) <= context.watermark());
    for one in all.drain(..over).filter(|one| !one.paired) {
        context.emit(alone(one.record));
    }
    all.first().map(|one| within.end(one.time))
}
