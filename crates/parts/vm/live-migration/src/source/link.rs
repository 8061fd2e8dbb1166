//! Connection setup and teardown, and the state that survives a reconnect.

use super::{Link, Source, SourceAction, SourcePhase};
use crate::wire::{Features, Hello, Holds, VERSION};
use crate::{Failure, LinkError, Message, PageSet, PostCopy};

impl Source {
    pub(super) fn send_hello(&mut self, channels: u16, now: u64, out: &mut Vec<SourceAction>) {
        if self.link != Link::Down {
            self.connection_lost(out);
        }
        if matches!(self.phase, SourcePhase::Done | SourcePhase::Failed(_)) {
            return;
        }
        self.link = Link::Greeting(now);
        self.epoch += 1;
        self.channels = channels.max(1);
        self.sent = 0;
        self.next_batch = 0;
        self.reported_missing.clear();
        self.preparation.reset();
        out.push(SourceAction::Send(Message::Hello(self.hello(0))));
    }

    /// Returns the handshake message for a channel of the current connection. The state machine
    /// emits the message for channel 0 as an action; the caller sends those for other channels.
    pub fn hello(&self, channel: u16) -> Hello {
        let mut features = Features::default();
        if self.config.post_copy != PostCopy::Never {
            features = features.and(Features::POST_COPY);
        }
        if self.config.zstd.is_some() {
            features = features.and(Features::ZSTD);
        }
        if self.config.fence {
            features = features.and(Features::FENCE);
        }
        if self.arrivals {
            features = features.and(Features::ARRIVALS);
        }
        if self.preparation.is_requested() {
            features = features.and(Features::PREPARED_AHEAD);
        }
        Hello {
            version: VERSION,
            session: self.session,
            epoch: self.epoch,
            channel,
            channels: self.channels,
            layout: self.layout,
            features,
        }
    }

    /// Handles the destination's reply to the handshake, which reports how much of the guest it
    /// holds.
    pub(super) fn on_handshake_accepted(
        &mut self,
        holds: Holds,
        now: u64,
        out: &mut Vec<SourceAction>,
    ) -> Result<(), LinkError> {
        let Link::Greeting(since) = self.link else {
            return Err(LinkError::Unexpected("an answer to a greeting"));
        };
        self.link = Link::Up;
        self.round_trip = now.saturating_sub(since);
        match (self.phase, holds) {
            (_, Holds::GaveUp) => self.keep_guest(Failure::GaveUp, out),
            (SourcePhase::Live, Holds::Running { .. }) => {
                return Err(LinkError::Unexpected("a guest that was not given away"));
            }
            (SourcePhase::Live, holds) => {
                if holds == Holds::Nothing {
                    self.left = PageSet::full(self.layout.pages);
                }
                self.begin_round(now, out);
            }
            // Resend the commit. The destination reports `Prepared` both before it has seen the
            // commit and while it waits for the fence.
            (SourcePhase::Committed | SourcePhase::Serving, Holds::Prepared) => {
                out.push(SourceAction::Send(Message::Commit));
            }
            (SourcePhase::Committed | SourcePhase::Serving, Holds::Running { missing }) => {
                let found = self.reported_missing.len();
                if found != missing {
                    let said = missing;
                    return Err(LinkError::Missing { found, said });
                }
                // Adopt the destination's list of missing pages, since only it knows which of the
                // pages in transit have arrived.
                self.left =
                    std::mem::replace(&mut self.reported_missing, PageSet::new(self.layout.pages));
                self.phase = SourcePhase::Serving;
            }
            _ => return Err(LinkError::Forgot),
        }
        Ok(())
    }

    /// Handles a lost connection. The guest resumes here only if it has not been handed over yet.
    pub(super) fn connection_lost(&mut self, out: &mut Vec<SourceAction>) {
        self.link = Link::Down;
        self.is_request_stale = self.asked.is_some();
        for range in std::mem::take(&mut self.in_flight).into_values().flatten() {
            self.left.insert_range(range);
        }
        self.pages_in_flight = 0;
        self.preparation.reset();
        if let SourcePhase::Switching { .. } = self.phase {
            self.phase = SourcePhase::Live;
            self.resume(out);
        }
    }

    /// Whether the migration can continue without these features, which the destination lacks.
    pub(super) fn can_drop_features(&mut self, lacking: Features) -> bool {
        let mut spared = Features::default();
        if self.config.post_copy == PostCopy::WhenNeeded {
            spared = spared.and(Features::POST_COPY);
        }
        if self.preparation.is_requested() {
            spared = spared.and(Features::PREPARED_AHEAD);
        }
        if lacking.without(spared) != Features::default() {
            return false;
        }
        if lacking.has(Features::POST_COPY) {
            self.config.post_copy = PostCopy::Never;
        }
        if lacking.has(Features::PREPARED_AHEAD) {
            self.preparation.give_up();
        }
        true
    }

    pub(super) fn close(&mut self, error: LinkError, out: &mut Vec<SourceAction>) {
        if self.link != Link::Down {
            self.connection_lost(out);
            out.push(SourceAction::Close(error));
        }
    }

    pub(super) fn tick(&mut self, now: u64, out: &mut Vec<SourceAction>) {
        if self.next_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        if self.preparation.switchover_deadline().is_some() {
            self.deadline = now.saturating_add(self.config.patience);
            self.end_preparation_wait(now, out);
        } else if self.link != Link::Down {
            self.close(LinkError::Silent, out);
        } else if self.phase == SourcePhase::Committed {
            self.fence_asked = true;
            out.push(SourceAction::AskFence);
        } else {
            self.fail(Failure::LinkLost, out);
        }
    }
}
