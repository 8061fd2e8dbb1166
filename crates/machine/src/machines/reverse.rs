//! A debugger for one of the machines.

use super::node::Node;
use super::{CommonMomentError, Machines};
use crate::machine::Machine;
use crate::recorded::{Replay, Travel};
use crate::snapshot::MachineStateError;

impl Machines {
    /// Has `action` look into a machine, now and before, while all others stand still. The way back
    /// is as long as the machine was [followed](Self::follow) and nothing but frames came to it: it
    /// begins after what was typed last, and after the last pause. After `action`, the machine is
    /// back where it was; moments that were taken on the way are gone.
    ///
    /// # Errors
    ///
    /// When the machine cannot be saved, or its thread has panicked.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
    pub fn look_back<T: Send + 'static>(
        &mut self,
        number: usize,
        action: impl FnOnce(&mut Machine, Travel) -> T + Send + 'static,
    ) -> Result<T, CommonMomentError> {
        let looked = self.with_node(number, |node| node.look_back(action))?;
        looked.map_err(|source| CommonMomentError::State {
            machine: number,
            source,
        })
    }
}

impl Node {
    fn look_back<T>(
        &mut self,
        action: impl FnOnce(&mut Machine, Travel) -> T,
    ) -> Result<T, MachineStateError> {
        self.records_history = true;
        self.start_history()?;
        let ticks = self.machine.engine().ticks();
        // A guest that had ended does so again.
        let now = match self.machine.ended() {
            Some(_) => u64::MAX,
            None => self.machine.board().now(),
        };
        let sent = std::mem::take(&mut self.link.frames().sent);
        self.rewind_history()?;
        let mut travel = Replay::of_nothing().travel(&mut self.machine)?;
        travel.on(&mut self.machine).go_to(ticks)?;
        let answer = action(&mut self.machine, travel);
        self.rewind_history()?;
        self.machine.go_to(now);
        // The others have what it has sent again.
        self.link.frames().sent = sent;
        Ok(answer)
    }
}
