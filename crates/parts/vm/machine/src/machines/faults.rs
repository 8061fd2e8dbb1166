//! Fault injection for machines: pause, suspend and power cycle.

use std::io;

use super::{Machines, NodeStatus};
use crate::machine::{BuildError, RunningError};

impl Machines {
    /// Pauses a machine's vCPUs until `ns`, as an overloaded host would. Its clock keeps running;
    /// frames and interrupts stay pending.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn pause(&mut self, number: usize, ns: u64) {
        let status = &mut self.status[number];
        status.paused_until = status.paused_until.max(ns);
    }

    /// Freezes a machine and its clock until `ns`, as a VMM's pause would. The guest does not
    /// notice, and its clock lags until it is [restarted](Self::restart). Frames are queued.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn suspend(&mut self, number: usize, ns: u64) {
        let status = &mut self.status[number];
        status.suspended_until = status.suspended_until.max(ns);
    }

    /// Power-cycles a machine by rebuilding it, which loses its memory and inbound frames. A disk
    /// persists only if the `describe` callback shares it between incarnations.
    ///
    /// # Errors
    ///
    /// If it cannot be built, or its thread has panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn restart(&mut self, number: usize) -> Result<(), BuildError> {
        let status = &mut self.status[number];
        status.restarts += 1;
        *status = NodeStatus {
            read: status.read,
            restarts: status.restarts,
            ..NodeStatus::default()
        };
        let (restarts, now) = (status.restarts, self.now);
        self.in_flight.retain(|frame| frame.port != number);
        let describe = self.describe.clone();
        let index = number / self.threads.len();
        let answer = self.submit(number % self.threads.len(), move |nodes| {
            nodes[index].restart(number, describe(number), restarts, now)
        });
        let gone = |_| io::Error::other(RunningError::Gone);
        answer.recv().map_err(gone)?
    }
}

impl NodeStatus {
    /// Converts cluster time to the machine's local time.
    pub(super) fn local_time(&self, time: u64) -> u64 {
        time.saturating_sub(self.clock_lag)
    }

    /// Adds the suspended part of the step from `now` to `until` to the clock lag.
    pub(super) fn add_suspended_time_to_lag(&mut self, now: u64, until: u64) {
        self.clock_lag += self.suspended_until.min(until).saturating_sub(now);
    }

    /// The cluster time of the machine's next event, given its local time `local_ns`.
    pub(super) fn next_event_in_cluster_time(&self, local_ns: u64, now: u64) -> u64 {
        match self.ended {
            None if self.suspended_until > now => self.suspended_until,
            _ => local_ns.saturating_add(self.clock_lag),
        }
    }
}
