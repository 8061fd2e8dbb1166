//! Machines that come to a place on the network from elsewhere: copies of others, and those that
//! move.

use super::node::Node;
use super::{CommonMomentError, Machines};
use crate::machine::RunningError;
use crate::snapshot::{MachineStateError, SavedMachine};

impl Machines {
    /// Replaces one of these machines by a saved one, at the present time. Both must have
    /// the same memory and devices. Frames that have come to this place, or are on their way there,
    /// come to it.
    ///
    /// # Errors
    ///
    /// When the machine of this place cannot take that state, or its thread has panicked.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
    pub fn put(&mut self, number: usize, saved: SavedMachine) -> Result<(), CommonMomentError> {
        let now = self.status[number].local_time(self.now);
        let put = self.with_node(number, move |node| node.put(&saved, now))?;
        let status = &mut self.status[number];
        (status.ended, status.paused_until, status.suspended_until) = (None, 0, 0);
        // The saved machine brings its own console, which may be shorter.
        status.read = status.read.min(self.outputs[number].len());
        put.map_err(|source| CommonMomentError::State {
            machine: number,
            source,
        })
    }

    /// The frames that have come to a machine which does not take them: it stands still, or its
    /// guest has ended.
    ///
    /// # Errors
    ///
    /// When its thread has panicked.
    ///
    /// # Panics
    ///
    /// When there is no such machine.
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
    fn put(&mut self, saved: &SavedMachine, now: u64) -> Result<(), MachineStateError> {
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
