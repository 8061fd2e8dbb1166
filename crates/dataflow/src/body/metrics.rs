//! A job's metrics, which go to the recorder of the `metrics` crate. `doc/operation.md` lists them.
//! Operators count a whole batch at once, so that metrics cost nothing for each record.

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

use crate::body::ports::Ports;
use crate::body::push::{Push, delegate_to_next};
use crate::body::{Emitter, RestoredState, TaskInfo};
use crate::time::IDLE;
use crate::time::timing::Clock;
use crate::{Record, TaskError, Time};

/// The labels that identify a task.
pub(crate) struct TaskLabels([(&'static str, String); 2]);

impl TaskLabels {
    pub(crate) fn new(ports: &Ports) -> Self {
        Self([
            ("operator", ports.operator.clone()),
            ("task", ports.subtask().to_string()),
        ])
    }

    pub(crate) fn records_in(&self) -> Counter {
        const NAME: &str = "dataflow_records_in_total";
        describe_counter!(NAME, "Records that a task has read or received");
        counter!(NAME, &self.0)
    }

    pub(crate) fn records_out(&self) -> Counter {
        const NAME: &str = "dataflow_records_out_total";
        describe_counter!(NAME, "Records that a task has sent or given to its sink");
        counter!(NAME, &self.0)
    }

    pub(crate) fn dropped(&self, reason: &str) -> Counter {
        const NAME: &str = "dataflow_records_dropped_total";
        describe_counter!(
            NAME,
            "Records that were late, or too far ahead of the clock"
        );
        counter!(NAME, &[&self.0[..], &[("reason", reason.into())]].concat())
    }

    pub(crate) fn skipped_splits(&self) -> Counter {
        const NAME: &str = "dataflow_splits_skipped_total";
        describe_counter!(NAME, "Splits that have vanished before their end");
        counter!(NAME, &self.0)
    }

    pub(crate) fn holds_watermark(&self, split: &str) -> Gauge {
        const NAME: &str = "dataflow_split_holds_watermark";
        describe_gauge!(NAME, "Whether a split holds back its task's watermark");
        gauge!(NAME, &[&self.0[..], &[("split", split.into())]].concat())
    }

    #[cfg(any(feature = "threads", feature = "micro-batch"))]
    pub(crate) fn state_bytes(&self) -> Gauge {
        const NAME: &str = "dataflow_state_bytes";
        describe_gauge!(NAME, "The size of a task's keyed state in a snapshot");
        gauge!(NAME, &self.0)
    }

    #[cfg(feature = "threads")]
    pub(crate) fn backpressure(&self) -> Counter {
        const NAME: &str = "dataflow_backpressure_microseconds_total";
        describe_counter!(NAME, "The time for which a task's output was full");
        counter!(NAME, &self.0)
    }

    fn watermark(&self) -> Gauge {
        const NAME: &str = "dataflow_watermark";
        describe_gauge!(NAME, "A task's watermark, in the unit of event time");
        gauge!(NAME, &self.0)
    }

    fn watermark_lag(&self) -> Gauge {
        const NAME: &str = "dataflow_watermark_lag";
        describe_gauge!(NAME, "The job's clock minus a task's watermark");
        gauge!(NAME, &self.0)
    }
}

/// Counts the records that pass, and optionally publishes the watermark.
pub(crate) struct Metered<T> {
    records: Counter,
    watermark: Option<WatermarkMetrics>,
    next: Box<dyn Push<T>>,
}

impl<T: Record> Metered<T> {
    pub(crate) fn boxed(records: Counter, next: Box<dyn Push<T>>) -> Box<dyn Push<T>> {
        Box::new(Self {
            records,
            watermark: None,
            next,
        })
    }

    /// Meters the records that a source reads.
    pub(crate) fn source(_: &TaskInfo, ports: &Ports, next: Box<dyn Push<T>>) -> Box<dyn Push<T>> {
        Self::boxed(TaskLabels::new(ports).records_in(), next)
    }

    /// Meters the last operator of a task.
    pub(crate) fn output(ports: &Ports, next: Box<dyn Push<T>>) -> Box<dyn Push<T>> {
        let labels = TaskLabels::new(ports);
        Box::new(Self {
            records: labels.records_out(),
            watermark: Some(WatermarkMetrics {
                labels,
                clock: ports.clock.clone(),
                time: 0,
                gauges: None,
            }),
            next,
        })
    }
}

impl<T: Record> Push<T> for Metered<T> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        self.records.increment(records.len() as u64);
        self.watermark.iter().for_each(WatermarkMetrics::set_lag);
        self.next.batch(records, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        if let Some(metrics) = &mut self.watermark {
            metrics.advance(time);
        }
        self.next.watermark(time, out)
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        self.watermark.iter().for_each(WatermarkMetrics::set_lag);
        self.next.idle(out)
    }

    fn capture(
        &mut self,
        id: chandy_lamport::SnapshotId,
        into: &mut crate::body::CapturedState,
    ) -> Result<(), TaskError> {
        self.next.capture(id, into)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.next.restore(from)
    }

    delegate_to_next!(ends);
}

struct WatermarkMetrics {
    labels: TaskLabels,
    clock: Option<Clock>,
    time: Time,
    /// The gauges of the watermark and its lag. A gauge starts at 0, which would look like no lag,
    /// so they are registered only with the first watermark.
    gauges: Option<(Gauge, Option<Gauge>)>,
}

impl WatermarkMetrics {
    fn advance(&mut self, time: Time) {
        if time <= self.time || time >= IDLE {
            return;
        }
        self.time = time;
        let (watermark, _) = self.gauges.get_or_insert_with(|| {
            let lag = self.clock.as_ref().map(|_| self.labels.watermark_lag());
            (self.labels.watermark(), lag)
        });
        watermark.set(time as f64);
        self.set_lag();
    }

    fn set_lag(&self) {
        if let (Some((_, Some(lag))), Some(clock)) = (&self.gauges, &self.clock) {
            lag.set(clock.now().saturating_sub(self.time) as f64);
        }
    }
}
