//! The source's side of the switchover, which ensures that the guest never runs on both sides.

use super::{Link, Source, SourceAction, SourcePhase, VmmRequest};
use crate::wire::SetPart;
use crate::{Failure, LinkError, Message, PageSet, Section, section};

/// Maximum number of bytes of device state in a message.
pub(crate) const STATE_BYTES: usize = 1 << 20;

impl Source {
    pub(super) fn request_pause(&mut self, post_copy: bool, out: &mut Vec<SourceAction>) {
        self.preparation.reset();
        self.asked = Some(VmmRequest::Pause { post_copy });
        out.push(SourceAction::Pause);
    }

    /// Sends the remaining memory and the device state once the guest is paused.
    pub(super) fn on_guest_paused(
        &mut self,
        dirty: &PageSet,
        state: &[Section],
        now: u64,
        out: &mut Vec<SourceAction>,
    ) {
        self.left.union_with(dirty);
        let Some(VmmRequest::Pause { post_copy }) = self.asked else {
            return;
        };
        self.asked = None;
        let in_vain = std::mem::take(&mut self.is_request_stale);
        if in_vain || self.phase != SourcePhase::Live {
            return self.resume(out);
        }
        self.phase = SourcePhase::Switching { post_copy };
        self.round.number += 1;
        self.begin_round(now, out);
        out.push(SourceAction::Send(Message::Switch));
        let mut pages = self.sent;
        if post_copy {
            let parts = SetPart::of(&self.left).into_iter();
            out.extend(parts.map(|part| SourceAction::Send(Message::Missing(part))));
        } else {
            pages += self.left.len();
        }
        let state = section::encode(state);
        let chunks = state.chunks(STATE_BYTES);
        out.extend(chunks.map(|bytes| SourceAction::Send(Message::State(bytes.to_vec()))));
        out.push(SourceAction::Send(Message::Load { pages }));
    }

    /// Commits the hand-over once the destination is ready to run the guest. From then on the
    /// destination owns it, even if the connection is lost.
    pub(super) fn on_destination_prepared(
        &mut self,
        out: &mut Vec<SourceAction>,
    ) -> Result<(), LinkError> {
        let SourcePhase::Switching { post_copy } = self.phase else {
            return Err(LinkError::Unexpected("that the guest can run"));
        };
        if !post_copy && self.pages_left() > 0 {
            return Err(LinkError::Unexpected(
                "that the guest can run without its memory",
            ));
        }
        self.phase = SourcePhase::Committed;
        out.push(SourceAction::Send(Message::Commit));
        Ok(())
    }

    pub(super) fn on_destination_running(
        &mut self,
        now: u64,
        out: &mut Vec<SourceAction>,
    ) -> Result<(), LinkError> {
        match self.phase {
            SourcePhase::Committed => {}
            // Nothing to do, because the fence or the reconnect handshake has already shown that
            // the guest runs at the destination.
            SourcePhase::Serving => return Ok(()),
            _ => return Err(LinkError::Unexpected("that the guest runs")),
        }
        self.phase = SourcePhase::Serving;
        self.round.time = now.saturating_sub(self.round_began);
        self.round.left = self.left.len();
        self.round.downtime = self.round.time;
        out.push(SourceAction::Report(self.round));
        Ok(())
    }

    /// Applies the decision of the fence or an operator on which side owns the guest.
    pub(super) fn on_fence_result(&mut self, won: bool, out: &mut Vec<SourceAction>) {
        match self.phase {
            SourcePhase::Committed if won => self.keep_guest(Failure::LinkLost, out),
            SourcePhase::Committed => self.phase = SourcePhase::Serving,
            _ => {}
        }
    }

    /// Resolves an unconfirmed hand-over in favour of the source, once the destination is known
    /// never to run the guest.
    pub(super) fn keep_guest(&mut self, failure: Failure, out: &mut Vec<SourceAction>) {
        if self.phase == SourcePhase::Committed {
            self.phase = SourcePhase::Switching { post_copy: false };
        }
        self.fail(failure, out);
    }

    /// Fails the migration. The guest resumes here unless it was handed over.
    pub(super) fn fail(&mut self, failure: Failure, out: &mut Vec<SourceAction>) {
        let paused = matches!(self.phase, SourcePhase::Switching { .. });
        if !paused && self.phase != SourcePhase::Live {
            return;
        }
        if paused {
            self.resume(out);
        }
        self.phase = SourcePhase::Failed(failure);
        if self.throttle > 0 {
            out.push(SourceAction::Throttle(0));
        }
        if self.link != Link::Down {
            out.push(SourceAction::Send(Message::Cancel));
        }
        out.push(SourceAction::Finished(Err(failure)));
    }

    pub(super) fn resume(&mut self, out: &mut Vec<SourceAction>) {
        // Without a dirty log, we cannot tell which pages the resumed guest writes, so resend all
        // of them.
        if !self.tracking {
            self.left = PageSet::full(self.layout.pages);
        }
        out.push(SourceAction::Resume);
    }
}
