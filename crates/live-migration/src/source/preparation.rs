//! Delays the switchover until the destination has prepared, because the guest would be slow there
//! before that.

use super::{Source, SourceAction};

/// The state of the destination's preparation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Preparation {
    /// Maximum delay of the switchover; 0 disables waiting.
    most: u64,
    /// The destination does not support reporting that it has prepared.
    is_refused: bool,
    /// The destination has reported that it has prepared over this connection, or has exceeded the
    /// time limit.
    is_over: bool,
    /// Deadline for the switchover, set once only the preparation delays it.
    until: Option<u64>,
}

impl Preparation {
    pub(super) fn is_requested(&self) -> bool {
        self.most > 0 && !self.is_refused
    }

    pub(super) fn give_up(&mut self) {
        self.is_refused = true;
    }

    /// Resets the state after a connect, a disconnect or a pause of the guest.
    pub(super) fn begin(&mut self) {
        (self.is_over, self.until) = (false, None);
    }

    /// The deadline of the delayed switchover, if it is being delayed.
    pub(super) fn switchover_deadline(&self) -> Option<u64> {
        self.until
    }

    /// Called when the switchover is possible; returns whether to delay it for the preparation.
    pub(super) fn wait(&mut self, now: u64) -> bool {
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
    pub(super) fn prepared_ahead(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        self.preparation.is_over = true;
        if self.preparation.until.take().is_some() {
            self.round.number += 1;
            self.begin_round(now, out);
        }
    }
}
