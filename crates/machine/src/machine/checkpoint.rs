//! Moments of a run, to come back to: what a fuzzer does thousands of times a second.

use super::{Machine, MachineStateError};
use crate::snapshot::Moment;

impl Machine {
    /// Remembers the machine as it is now.
    ///
    /// # Errors
    ///
    /// Names a device that cannot be saved.
    pub fn moment(&mut self) -> Result<Moment, MachineStateError> {
        let mut moment = Moment::take(&self.engine, &mut self.board)?;
        moment.memory.printed = self.output.len();
        (moment.read, moment.ended) = (self.read, self.ended);
        Ok(moment)
    }

    /// Goes back to a moment of this machine, any number of times. Moments after it are gone.
    ///
    /// # Errors
    ///
    /// When the moment is gone, or of another machine.
    pub fn go_back(&mut self, to: &Moment) -> Result<(), MachineStateError> {
        to.go_back(&mut self.engine, &mut self.board)?;
        self.output.truncate(to.memory.printed);
        (self.read, self.ended) = (to.read, to.ended);
        Ok(())
    }

    /// Forgets a moment, whose copies of memory are free then.
    pub fn forget(&mut self, moment: &Moment) {
        moment.forget(&self.engine);
    }
}
