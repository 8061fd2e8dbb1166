//! Adds and removes members, and removes this replica.

use raft_log::error::ProposeError;
use raft_log::{Membership, Payload, PersistentState, Position, Time};

use super::Group;
use super::requests::{Attempt, Pending};
use crate::config::ADDRESS_MAX;
use crate::driver::ChangeError;
use crate::host::job::GroupJob;
use crate::host::message::GroupMessage;
use crate::host::request::{MemberChange, Operation};
use crate::host::{Response, Shared};
use crate::replica::EntryKind;
use crate::shared_log::Removal;
use crate::{Error, NodeId, frame};

const CHANGING: &str = "the membership is being changed";

fn refuse(cause: impl Into<String>) -> Attempt {
    Attempt::Done(Err(Error::Refused(cause.into())))
}

impl Group {
    pub(super) fn is_membership_settled(&self) -> bool {
        let (raft, log) = (self.driver.raft(), self.driver.raft().log());
        log.membership_index() <= raft.commit() && !log.membership().is_joint()
    }

    /// Performs the next step of a membership change. The step is derived from the current
    /// membership, so that any leader can continue a change, and concurrent changes do not undo
    /// each other.
    pub(super) fn attempt_change(
        &mut self,
        shared: &mut Shared,
        change: &MemberChange,
        request: &mut Pending,
    ) -> Attempt {
        if !self.is_membership_settled() || !self.has_current_commit_index() {
            return Attempt::Wait(CHANGING.to_owned());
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
            if let Some(obstacle) = self.prepare_member(shared, *node, address, request) {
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
        if !target.voters.contains(&own_id) {
            let voters = self
                .driver
                .raft()
                .progress()
                .filter(|(node, _)| target.voters.contains(node));
            let successor = voters.max_by_key(|(node, progress)| {
                (
                    shared.peers.is_up(*node),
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
        request: &mut Pending,
    ) -> Option<Attempt> {
        if !(1..=ADDRESS_MAX).contains(&address.len()) {
            return Some(refuse(format!(
                "an address must have 1 to {ADDRESS_MAX} bytes"
            )));
        }
        shared.peers.suggest_address(shared.now, node, address);
        if self.driver.raft().log().membership().is_voter(node) {
            return None;
        }
        let Some(release) = shared.peers.release(node) else {
            return Some(Attempt::Wait(format!(
                "node {node} does not answer at {address}: start it with this ID and cluster name"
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
        if self.driver.has_caught_up(node) {
            return None;
        }
        let progress = matched + self.snapshots.blocks_sent;
        if std::mem::replace(&mut request.progress, progress) != progress || self.snapshots.is_busy
        {
            request.deadline = shared.now + shared.request_timeout;
        }
        Some(Attempt::Wait(format!(
            "node {node} does not catch up, and stays a learner: repeat the call, or remove it"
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

    /// Notifies removed members. They receive no more entries, not even the one that removes them.
    pub(super) fn notify_removed(&mut self, shared: &mut Shared) {
        let followers = &self.quiescence.followers;
        if followers.len() > self.driver.raft().progress().count() && self.is_membership_settled() {
            let (members, removed): (_, Vec<_>) = followers.iter().partition(|node| {
                self.driver.is_member(**node) || self.requests.has_change_from(**node)
            });
            self.quiescence.followers = members;
            for node in removed {
                self.send(shared, node, GroupMessage::Resign);
                self.receive_wake(shared, node);
            }
        }
    }

    pub(super) fn receive_wake(&mut self, shared: &mut Shared, from: NodeId) {
        let (raft, index) = (self.driver.raft(), self.driver.raft().commit());
        if self.driver.is_member(from) {
            self.probe(from);
        } else if self.is_membership_settled() && self.has_current_commit_index() {
            self.send(
                shared,
                from,
                GroupMessage::Removed(Position {
                    term: raft.term(),
                    index,
                }),
            );
        }
    }

    /// Handles a notice that this replica was removed at log position `at`. The notice is ignored
    /// if the replica has a later entry or a leader, because the sender may lag and not know that
    /// this node was added. Otherwise a quorum has all of the replica's entries, so the replica is
    /// safely removed.
    pub(super) fn receive_removal(&mut self, shared: &mut Shared, at: Position) {
        if at >= self.driver.raft().log().last() && self.trusted_leader().is_none() {
            self.remove(shared, Removal::Member);
        }
    }

    /// Deletes a failed replica if its log contains the entry that deletes the group. The failed
    /// state machine would never apply that entry.
    pub(super) fn delete_if_failed(&mut self, shared: &mut Shared) {
        if self.applier.failure.is_none() || self.meta.removal.is_some() {
            return;
        }
        let (raft, first) = (
            self.driver.raft(),
            self.applier.scanned.max(self.snapshot_index()) + 1,
        );
        self.applier.scanned = raft.commit();
        let mut entries = (first..=raft.commit()).filter_map(|index| raft.log().entry(index));
        if entries.any(|entry| match &entry.payload {
            Payload::Command(bytes) => frame::decode(bytes) == Ok(EntryKind::Delete),
            _ => false,
        }) {
            self.remove(shared, Removal::Group);
        }
    }

    /// Replaces the log with a tombstone. The replica's data is destroyed once the tombstone is
    /// durable.
    pub(super) fn remove(&mut self, shared: &mut Shared, removal: Removal) {
        self.handle_events(shared);
        let is_fulfilled = |operation: &Operation| match (operation, removal) {
            (Operation::Change(change), Removal::Member) => {
                change.remove == Some(shared.config.id) && change.add.is_none()
            }
            (operation, removal) => {
                matches!(operation, Operation::Delete) && removal == Removal::Group
            }
        };
        let fulfilled = self
            .requests
            .pending
            .iter()
            .filter(|(_, request)| is_fulfilled(&request.operation));
        for key in fulfilled.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.complete(shared, key, Ok(Response::default()));
        }
        if removal == Removal::Group {
            self.members()
                .into_iter()
                .for_each(|node| self.send(shared, node, GroupMessage::Deleted));
        }
        self.resign(shared);
        // Wake the leader, so that it invites this node again if the node has been re-added in the
        // meantime.
        self.wake_leader(shared);
        (self.meta.removal, self.applier.retry_at) = (Some(removal), None);
        self.replace_log(
            shared,
            self.hard_state_with_floor(),
            PersistentState::joining().snapshot,
        );
        self.announce_leadership(shared);
    }

    pub(super) fn destroy(&mut self, shared: &mut Shared) -> Option<Time> {
        let retry_at = self.applier.retry_at.filter(|at| *at > shared.now);
        let is_unused = self.unstored == 0 && !self.snapshots.is_busy && retry_at.is_none();
        if let Some(mut replica) = self.applier.replica.take_if(|_| is_unused) {
            shared.spawn_for(self.id, move || {
                let result = replica.destroy();
                GroupJob::Destroyed(replica, result)
            });
        }
        retry_at
    }
}
