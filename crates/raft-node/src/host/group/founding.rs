//! Delays a node's first election, until it is unlikely to found a second cluster.
//!
//! An empty node that creates a group may be a member that has lost its disk. Its engine or its
//! former peers can tell, so they are heard first.

use std::collections::BTreeSet;

use raft_log::{Message, Time};

use super::Group;
use crate::NodeId;
use crate::host::Shared;
use crate::host::peers::Phase;

pub(super) struct Founding {
    created_at: Time,
    /// The latest request for a vote that arrived before the engine was opened.
    held_request: Option<Box<(NodeId, Message)>>,
}

impl Founding {
    pub(super) fn new(now: Time) -> Self {
        Self {
            created_at: now,
            held_request: None,
        }
    }

    pub(super) fn hold_request(&mut self, from: NodeId, request: Message) {
        self.held_request = Some(Box::new((from, request)));
    }
}

impl Group {
    /// Whether the log is empty, and the engine may still turn out to have the state of a lost one.
    pub(super) fn is_awaiting_engine(&self) -> bool {
        !self.applier.has_tried_engine && self.driver.raft().log().last().index == 0
    }

    pub(super) fn answer_held_request(&mut self, shared: &mut Shared) {
        if let Some(held) = self.founding.held_request.take() {
            self.receive_raft(shared, held.0, held.1);
        }
    }

    fn named_nodes(&self, shared: &Shared) -> BTreeSet<NodeId> {
        let mut nodes = self.members();
        nodes.extend(shared.config.peers.keys());
        nodes.remove(&shared.config.id);
        nodes
    }

    /// The time before which this replica starts no election, unless other nodes answer.
    fn first_election_at(&self, shared: &Shared) -> Time {
        // A node that is being added to a group founds nothing.
        let is_voter = self
            .driver
            .raft()
            .log()
            .membership()
            .is_voter(shared.config.id);
        if shared.peers.phase == Phase::Member || !is_voter {
            return 0;
        }
        let named = self.named_nodes(shared);
        if named.is_empty() {
            // Former peers send heartbeats to this address five times in that time.
            shared.election_timeout
        } else if named.iter().all(|node| shared.peers.is_up(*node)) {
            0
        } else {
            Time::MAX
        }
    }

    pub(super) fn is_awaiting_nodes(&self, shared: &Shared) -> bool {
        shared.now < self.first_election_at(shared)
    }

    /// When to check again whether the first election may start, if it is being delayed.
    pub(super) fn next_founding_check(&self, shared: &Shared) -> Option<Time> {
        let is_delayed = self.is_awaiting_engine() || self.is_awaiting_nodes(shared);
        is_delayed.then(|| shared.now + shared.heartbeat_interval())
    }

    /// The time from which the timeout of a new request counts. A delay that ends by itself must
    /// not make requests fail.
    pub(super) fn requests_begin_at(&self, shared: &Shared) -> Time {
        match self.first_election_at(shared) {
            Time::MAX => shared.now,
            at => at.max(shared.now),
        }
    }

    pub(super) fn describe_awaited_nodes(&self, shared: &Shared) -> String {
        let mut silent = self.named_nodes(shared);
        silent.retain(|node| !shared.peers.is_up(*node));
        match silent.is_empty() {
            true => "the new node listens for a cluster that knows it".to_owned(),
            false => format!(
                "the first election waits for the nodes {silent:?}, which may know this node from \
                 an earlier start: start them, or check the members and `Config::peers`"
            ),
        }
    }

    pub(super) fn warn_of_awaited_nodes(&self, shared: &mut Shared) {
        let is_overdue = shared.now >= self.founding.created_at + 2 * shared.election_timeout;
        if is_overdue && self.is_awaiting_nodes(shared) {
            shared.peers.warn(self.describe_awaited_nodes(shared));
        }
    }
}
