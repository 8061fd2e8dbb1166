//! Adds and removes members, and transfers the leadership.

use raft_log::Membership;
use raft_log::error::ProposeError;

use super::Group;
use super::health::TIED;
use super::requests::{Attempt, Pending};
use crate::config::ADDRESS_MAX;
use crate::driver::ChangeError;
use crate::host::Shared;
use crate::host::request::{MemberChange, Operation};
use crate::{Error, Health, NodeId};

const CHANGING: &str = "the membership is being changed";

fn refuse(cause: impl Into<String>) -> Attempt {
    Attempt::Done(Err(Error::Refused(cause.into())))
}

impl Group {
    pub(super) fn is_membership_settled(&self) -> bool {
        let (raft, log) = (self.driver.raft(), self.driver.raft().log());
        log.membership_index() <= raft.commit() && !log.membership().is_joint()
    }

    /// Ends the pending changes that contradict a new one. They would undo each other's steps.
    pub(super) fn end_opposite_changes(&mut self, shared: &mut Shared, new: &MemberChange) {
        let undoes = |first: &MemberChange, second: &MemberChange| {
            (first.add.as_ref()).is_some_and(|(node, _)| second.remove == Some(*node))
        };
        let opposite = self.requests.pending.iter().filter(|(_, request)| {
            matches!(&request.operation, Operation::Change(old)
                if undoes(old, new) || undoes(new, old))
        });
        for key in Vec::from_iter(opposite.map(|(key, _)| *key)) {
            let cause = "a later request for the same node has ended this change: check the status";
            self.complete(shared, key, Err(Error::Failed(cause.to_owned())));
        }
    }

    /// Performs the next step of a membership change. The step is derived from the current
    /// membership, so that any leader can continue a change, and concurrent changes of different
    /// nodes do not undo each other.
    pub(super) fn attempt_change(
        &mut self,
        shared: &mut Shared,
        change: &MemberChange,
        request: &mut Pending,
    ) -> Attempt {
        if !self.is_membership_settled() || !self.has_current_commit_index() {
            return Attempt::Wait(CHANGING.to_owned());
        }
        // Each change could copy a wrong state, or destroy the right one.
        if self.is_tied() {
            return Attempt::Wait(TIED.to_owned());
        }
        let (own_id, current) = (
            shared.config.id,
            self.driver.raft().log().membership().clone(),
        );
        let mut target = Membership::clone(&current);
        let mut may_remove = true;
        if let Some((node, address)) = &change.add {
            if change.remove == Some(*node) {
                return refuse(
                    "a member cannot replace itself: to change its address, start it there",
                );
            }
            if let Some(from) = change
                .remove
                .filter(|from| !self.driver.is_member(*from) && !self.driver.is_member(*node))
            {
                return refuse(format!(
                    "node {from} is no member: check its ID, or use `add_member`"
                ));
            }
            if let Some(obstacle) = self.prepare_member(shared, *node, address, change, request) {
                return obstacle;
            }
            // A new voter catches up as a learner first (Raft dissertation, section 4.2.1).
            let is_member = self.driver.is_member(*node);
            let (from, to) = match is_member && !change.as_learner {
                true => (&mut target.learners, &mut target.voters),
                false => (&mut target.voters, &mut target.learners),
            };
            from.remove(node);
            let has_changed = to.insert(*node);
            may_remove = is_member && !(has_changed && change.remove == Some(own_id));
        }
        if let Some(node) = change.remove.filter(|_| may_remove) {
            target.voters.remove(&node);
            target.learners.remove(&node);
        }
        if target.voters.is_empty() {
            return refuse("the last voter cannot be removed: delete the group instead");
        }
        if target == *current {
            // Nothing needs to change, but have a quorum confirm this leader before reporting
            // success, because a deposed leader may not know the latest membership.
            return Attempt::Confirm;
        }
        if let Some(cause) = self.reason_to_keep_members(shared, &current, &target, request) {
            return Attempt::Wait(cause);
        }
        if !target.voters.contains(&own_id) {
            let voters = self
                .driver
                .raft()
                .progress()
                .filter(|(node, _)| target.voters.contains(node));
            let successor = voters.max_by_key(|(node, progress)| {
                (
                    self.reports.may_serve(shared, *node),
                    !self.driver.is_disk_low_at(*node),
                    progress.matched,
                )
            });
            if let Some((successor, _)) = successor {
                return self.attempt_transfer(shared, successor);
            }
        }
        match self.driver.change_membership(shared.now, &target, |node| {
            shared.peers.was_heard_after(node, request.arrived_at)
        }) {
            Ok(()) => {
                request.attempts += 1;
                request.deadline = shared.now + shared.request_timeout;
                Attempt::Wait(CHANGING.to_owned())
            }
            Err(ChangeError::Rejected(ProposeError::Membership(error))) => {
                refuse(error.to_string())
            }
            Err(error) => {
                self.quiescence.awake_until = shared.now + 2 * shared.election_timeout;
                Attempt::Wait(error.to_string())
            }
        }
    }

