//! Replacing a cluster node with a snapshot, to model cloning and migration.

use super::node::Node;
use super::{ClusterCheckpointError, Machines};
use crate::machine::RunningError;
use crate::snapshot::{MachineStateError, SavedMachine};

impl Machines {
    /// Restores a snapshot into machine `number` at the current time. Memory size and devices must
    /// match. Frames queued or in flight for this port are still delivered.
    ///
    /// # Errors
    ///
    /// If the snapshot cannot be restored, or the machine's thread panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn put(
        &mut self,
        number: usize,
        saved: SavedMachine,
    ) -> Result<(), ClusterCheckpointError> {
        let now = self.status[number].local_time(self.now);
        let put = self.with_node(number, move |node| node.restore_snapshot(&saved, now))?;
        let status = &mut self.status[number];
        (status.ended, status.paused_until, status.suspended_until) = (None, 0, 0);
        // Clamp the search offset, because the snapshot's console output may be shorter than the
        // old one.
        status.read = status.read.min(self.outputs[number].len());
        put.map_err(|source| ClusterCheckpointError::State {
            machine: number,
            source,
        })
    }

    /// Returns the frames that have arrived at a paused or terminated machine but were not
    /// consumed.
    ///
    /// # Errors
    ///
    /// If the machine's thread panicked.
    ///
    /// # Panics
    ///
    /// If `number` is out of range.
    pub fn waiting(&mut self, number: usize) -> Result<Vec<Vec<u8>>, RunningError> {
        let now = self.status[number].local_time(self.now);
        self.with_node(number, move |node| {
            let frames = node.link.frames();
            let come = frames.arriving.iter().take_while(|(at, _)| *at <= now);
            come.map(|(_, frame)| frame.to_vec()).collect()
        })
    }
}

impl Node {
    fn restore_snapshot(
        &mut self,
        saved: &SavedMachine,
        now: u64,
    ) -> Result<(), MachineStateError> {
        self.clear_history();
        let waiting = std::mem::take(&mut self.link.frames().arriving);
        self.machine.restore(saved)?;
        self.machine.board_mut().skip_idle_to(now);
        let mut frames = self.link.frames();
        for (at, frame) in waiting {
            frames.add(at, frame.into_vec());
        }
        drop(frames);
        self.machine.board_mut().look_at_network();
        Ok(())
    }
}
