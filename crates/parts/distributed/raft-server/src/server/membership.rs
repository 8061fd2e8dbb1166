//! Handles requests for membership changes.

use std::time::Duration;

use raft_log::Membership;
use raft_node::internal::ChangeError;

use super::Server;
use super::clients::ReplyHandle;
use crate::program::Program;
use crate::protocol::{Effect, Reply, conditional_id, is_conditional};

/// A pending change expires if the client does not retry it within this time.
const CHANGE_EXPIRY: Duration = Duration::from_secs(1);
const CHANGES_MAX: usize = 16;

/// A membership change that is waiting for its preconditions.
#[derive(Debug)]
pub(super) struct PendingChange {
    target: Membership,
    first_requested: Duration,
    last_requested: Duration,
}

impl<P: Program> Server<P> {
    pub(super) fn change_members(&mut self, reply_to: ReplyHandle, target: &Membership) {
        if !self.log.driver.is_leader() {
            return self.reply_not_leader(reply_to);
        }
        let (current, id) = (self.log.raft().log().membership(), reply_to.request_id);
        if is_conditional(id) && id != conditional_id(&current.voters, &current.learners) {
            return self.reply(reply_to, Reply::Effect(Effect::Swapped(false)));
        }
        let (since, now) = (self.track_change(target), self.log.now());
        let is_reachable = |id| self.peers.links.received_since(id, since);
        let result = match self.log.driver.change_membership(now, target, is_reachable) {
            Ok(()) => Ok(()),
            Err(ChangeError::Rejected(error)) => Err(error),
            Err(error @ (ChangeError::Lagging(_) | ChangeError::NoQuorum(_))) => {
                return self.reply(reply_to, Reply::Busy(error.to_string()));
            }
            Err(error) => return self.reply(reply_to, Reply::Refused(error.to_string())),
        };
        self.clients.changes.clear();
        self.reply_to_proposal(reply_to, result);
    }

    /// Returns when this change was first requested. Only peers heard from after that time count as
    /// reachable, so the client retries until enough of them have responded.
    fn track_change(&mut self, target: &Membership) -> Duration {
        let now = self.started.elapsed();
        let changes = &mut self.clients.changes;
        changes.retain(|change| now.saturating_sub(change.last_requested) < CHANGE_EXPIRY);
        if let Some(same) = changes.iter_mut().find(|change| change.target == *target) {
            same.last_requested = now;
            return same.first_requested;
        }
        changes.truncate(CHANGES_MAX - 1);
        changes.push(PendingChange {
            target: target.clone(),
            first_requested: now,
            last_requested: now,
        });
        now
    }
}
