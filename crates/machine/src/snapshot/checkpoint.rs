//! A machine to which this one can go back. What memory was, the machine itself knows.

use pc_board::Board;
use x86_dbt::Checkpoint;

use super::{MachineStateError, SavedState, Snapshot};
use crate::dbt::DbtEngine;
use crate::processors::Round;

/// A machine at one instruction. Memory is copied page by page as it is written afterwards, so that
/// taking a moment costs no more than the state of processors and devices.
pub type Moment = Snapshot<Undo>;

/// How a machine goes back.
#[derive(Clone, Debug, PartialEq)]
pub struct Undo {
    memory: Checkpoint,
    round: Option<Round>,
    /// Bytes that were printed.
    pub(crate) printed: usize,
}

impl Moment {
    pub(crate) fn take(engine: &DbtEngine, board: &mut Board) -> Result<Self, MachineStateError> {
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

    /// Moments that were taken after it are gone then.
    pub(crate) fn go_back(
        &self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        let gone_back = engine.pinned.go_back(self.memory.memory);
        gone_back.ok_or(MachineStateError::Moment)?;
        let processors = &mut engine.processors;
        let restored = processors.go_back(&self.state.processors, self.memory.round);
        restored.map_err(|(number, source)| MachineStateError::Processor { number, source })?;
        Ok(board.restore(&self.state.board)?)
    }

    /// Instructions that a processor had run.
    pub(crate) fn ticks(&self, processor: usize) -> u64 {
        self.state.processors[processor].0.ticks
    }

    pub(crate) fn forget(&self, engine: &DbtEngine) {
        engine.pinned.forget(self.memory.memory);
    }
}
