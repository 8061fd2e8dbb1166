//! How one of the machines came to where it is: a moment, and the frames that came since. It goes
//! the same way again with them.

use virtual_lan::Arrival;

use super::Machines;
use super::node::Node;
use crate::machine::RunningError;
use crate::snapshot::{MachineStateError, Moment};

/// The way of a machine to where it is.
pub(super) struct NodeHistory {
    from: Moment,
    /// What the network has given it since.
    frames: Vec<Arrival>,
}

impl Machines {
    /// Remembers from here on what comes to a machine, so that [`look_back`](Self::look_back) can
    /// go back as far.
    ///
    /// # Errors
    ///
    /// When its thread has panicked.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
    pub fn follow(&mut self, number: usize) -> Result<(), RunningError> {
        self.with_node(number, |node| node.records_history = true)
    }
}

impl Node {
    /// Notes frames that come to a machine.
    pub(super) fn record_frames(&mut self, frames: &[Arrival]) {
        if let Some(history) = &mut self.history {
            history.frames.extend_from_slice(frames);
        }
    }

    /// Begins the past of a machine that is followed, if it has none.
    pub(super) fn start_history(&mut self) -> Result<(), MachineStateError> {
        if self.records_history && self.history.is_none() {
            let from = self.machine.moment()?;
            let frames = Vec::new();
            self.history = Some(NodeHistory { from, frames });
        }
        Ok(())
    }

    /// Something else than frames comes to the machine: it would not go the same way again.
    pub(super) fn clear_history(&mut self) {
        if let Some(history) = self.history.take() {
            self.machine.forget(&history.from);
        }
    }

    /// Goes back, and has all frames that came since come again.
    pub(super) fn rewind_history(&mut self) -> Result<(), MachineStateError> {
        let history = self.history.as_ref().ok_or(MachineStateError::Moment)?;
        self.machine.go_back(&history.from)?;
        let frames = history.frames.clone();
        self.enqueue(frames);
        Ok(())
    }
}
