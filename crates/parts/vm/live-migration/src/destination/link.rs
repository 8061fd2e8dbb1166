//! Connections at the destination.

use super::{Destination, DestinationAction, DestinationPhase};
use crate::wire::{Features, Hello, Holds, Refusal, SetPart, VERSION};
use crate::{Failure, LinkError, Message};

impl Destination {
    /// Handles the handshake of a new connection from a source.
    pub(super) fn handle_hello(
        &mut self,
        hello: &Hello,
        out: &mut Vec<DestinationAction>,
    ) -> Result<(), LinkError> {
        if self.connected && hello.epoch <= self.epoch {
            // A late message from an older connection.
            return Ok(());
        }
        if let Err(refusal) = self.check_hello(hello) {
            out.push(DestinationAction::Send(Message::Refuse(refusal)));
            return Err(refusal.into());
        }
        self.connection_lost();
        self.session = Some(hello.session);
        self.epoch = hello.epoch;
        self.fence = hello.features.has(Features::FENCE);
        self.is_awaited = hello.features.has(Features::PREPARED_AHEAD);
        self.connected = true;
        let holds = match self.phase {
            // Report `Nothing` until pages arrive. This destination may have replaced an earlier
            // one, and the source must not assume that the pages it sent earlier are here. Once the
            // source has sent pages, it has completed a handshake and knows that this destination
            // started empty.
            DestinationPhase::Receiving if !self.has_pages => Holds::Nothing,
            DestinationPhase::Receiving | DestinationPhase::Loading => Holds::Pages,
            DestinationPhase::Prepared | DestinationPhase::Fencing => Holds::Prepared,
            DestinationPhase::Failed(_) => Holds::GaveUp,
            DestinationPhase::Running => {
                let parts = SetPart::of(&self.missing).into_iter();
                out.extend(parts.map(|part| DestinationAction::Send(Message::Missing(part))));
                Holds::Running {
                    missing: self.missing.len(),
                }
            }
        };
        out.push(DestinationAction::Send(Message::Accept(holds)));
        let awaited = self.awaited.iter();
        out.extend(awaited.map(|&page| DestinationAction::Send(Message::Request(page))));
        Ok(())
    }

    fn check_hello(&self, hello: &Hello) -> Result<(), Refusal> {
        let lacking = hello.features.without(self.accepts.features);
        if hello.version != VERSION {
            Err(Refusal::Version(VERSION))
        } else if self.session.is_some_and(|session| session != hello.session) {
            Err(Refusal::Busy)
        } else if hello.epoch <= self.epoch {
            Err(Refusal::Stale(hello.epoch))
        } else if hello.layout != self.accepts.layout {
            Err(Refusal::Layout(self.accepts.layout))
        } else if lacking != Features::default() {
            Err(Refusal::Features(lacking))
        } else {
            Ok(())
        }
    }

    pub(super) fn connection_lost(&mut self) {
        self.connected = false;
        self.writing.clear();
        self.written = 0;
        // Abandon the load. After a lost connection the source resumes the guest, and will pause it
        // again later.
        if self.phase == DestinationPhase::Loading {
            self.phase = DestinationPhase::Receiving;
        }
        self.load_after = None;
        self.state.clear();
        // The source resends the buffered input if it missed the `Running` message.
        self.arrivals.clear();
    }

    pub(super) fn close(&mut self, error: LinkError, out: &mut Vec<DestinationAction>) {
        self.connection_lost();
        out.push(DestinationAction::Close(error));
    }

    /// Fails the migration for good, unless the guest already runs here or was handed over to this
    /// side.
    pub(super) fn give_up(&mut self, failure: Failure, out: &mut Vec<DestinationAction>) {
        let given = matches!(
            self.phase,
            DestinationPhase::Fencing | DestinationPhase::Running | DestinationPhase::Failed(_)
        );
        if given {
            return;
        }
        self.phase = DestinationPhase::Failed(failure);
        if self.connected && failure != Failure::GaveUp {
            out.push(DestinationAction::Send(Message::GaveUp));
        }
    }

    /// Emits [`DestinationAction::Finished`] if the migration has ended and this was not reported
    /// yet.
    pub(super) fn report_result_if_finished(&mut self, out: &mut Vec<DestinationAction>) {
        let result = match self.phase {
            DestinationPhase::Running if self.missing.is_empty() => Ok(()),
            DestinationPhase::Failed(failure) => Err(failure),
            _ => return,
        };
        if !std::mem::replace(&mut self.finished, true) {
            out.push(DestinationAction::Finished(result));
        }
    }
}
