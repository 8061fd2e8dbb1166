//! Validates membership changes before they are proposed.

use std::time::Duration;

use raft_log::{Membership, NodeId};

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
        if self.log.is_leader() {
            let (current, id) = (self.log.raft.log().membership(), reply_to.request_id);
            if is_conditional(id) && id != conditional_id(&current.voters, &current.learners) {
                return self.reply(reply_to, Reply::Effect(Effect::Swapped(false)));
            }
            let since = self.track_change(target);
            if let Some(rejection) = self.rejection(target, since) {
                return self.reply(reply_to, rejection);
            }
            self.clients.changes.clear();
        }
        let now = self.log.now();
        let result = self.log.raft.change_membership(now, target).map(|_| ());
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

    /// Returns a rejection if the change would endanger availability. A configuration takes effect
    /// as soon as it is appended (Raft paper, section 6), so one without a reachable quorum could
    /// be neither committed nor reverted.
    fn rejection(&self, target: &Membership, since: Duration) -> Option<Reply> {
        if target.voters.is_empty() {
            let reason = "the last server cannot be removed: stop it instead";
            return Some(Reply::Refused(reason.to_owned()));
        }
        let current = self.log.raft.log().membership();
        let is_lagging = |id: &NodeId| !current.is_voter(*id) && !self.log.has_caught_up(*id);
        if let Some(id) = target.voters.iter().copied().find(is_lagging) {
            return Some(Reply::Busy(format!(
                "server {id} has not caught up, so it cannot become a voter yet"
            )));
        }
        let is_reachable =
            |id| id == self.settings.id || self.peers.links.received_since(id, since);
        let changes_voters = target.voters != current.voters;
        (changes_voters && !target.agreed(is_reachable)).then(|| {
            let unreachable = target.voters.iter().filter(|id| !is_reachable(**id));
            let unreachable: Vec<_> = unreachable.map(ToString::to_string).collect();
            Reply::Busy(format!(
                "the new configuration would have no quorum: no response from server {}",
                unreachable.join(", ")
            ))
        })
    }
}
