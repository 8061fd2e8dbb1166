//! In-memory checkpoints, cheap enough for a fuzzer to roll back thousands of times a second.

use super::{Machine, MachineStateError};
use crate::snapshot::Checkpoint;

impl Machine {
    /// Takes a checkpoint.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn checkpoint(&mut self) -> Result<Checkpoint, MachineStateError> {
        let mut checkpoint = Checkpoint::capture(&self.engine, &mut self.board)?;
        checkpoint.memory.printed = self.output.len();
        (checkpoint.read, checkpoint.ended) = (self.read, self.ended);
        Ok(checkpoint)
    }

    /// Rolls back to a checkpoint, which stays valid. Later checkpoints are discarded.
    ///
    /// # Errors
    ///
    /// If the checkpoint was discarded or belongs to another machine.
    pub fn go_back(&mut self, to: &Checkpoint) -> Result<(), MachineStateError> {
        to.roll_back(&mut self.engine, &mut self.board)?;
        self.output.truncate(to.memory.printed);
        (self.read, self.ended) = (to.read, to.ended);
        Ok(())
    }

    /// Discards a checkpoint and frees its page copies.
    pub fn forget(&mut self, checkpoint: &Checkpoint) {
        checkpoint.discard(&self.engine);
    }
}
