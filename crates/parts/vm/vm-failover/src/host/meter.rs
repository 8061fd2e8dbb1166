//! Statistics of the primary host, reported once a second.

use std::time::{Duration, Instant};

use machine::replay::LogSegment;

use super::Host;
use super::gate::OutputGate;
use crate::event::{Event, Traffic};
use crate::guest::Guest;

#[derive(Debug)]
pub(super) struct TrafficMeter {
    reported_at: Instant,
    host: Host,
    log_bytes: u64,
    state_bytes: u64,
}

impl TrafficMeter {
    pub(super) fn new(host: Host) -> Self {
        Self {
            reported_at: Instant::now(),
            host,
            log_bytes: 0,
            state_bytes: 0,
        }
    }

    pub(super) fn count_segment(&mut self, segment: &LogSegment) {
        self.log_bytes += segment.bytes.len() as u64;
    }

    /// Adds the size of a sent checkpoint to the statistics.
    pub(super) fn count_checkpoint(&mut self, bytes: u64) {
        self.state_bytes += bytes;
    }

    pub(super) fn report_if_due(&mut self, guest: &Guest, gate: &OutputGate) {
        if self.reported_at.elapsed() < INTERVAL {
            return;
        }
        self.reported_at = Instant::now();
        self.host.report(Event::Traffic(Traffic {
            instructions: guest.machine.engine().ticks(),
            guest_ns: guest.machine.board().now(),
            log_bytes: self.log_bytes,
            state_bytes: self.state_bytes,
            payload: self.host.cable.received_bytes(),
            cpu_ns: thread_cpu_time_ns(),
            ..gate.take_traffic()
        }));
    }
}

/// Returns this thread's CPU time in nanoseconds, or 0 if Linux does not report it.
fn thread_cpu_time_ns() -> u64 {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let first = schedstat.split(' ').next();
    first.and_then(|time| time.parse().ok()).unwrap_or(0)
}

const INTERVAL: Duration = Duration::from_secs(1);
