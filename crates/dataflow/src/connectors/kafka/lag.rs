//! Publishes how far a source is behind its partitions, also while its task is stalled.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use metrics::Gauge;
use parking_lot::Mutex;
use rdkafka::Offset;

use super::BROKER_TIMEOUT;
use super::probe::Probe;

/// The lags of a task's partitions. Its thread ends when it is dropped.
pub(super) struct Lags {
    partitions: Arc<Mutex<BTreeMap<i32, Lag>>>,
    listings: Sender<()>,
}

pub(super) struct Lag {
    pub(super) next: i64,
    pub(super) end: i64,
    pub(super) gauge: Gauge,
}

impl Lag {
    fn publish(&self) {
        self.gauge.set((self.end - self.next).max(0) as f64);
    }
}

impl Lags {
    /// If the task lists at an `interval` and has missed a listing, a thread asks for the ends.
    pub(super) fn new(
        partitions: BTreeMap<i32, Lag>,
        probe: Weak<Probe>,
        interval: Option<Duration>,
    ) -> Self {
        let partitions = Arc::new(Mutex::new(partitions));
        let (listings, listed) = mpsc::channel();
        if let Some(interval) = interval {
            let partitions = partitions.clone();
            let watch = move || {
                loop {
                    match listed.recv_timeout(interval.saturating_mul(2)) {
                        Ok(()) => {}
                        Err(RecvTimeoutError::Timeout) => ask_for_ends(&probe, &partitions),
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                }
            };
            // Without the thread, the gauges only stand still during a stall.
            _ = thread::Builder::new().name("kafka-lag".into()).spawn(watch);
        }
        Self {
            partitions,
            listings,
        }
    }

    pub(super) fn note_read(&self, partition: i32, next: i64) {
        if let Some(lag) = self.partitions.lock().get_mut(&partition) {
            lag.next = next;
            lag.publish();
        }
    }

    pub(super) fn note_listing(&self, ends: &BTreeMap<i32, i64>) {
        set_ends(&self.partitions, ends);
        // There may be no thread.
        _ = self.listings.send(());
    }
}

fn ask_for_ends(probe: &Weak<Probe>, partitions: &Mutex<BTreeMap<i32, Lag>>) {
    let Some(probe) = probe.upgrade() else {
        return;
    };
    let asked = Vec::from_iter(partitions.lock().keys().copied());
    // The task reports the errors that matter.
    if let Ok(ends) = probe.offsets_at(asked.into_iter(), Offset::End, BROKER_TIMEOUT) {
        set_ends(partitions, &ends);
    }
}

fn set_ends(partitions: &Mutex<BTreeMap<i32, Lag>>, ends: &BTreeMap<i32, i64>) {
    for (partition, lag) in partitions.lock().iter_mut() {
        lag.end = ends.get(partition).copied().unwrap_or(lag.end);
        lag.publish();
    }
}
