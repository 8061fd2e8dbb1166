//! What goes wrong with machines themselves: they stand still, with or without their clocks, and
//! lose their power.

use std::io;

use super::{Machines, NodeStatus};
use crate::machine::{BuildError, RunningError};

impl Machines {
    /// Has a machine stand still until `ns`, as one whose host is busy: its processors do nothing,
    /// while its clock continues, and frames and interrupts wait for it.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
    pub fn pause(&mut self, number: usize, ns: u64) {
        let status = &mut self.status[number];
        status.paused_until = status.paused_until.max(ns);
    }

    /// Suspends a machine and its clock until `ns`, as a monitor that pauses a virtual machine:
    /// afterwards, its guest does not know that time has passed, and its clock stays behind those
    /// of the others until the machine is [restarted](Self::restart). Frames wait for it.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
    pub fn suspend(&mut self, number: usize, ns: u64) {
        let status = &mut self.status[number];
        status.suspended_until = status.suspended_until.max(ns);
    }

    /// Switches a machine off and on again. It is described anew: what was in its memory is gone,
    /// as are frames on their way to it. A disk that outlives it is one that whoever describes it
    /// shares with it.
    ///
    /// # Errors
    ///
    /// When it cannot be built, or its thread has panicked.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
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
    /// The machine's own time at `time` of all machines.
    pub(super) fn local_time(&self, time: u64) -> u64 {
        time.saturating_sub(self.clock_lag)
    }

    /// All machines go from `now` to `until`: holds the clock of one that is suspended.
    pub(super) fn suspend_to(&mut self, now: u64, until: u64) {
        self.clock_lag += self.suspended_until.min(until).saturating_sub(now);
    }

    /// When it next does something by itself, which it says in its own time.
    pub(super) fn next_time(&self, own: u64, now: u64) -> u64 {
        match self.ended {
            None if self.suspended_until > now => self.suspended_until,
            _ => own.saturating_add(self.clock_lag),
        }
    }
}
