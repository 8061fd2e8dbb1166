//! How event time flows from one operator to the next.
//!
//! Operators take timestamps from the records themselves. A window, for example, emits a time that
//! its own watermark has already passed. Its task therefore holds back the watermark that it sends,
//! so that the result is not late for the next operator.

use metrics::Counter;

use crate::body::Emitter;
use crate::body::metrics::TaskLabels;
use crate::body::ports::Ports;
use crate::body::push::{Push, delegate_to_next};
use crate::operators::time_check::{Mixing, TimeOrigin};
use crate::time::IDLE;
use crate::{TaskError, Time, TimingCounters};

/// The amount by which the timestamps of an operator's results may trail its watermark.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Delay {
    longest: Time,
    /// If not 0, the earliest timestamp of each result is a multiple of this.
    step: Time,
}

impl Delay {
    pub(crate) const fn of(longest: Time) -> Self {
        Self::in_steps(longest, 0)
    }

    pub(crate) const fn in_steps(longest: Time, step: Time) -> Self {
        Self { longest, step }
    }

    /// Returns the earliest timestamp that a result can have after `watermark`. The markers for
    /// idleness and the end of input pass unchanged.
    pub(crate) fn hold(self, watermark: Time) -> Time {
        if watermark >= IDLE {
            return watermark;
        }
        let earliest = watermark.saturating_sub(self.longest);
        let rounded = earliest.checked_next_multiple_of(self.step);
        rounded.unwrap_or(earliest).min(watermark)
    }
}

/// What a program knows about the event time of a stream while it builds the job.
#[derive(Clone, Default)]
pub(crate) struct StreamTime {
    /// The delay to apply when the stream leaves its task.
    pub(crate) delay: Delay,
    pub(crate) origin: TimeOrigin,
    /// How the records have been mixed since they were last in order.
    pub(crate) mixing: Mixing,
    /// Whether the stream has not left the tasks of its source.
    is_in_source: bool,
    counters: Vec<TimingCounters>,
    /// Whether an operator has delayed the records since the watermarks were generated.
    is_delayed: bool,
    /// Whether the stream's tasks share one event time. An idle one may then have just got records,
    /// so a receiver waits for it unless all are idle.
    pub(crate) is_shared: bool,
}

impl StreamTime {
    pub(crate) fn of_source(vertex: usize) -> Self {
        Self {
            origin: TimeOrigin {
                sources: [vertex].into(),
                untimed_sources: [vertex].into(),
                mixing: Mixing::default(),
            },
            mixing: Mixing {
                sources: [vertex].into(),
                is_merged: false,
            },
            is_in_source: true,
            ..Self::default()
        }
    }

    /// Returns the time of a task that receives `inputs`, whose delays their senders have applied.
    pub(crate) fn received<'a>(inputs: impl Iterator<Item = &'a Self>) -> Self {
        let mut all = Self {
            is_shared: true,
            ..Self::default()
        };
        for input in inputs {
            let origin = &input.origin;
            all.origin.sources.extend(&origin.sources);
            all.origin
                .untimed_sources
                .extend(match input.delay.longest {
                    Time::MAX => &origin.sources,
                    _ => &origin.untimed_sources,
                });
            all.origin.mixing.extend(&origin.mixing);
            all.mixing.extend(&input.mixing);
            for counters in &input.counters {
                if !all.counters.iter().any(|known| known.is_same(counters)) {
                    all.counters.push(counters.clone());
                }
            }
            all.is_delayed |= input.is_delayed;
            all.is_shared &= input.is_shared;
        }
        all
    }

    /// Notes an operator that replaces the watermarks with its own.
    pub(crate) fn generate_watermarks(&mut self, counters: &TimingCounters) {
        self.is_shared &= self.is_in_source;
        self.delay = Delay::default();
        self.origin.untimed_sources.clear();
        if !self.is_in_source {
            self.origin.mixing = self.mixing.clone();
        }
        self.counters.push(counters.clone());
        self.is_delayed = false;
    }

    /// Notes an operator that emits results when the watermark advances.
    pub(crate) fn fire_with(&mut self, delay: Delay) {
        self.delay = delay;
        self.is_delayed = true;
    }

    /// Notes an operator whose tasks each emit their results in the order of time.
    pub(crate) fn sort(&mut self) {
        self.mixing = Mixing::default();
    }

    /// Returns what counts the records of this stream that an operator drops.
    pub(crate) fn drop_counters(self) -> DropCounters {
        DropCounters {
            timing: self.counters,
            are_results: self.is_delayed,
        }
    }
}

#[derive(Clone)]
pub(crate) struct DropCounters {
    timing: Vec<TimingCounters>,
    /// Whether the records are the results of an earlier operator.
    are_results: bool,
}

/// Drops and counts the records for which `on_time` returns `None`.
pub(crate) struct DropLate<F, U> {
    on_time: F,
    operator: String,
    counters: DropCounters,
    metric: Counter,
    next: Box<dyn Push<U>>,
}

impl<F, U> DropLate<F, U> {
    pub(crate) fn new(
        on_time: F,
        counters: DropCounters,
        ports: &Ports,
        next: Box<dyn Push<U>>,
    ) -> Self {
        Self {
            on_time,
            operator: ports.operator.clone(),
            counters,
            metric: TaskLabels::new(ports).dropped("late"),
            next,
        }
    }
}

impl<T, U, F: Fn(T) -> Option<U> + Send> Push<T> for DropLate<F, U> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let count = records.len();
        let results: Vec<_> = records.into_iter().filter_map(&self.on_time).collect();
        let dropped = (count - results.len()) as u64;
        if dropped > 0 {
            self.metric.increment(dropped);
            for timing in &self.counters.timing {
                timing.add_dropped(&self.operator, dropped, self.counters.are_results);
            }
        }
        self.next.batch(results, out)
    }

    delegate_to_next!();
}
