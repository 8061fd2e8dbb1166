//! Delays the switchover until the destination has finished preparing, because the guest would run
//! slowly on an unprepared destination.

use super::{Source, SourceAction};

/// The state of the destination's preparation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Preparation {
    /// Maximum delay of the switchover; 0 disables waiting.
    most: u64,
    /// The destination does not support reporting that it has prepared.
    is_refused: bool,
    /// Whether the wait is over for this connection, because the destination has reported that it
    /// has prepared or the time limit has expired.
    is_over: bool,
    /// The deadline for the switchover. It is set when the preparation is the only thing that still
    /// delays the switchover.
    until: Option<u64>,
}

impl Preparation {
    pub(super) fn is_requested(&self) -> bool {
        self.most > 0 && !self.is_refused
    }

    pub(super) fn give_up(&mut self) {
        self.is_refused = true;
    }

    /// Resets the wait. Called when a connection is established or lost, and when the guest is
    /// about to be paused.
    pub(super) fn reset(&mut self) {
        (self.is_over, self.until) = (false, None);
    }

    /// The deadline of the delayed switchover, if it is being delayed.
    pub(super) fn switchover_deadline(&self) -> Option<u64> {
        self.until
    }

    /// Returns whether the switchover must wait for the destination's preparation, and sets the
    /// deadline if so. Called when the switchover is otherwise possible.
    pub(super) fn delay_switchover(&mut self, now: u64) -> bool {
        let waits = self.is_requested() && !self.is_over;
        self.until = waits.then(|| now.saturating_add(self.most));
        waits
    }
}

impl Source {
    /// Delays the switchover by up to `most` nanoseconds, until the destination has processed the
    /// preparation data. This applies from the next connection on. 0 disables this. It has no
    /// effect with post-copy, or if the destination does not support it.
    pub fn wait_for_preparation(&mut self, most: u64) {
        self.preparation.most = most;
    }

    /// Ends the delay, because the destination has prepared or timed out. Pages that the guest has
    /// written meanwhile are sent before it is paused.
    pub(super) fn end_preparation_wait(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        self.preparation.is_over = true;
        if self.preparation.until.take().is_some() {
            self.round.number += 1;
            self.begin_round(now, out);
        }
    }
}
