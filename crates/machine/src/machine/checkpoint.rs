//! In-memory checkpoints, cheap enough for a fuzzer to roll back thousands of times a second.

use super::{Machine, MachineStateError};
use crate::snapshot::Moment;

impl Machine {
    /// Takes a checkpoint.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn moment(&mut self) -> Result<Moment, MachineStateError> {
        let mut moment = Moment::take(&self.engine, &mut self.board)?;
        moment.memory.printed = self.output.len();
        (moment.read, moment.ended) = (self.read, self.ended);
        Ok(moment)
    }

    /// Rolls back to a checkpoint, which stays valid. Later checkpoints are discarded.
    ///
    /// # Errors
    ///
    /// If the checkpoint was discarded or belongs to another machine.
    pub fn go_back(&mut self, to: &Moment) -> Result<(), MachineStateError> {
        to.go_back(&mut self.engine, &mut self.board)?;
        self.output.truncate(to.memory.printed);
        (self.read, self.ended) = (to.read, to.ended);
        Ok(())
    }

    /// Discards a checkpoint and frees its page copies.
    pub fn forget(&mut self, moment: &Moment) {
        moment.forget(&self.engine);
    }
}
