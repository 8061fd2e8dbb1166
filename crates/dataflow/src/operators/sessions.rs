//! Session windows: groups of a key's records that are separated by gaps of inactivity.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::Time;
use crate::operators::timers::Context;

/// The open sessions of a key, in time order. Any two sessions are at least the session gap apart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sessions<A>(Vec<Session<A>>);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Session<A> {
    first: Time,
    last: Time,
    value: A,
}

impl<A> Session<A> {
    /// Returns the earliest timestamp that is too late to extend this session.
    fn expiry_time(&self, gap: Time) -> Time {
        self.last.saturating_add(gap)
    }
}

impl<A> Sessions<A> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns the index range of the sessions that a record at `time` would join. Returns `None`
    /// if the record would start a new session that has already expired.
    pub(crate) fn overlapping(
        &self,
        time: Time,
        gap: Time,
        watermark: Time,
    ) -> Option<Range<usize>> {
        let begin = self
            .0
            .partition_point(|session| session.expiry_time(gap) <= time);
        let near = |session: &Session<A>| session.first < time.saturating_add(gap);
        let end = begin + self.0[begin..].partition_point(near);
        let expired = begin == end && time.saturating_add(gap) <= watermark;
        (!expired).then_some(begin..end)
    }

    /// Merges the sessions in `range` and adds a record to the result. Starts a new session if
    /// `range` is empty.
    pub(crate) fn add(
        &mut self,
        range: Range<usize>,
        time: Time,
        first: impl FnOnce() -> A,
        add: impl FnOnce(&mut A),
        merge: impl Fn(&mut A, A),
    ) {
        let index = range.start;
        if range.is_empty() {
            let new = Session {
                first: time,
                last: time,
                value: first(),
            };
            self.0.insert(index, new);
        }
        let others: Vec<_> = self.0.drain(index + 1..range.end.max(index + 1)).collect();
        let merged = &mut self.0[index];
        merged.first = merged.first.min(time);
        merged.last = merged.last.max(time);
        add(&mut merged.value);
        for other in others {
            merged.last = merged.last.max(other.last);
            merge(&mut merged.value, other.value);
        }
    }

    /// Removes the sessions that the watermark has closed, and returns each as
    /// `(first timestamp, last timestamp, value)`.
    pub(crate) fn expire(
        &mut self,
        gap: Time,
        watermark: Time,
    ) -> impl Iterator<Item = (Time, Time, A)> + use<'_, A> {
        let expired = |session: &Session<A>| session.expiry_time(gap) <= watermark;
        let expired = self.0.partition_point(expired);
        let ended = self.0.drain(..expired);
        ended.map(|session| (session.first, session.last, session.value))
    }

    /// Sets a timer for the end of the key's earliest session, or clears the key's state if it has
    /// no session. A single timer is enough, because it is set again if it fires too early.
    pub(crate) fn schedule_timer<U>(&self, gap: Time, context: &mut Context<'_, U>) {
        match self.0.first() {
            Some(first) => context.ensure_timer_by(first.expiry_time(gap)),
            None => context.clear(),
        }
    }
}
