//! Reverse debugging of one machine in a cluster.

use super::node::Node;
use super::{ClusterCheckpointError, Machines};
use crate::machine::Machine;
use crate::recorded::{Replay, Travel};
use crate::snapshot::MachineStateError;

impl Machines {
    /// Lets `action` debug a machine's history while the others are paused. The history starts at
    /// [`follow`](Self::follow), the last non-network input or the last pause, whichever is latest.
    /// Afterwards the machine returns to the present, and checkpoints taken since the start of the
    /// history are discarded.
    ///
    /// # Errors
    ///
    /// If the machine cannot be saved, or its thread has panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn look_back<T: Send + 'static>(
        &mut self,
        number: usize,
        action: impl FnOnce(&mut Machine, Travel) -> T + Send + 'static,
    ) -> Result<T, ClusterCheckpointError> {
        let looked = self.with_node(number, |node| node.debug_history(action))?;
        looked.map_err(|source| ClusterCheckpointError::State {
            machine: number,
            source,
        })
    }
}

impl Node {
    fn debug_history<T>(
        &mut self,
        action: impl FnOnce(&mut Machine, Travel) -> T,
    ) -> Result<T, MachineStateError> {
        self.records_history = true;
        self.start_history()?;
        let ticks = self.machine.engine().ticks();
        // Replay a terminated guest all the way to its exit.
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
        self.machine.run_to_and_check_idle(now);
        // Drop the duplicate frames sent during replay.
        self.link.frames().sent = sent;
        Ok(answer)
    }
}
