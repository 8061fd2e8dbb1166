//! Recording a cluster node's history for deterministic replay.

use virtual_lan::Arrival;

use super::Machines;
use super::node::Node;
use crate::machine::RunningError;
use crate::snapshot::{Checkpoint, MachineStateError};

/// A checkpoint and the input needed to replay from it to the present.
pub(super) struct NodeHistory {
    from: Checkpoint,
    /// Frames received since the checkpoint.
    frames: Vec<Arrival>,
}

impl Machines {
    /// Starts recording a machine's history for [`look_back`](Self::look_back).
    ///
    /// # Errors
    ///
    /// If the machine's thread panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn follow(&mut self, number: usize) -> Result<(), RunningError> {
        self.with_node(number, |node| node.records_history = true)
    }
}

impl Node {
    /// Appends received frames to the history, if there is one.
    pub(super) fn record_frames(&mut self, frames: &[Arrival]) {
        if let Some(history) = &mut self.history {
            history.frames.extend_from_slice(frames);
        }
    }

    /// Takes the initial checkpoint if recording is enabled and no history exists.
    pub(super) fn start_history(&mut self) -> Result<(), MachineStateError> {
        if self.records_history && self.history.is_none() {
            let from = self.machine.checkpoint()?;
            let frames = Vec::new();
            self.history = Some(NodeHistory { from, frames });
        }
        Ok(())
    }

    /// Discards the history, because unrecorded input would make its replay diverge.
    pub(super) fn clear_history(&mut self) {
        if let Some(history) = self.history.take() {
            self.machine.forget(&history.from);
        }
    }

    /// Rolls back to the start of the history and requeues the recorded frames.
    pub(super) fn rewind_history(&mut self) -> Result<(), MachineStateError> {
        let history = self.history.as_ref().ok_or(MachineStateError::Moment)?;
        self.machine.go_back(&history.from)?;
        let frames = history.frames.clone();
        self.enqueue(frames);
        Ok(())
    }
}
