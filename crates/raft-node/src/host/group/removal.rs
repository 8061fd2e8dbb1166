//! Tells removed members, and removes this replica.

use std::io;

use raft_log::{PersistentState, Position, Time};

use super::Group;
use crate::NodeId;
use crate::host::job::{GroupJob, JobKind};
use crate::host::message::GroupMessage;
use crate::host::request::Operation;
use crate::host::{Response, Shared};
use crate::replica::EntryKind;
use crate::shared_log::Removal;

impl Group {
    /// Notifies removed members. They receive no more entries, not even the one that removes them.
    pub(super) fn notify_removed(&mut self, shared: &mut Shared) {
        let followers = &self.quiescence.followers;
        if followers.len() > self.driver.raft().progress().count() && self.is_membership_settled() {
            let (members, removed): (_, Vec<_>) = followers.iter().partition(|node| {
                self.driver.is_member(**node) || self.requests.has_change_from(**node)
            });
            self.quiescence.followers = members;
            for node in removed {
                self.forget_reports(Some(node));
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
        if entries.any(|entry| EntryKind::Delete.is_kind_of(entry)) {
            self.remove(shared, Removal::Group);
        }
    }

    /// Deletes a group that was created under another group's ID, if that is requested. It may
    /// never have a quorum that could commit the deletion, and it has applied no command.
    pub(super) fn delete_if_duplicate(&mut self, shared: &mut Shared) {
        let mut requests = self.requests.pending.values();
        if self.is_likely_duplicate_group()
            && self.meta.removal.is_none()
            && self.driver.raft().leader().is_none()
            && requests.any(|it| matches!(it.operation, Operation::Delete))
        {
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
        let event = match removal {
            Removal::Member => "this node was removed from the group",
            Removal::Group => "the group was deleted",
        };
        self.log_event(shared, format_args!("{event}, so its replica is destroyed"));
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
        self.queries.reader = None;
        self.digests.next_job = None;
        let is_unused = self.end_transfers(shared)
            && self.unstored == 0
            && self.queries.running == 0
            && !self.is_hashing()
            && !self.snapshots.is_busy
            && !self.snapshots.is_cleaning
            && retry_at.is_none();
        if let Some(mut replica) = self.applier.replica.take_if(|_| is_unused) {
            let store = shared.snapshot_store(self.id);
            let names = Vec::from_iter(self.snapshots.files.iter().cloned());
            shared.spawn_for(JobKind::StateMachine, self.id, move || {
                let remove_files = |()| store.files().remove_all(&names).map_err(io::Error::other);
                let result = replica.destroy().and_then(remove_files);
                GroupJob::Destroyed(replica, result)
            });
        }
        retry_at
    }
}