    /// Checks whether a node can be added as a learner or promoted to voter. Returns `None` if it
    /// can, and otherwise the outcome of this attempt.
    fn prepare_member(
        &mut self,
        shared: &mut Shared,
        node: NodeId,
        address: &str,
        change: &MemberChange,
        request: &mut Pending,
    ) -> Option<Attempt> {
        if !(1..=ADDRESS_MAX).contains(&address.len()) {
            return Some(refuse(format!(
                "an address must have 1 to {ADDRESS_MAX} bytes"
            )));
        }
        shared.peers.suggest_address(shared.now, node, address);
        if self.driver.raft().log().membership().is_voter(node) {
            let cause =
                (!change.as_learner).then(|| self.reason_to_distrust(shared, node, request));
            return cause.flatten().map(Attempt::Wait);
        }
        let Some(release) = shared.peers.release(node) else {
            let remedy = match shared.peers.is_known(node) {
                true => "start it with the directory that it had, or else under a new ID",
                false => "let it join with this ID, this cluster name and an empty directory",
            };
            return Some(Attempt::Wait(format!(
                "node {node} does not answer at {address}: {remedy}"
            )));
        };
        if release.version < shared.release.version
            || !release.covers(self.applier.state.agreed.unwrap_or_default())
        {
            return Some(refuse(format!(
                "node {node} has an earlier version than the leader: upgrade it"
            )));
        }
        if self.conflict == Some(node) {
            return Some(refuse(super::CONFLICT));
        }
        let matched = self
            .driver
            .raft()
            .progress()
            .find(|(id, _)| *id == node)
            .map(|(_, it)| it.matched);
        let Some(matched) = matched else {
            // Send the new member a snapshot, so that it does not replay the commands of earlier
            // releases.
            let has_commands =
                self.applier.state.last_command.min(request.index) > self.snapshot_index();
            return has_commands.then(|| self.wait_for_snapshot(shared, request));
        };
        let cause = if self.driver.has_caught_up(node) {
            self.reason_to_distrust(shared, node, request)?
        } else {
            if self.reports.may_serve(shared, node) {
                let blocks = shared.peers.block_progress(node);
                request.record_progress(matched + blocks, shared.now + shared.request_timeout);
                self.extend_while_saving(shared, request);
            }
            self.describe_member(node, "does not catch up")
        };
        Some(Attempt::Wait(format!(
            "{cause}; it stays a learner: repeat the call, or remove it"
        )))
    }

    pub(super) fn attempt_transfer(&mut self, shared: &Shared, to: NodeId) -> Attempt {
        if to == shared.config.id {
            return Attempt::Confirm;
        }
        if !self.driver.raft().log().membership().is_voter(to) {
            return refuse(format!("node {to} is no voter: add it first"));
        }
        if self.driver.is_disk_low_at(to) {
            return Attempt::Wait(format!("node {to} cannot lead: its disk is nearly full"));
        }
        if self
            .reports
            .of(to)
            .is_some_and(|it| it.health != Health::Serving)
        {
            return Attempt::Wait(self.describe_member(to, "cannot lead"));
        }
        // Transfer leadership only to a reachable node that has caught up, because writes are
        // paused during the transfer.
        if !shared.peers.is_up(to) || !self.driver.has_caught_up(to) {
            return Attempt::Wait(format!(
                "node {to} cannot take over the leadership: it is unreachable or lags"
            ));
        }
        self.quiescence.awake_until = shared.now + 2 * shared.election_timeout;
        match self.driver.raft_mut().transfer(shared.now, to) {
            Ok(()) => Attempt::Wait(format!("node {to} has not won its election")),
            Err(error) => refuse(error.to_string()),
        }
    }
}
