//! The destination's side of the switchover, which ensures that the guest never runs on both sides.

use super::{Destination, DestinationAction, DestinationPhase};
use crate::{Failure, LinkError, Message, section};

impl Destination {
    /// Handles the source's notice that the guest is paused, and discards the data of any earlier
    /// pause.
    pub(super) fn on_switch(&mut self) -> Result<(), LinkError> {
        match self.phase {
            DestinationPhase::Receiving | DestinationPhase::Prepared => {}
            _ => return Err(LinkError::Unexpected("another pause")),
        }
        self.phase = DestinationPhase::Receiving;
        self.missing.clear();
        self.state.clear();
        self.arrivals.clear();
        self.load_after = None;
        Ok(())
    }

    pub(super) fn check_load_not_requested(&self) -> Result<(), LinkError> {
        if self.phase == DestinationPhase::Receiving && self.load_after.is_none() {
            Ok(())
        } else {
            Err(LinkError::Unexpected("what comes before loading"))
        }
    }

    pub(super) fn handle_state(&mut self, bytes: &[u8]) -> Result<(), LinkError> {
        let state = match self.phase {
            // Buffer the data as input for the guest. It may instead be preparation data, if the
            // source resumed the guest after a disconnect.
            DestinationPhase::Prepared => &mut self.arrivals,
            // Ignore the data. The source is repeating the hand-over after a lost connection.
            DestinationPhase::Fencing | DestinationPhase::Running => return Ok(()),
            _ => {
                self.check_load_not_requested()?;
                &mut self.state
            }
        };
        if bytes.is_empty() {
            self.ahead = std::mem::take(state);
        }
        let max = self.accepts.state_max;
        if bytes.len() > max - state.len() {
            return Err(LinkError::StateTooLong(max));
        }
        state.extend_from_slice(bytes);
        Ok(())
    }

    /// Loads the devices, once their state and the pages before them have arrived and no earlier
    /// load is in progress.
    pub(super) fn load_devices_if_ready(
        &mut self,
        out: &mut Vec<DestinationAction>,
    ) -> Result<(), LinkError> {
        let ready = self.load_after.is_some_and(|pages| self.written >= pages);
        if !ready || self.phase != DestinationPhase::Receiving || self.loading {
            return Ok(());
        }
        let sections = section::decode(&std::mem::take(&mut self.state))?;
        self.phase = DestinationPhase::Loading;
        self.loading = true;
        out.push(DestinationAction::Load(sections));
        Ok(())
    }

    pub(super) fn on_state_loaded(&mut self, succeeded: bool, out: &mut Vec<DestinationAction>) {
        self.loading = false;
        if self.phase == DestinationPhase::Loading {
            if succeeded {
                self.phase = DestinationPhase::Prepared;
                out.push(DestinationAction::Send(Message::Prepared));
            } else {
                self.phase = DestinationPhase::Failed(Failure::LoadFailed);
                out.push(DestinationAction::Send(Message::LoadFailed));
            }
        } else if let Err(error) = self.load_devices_if_ready(out) {
            self.close(error, out);
        }
    }

    /// Handles the source's commit, which hands the guest over to this side.
    pub(super) fn on_commit(&mut self, out: &mut Vec<DestinationAction>) -> Result<(), LinkError> {
        match self.phase {
            DestinationPhase::Prepared if self.fence || self.takes_over => {
                self.phase = DestinationPhase::Fencing;
                out.push(DestinationAction::AskFence);
            }
            DestinationPhase::Prepared => self.start_guest(out),
            // A duplicate commit, resent after a reconnect.
            DestinationPhase::Fencing | DestinationPhase::Running => {}
            DestinationPhase::Failed(_) => out.push(DestinationAction::Send(Message::GaveUp)),
            _ => return Err(LinkError::Unexpected("a guest that is not loaded")),
        }
        Ok(())
    }

    pub(super) fn on_fence_result(&mut self, won: bool, out: &mut Vec<DestinationAction>) {
        match self.phase {
            DestinationPhase::Fencing | DestinationPhase::Prepared if won => self.start_guest(out),
            DestinationPhase::Fencing => {
                self.phase = DestinationPhase::Failed(if self.fence {
                    Failure::Fenced
                } else {
                    Failure::LoadFailed
                });
                if self.connected {
                    out.push(DestinationAction::Send(Message::GaveUp));
                }
            }
            _ => {}
        }
    }

    fn start_guest(&mut self, out: &mut Vec<DestinationAction>) {
        self.phase = DestinationPhase::Running;
        out.push(DestinationAction::Run);
        if self.connected {
            out.push(DestinationAction::Send(Message::Running));
        }
    }
}
