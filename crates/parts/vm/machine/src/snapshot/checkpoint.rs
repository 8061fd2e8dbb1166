//! Checkpoints, whose memory is an undo log inside the running machine.

use pc_board::Board;

use super::{MachineStateError, SavedState, Snapshot};
use crate::dbt::DbtEngine;
use crate::processors::Round;

/// An in-memory state to which a machine can roll back. Pages are copied when first written, so
/// taking a checkpoint saves only vCPU and device state.
pub type Checkpoint = Snapshot<Undo>;

/// A checkpoint's positions in the memory undo log, the vCPU schedule and the console log.
#[derive(Clone, Debug, PartialEq)]
pub struct Undo {
    memory: x86_dbt::Checkpoint,
    round: Option<Round>,
    /// Length of the console output.
    pub(crate) printed: usize,
}

impl Checkpoint {
    pub(crate) fn capture(
        engine: &DbtEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        let notice = engine.pinned.write_notice();
        board.tell_before_writes(move |start, length| notice.before_write(start, length));
        let state = SavedState {
            board: board.save()?,
            processors: engine.processors.save(),
        };
        let undo = Undo {
            round: engine.processors.round(),
            memory: engine.pinned.checkpoint(),
            printed: 0,
        };
        Ok(Self::new(state, undo))
    }

    /// Rolls back to this checkpoint, which invalidates later ones.
    pub(crate) fn roll_back(
        &self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        let gone_back = engine.pinned.restore(self.memory.memory);
        gone_back.ok_or(MachineStateError::Moment)?;
        let processors = &mut engine.processors;
        let restored = processors.restore_in_place(&self.state.processors, self.memory.round);
        restored.map_err(|(number, source)| MachineStateError::Processor { number, source })?;
        Ok(board.restore(&self.state.board)?)
    }

    /// A vCPU's instruction count at the checkpoint.
    pub(crate) fn ticks(&self, processor: usize) -> u64 {
        self.state.processors[processor].0.ticks
    }

    pub(crate) fn discard(&self, engine: &DbtEngine) {
        engine.pinned.remove_checkpoint(self.memory.memory);
    }
}
