//! Quiescence: an idle group sends no Raft heartbeats, and relies on the heartbeats between nodes
//! instead.
//!
//! A follower *trusts* its leader, and runs no election timer, until the link between their nodes
//! goes down or loses a message, or the leader resigns. A leader runs its timer only while a
//! reachable follower lags, or it lacks a quorum. Safety does not depend on any of this: timers
//! only decide when Raft retries, and each read confirms leadership with a quorum.

use std::mem;

use raft_log::progress::Mode;
use raft_log::{Body, Membership, Message, Term, Time};

use super::Group;
use crate::NodeId;
use crate::host::Shared;
use crate::host::message::GroupMessage;

#[derive(Default)]
pub(super) struct Quiescence {
    trusted: Option<(NodeId, Term)>,

    /// The nodes that may still regard this node as their leader, including removed members.
    pub(super) followers: Vec<NodeId>,
    /// The earliest time of Raft's first tick after quiescence. The tick is postponed because
    /// Raft's own deadline expires while the group is quiescent.
    tick_after: Time,
    is_quiescent: bool,
    /// Raft keeps being ticked until this time even if the group is idle, so that a leadership
    /// transfer can time out.
    pub(super) awake_until: Time,
    wants_campaign: bool,
    /// Messages that announce a new commit index. They are delayed, because the next append may
    /// carry that index anyway.
    held_commits: Vec<(NodeId, Message)>,
    send_commits_at: Time,
}

impl Group {
    /// Starts an election as soon as all members are reachable.
    pub(in crate::host) fn campaign_soon(&mut self) {
        self.quiescence.wants_campaign = true;
    }

    pub(super) fn trust_leader(&mut self, leader: NodeId, term: Term) {
        if term == self.driver.raft().term() {
            self.quiescence.trusted = Some((leader, term));
        }
    }

    pub(super) fn trusted_leader(&self) -> Option<NodeId> {
        let raft = self.driver.raft();
        raft.leader()
            .filter(|leader| self.quiescence.trusted == Some((*leader, raft.term())))
    }

    pub(in crate::host) fn has_quorum(&self, shared: &Shared) -> bool {
        self.driver
            .raft()
            .log()
            .membership()
            .has_quorum(|node| shared.peers.is_up(node))
    }

    fn needs_ticks(&self, shared: &Shared) -> bool {
        if !self.driver.is_leader() {
            return self.trusted_leader().is_none();
        }
        let (raft, mut is_any_down) = (self.driver.raft(), false);
        let last = raft.log().last().index;
        raft.commit().min(raft.log().durable()) < last
            || self.driver.has_reads()
            || shared.now < self.quiescence.awake_until
            || raft.progress().any(|(node, progress)| {
                let is_up = shared.peers.is_up(node);
                is_any_down |= !is_up;
                is_up && (progress.matched < last || !matches!(progress.mode, Mode::Replicate))
            })
            || is_any_down && !self.has_quorum(shared)
    }

    fn tick_deadline(&self) -> Option<Time> {
        let quiescence = &self.quiescence;
        (!quiescence.is_quiescent).then(|| {
            self.driver
                .raft()
                .next_deadline()
                .max(quiescence.tick_after)
        })
    }

    pub(super) fn next_tick(&mut self, shared: &Shared) -> Option<Time> {
        let (is_quiescent, quiescence) = (!self.needs_ticks(shared), &mut self.quiescence);
        if mem::replace(&mut quiescence.is_quiescent, is_quiescent) && !is_quiescent {
            quiescence.tick_after = shared.now + shared.heartbeat_interval();
        }
        let commits = (!quiescence.held_commits.is_empty()).then_some(quiescence.send_commits_at);
        commits.into_iter().chain(self.tick_deadline()).min()
    }

    pub(super) fn tick(&mut self, shared: &mut Shared) {
        let now = shared.now;
        if now >= self.quiescence.send_commits_at {
            self.send_held_commits(shared);
        }
        if let Some(at) = self.next_founding_check(shared) {
            self.quiescence.tick_after = at;
            return self.warn_of_awaited_nodes(shared);
        }
        self.quiescence.wants_campaign &= self.driver.raft().leader().is_none();
        if self.quiescence.wants_campaign
            && self
                .members()
                .into_iter()
                .all(|node| shared.peers.is_up(node))
        {
            self.quiescence.wants_campaign = false;
            self.driver.raft_mut().campaign(now);
        }
        if self.tick_deadline().is_none_or(|deadline| now < deadline) || !self.needs_ticks(shared) {
            return;
        }
        if self.driver.is_leader() {
            for node in self
                .members()
                .into_iter()
                .filter(|node| shared.peers.is_up(*node))
            {
                self.driver.raft_mut().record_progress(now, node);
            }
        } else {
            self.wake_leader(shared);
            // Forget the leader explicitly. A learner never campaigns, so it would otherwise keep
            // following an unresponsive leader.
            self.driver.raft_mut().forget_leader();
        }
        self.driver.raft_mut().tick(now);
    }

    /// Tells the members that this replica has no leader. Occasionally sends the message to all
    /// peers, because all the members that this replica knows may have left the group.
    pub(super) fn wake_leader(&self, shared: &mut Shared) {
        let mut nodes = self.members();
        if nodes.is_empty() || shared.random().is_multiple_of(8) {
            nodes.extend(shared.peers.ids());
        }
        nodes
            .into_iter()
            .for_each(|node| self.send(shared, node, GroupMessage::Wake));
    }

    /// Handles a change of the link to `peer`: it has gone down, or it is up but may have lost
    /// messages. Returns whether the change affects this group.
    pub(in crate::host) fn link_changed(
        &mut self,
        shared: &mut Shared,
        peer: NodeId,
        is_up: bool,
    ) -> bool {
        let has_requests = self.requests.retry_forwarded(peer);
        let is_leader = self.report_health_again(peer);
        if !is_up {
            self.forget_reports(Some(peer));
            self.lose_leader(shared, peer, 0);
        } else if self.trusted_leader() == Some(peer) {
            self.quiescence.trusted = None;
            self.driver.raft_mut().record_progress(shared.now, peer);
        }
        self.probe(peer);
        has_requests || is_leader || self.driver.is_member(peer)
    }

    /// On the leader, probes where a follower's log ends. The probe also makes the follower trust
    /// this leader again.
    pub(super) fn probe(&mut self, follower: NodeId) {
        if self.driver.is_leader() {
            self.driver.raft_mut().unreachable(follower);
            (self.quiescence.is_quiescent, self.quiescence.tick_after) = (false, 0);
        }
    }

    /// If `node` was the leader, schedules an election. The delay is randomized, because all
    /// followers notice the loss at the same time (Raft paper, section 5.2).
    pub(super) fn lose_leader(&mut self, shared: &mut Shared, node: NodeId, delay: Time) {
        if self.driver.raft().leader() == Some(node) {
            self.driver.raft_mut().forget_leader();
            (self.quiescence.trusted, self.quiescence.is_quiescent) = (None, false);
            self.quiescence.tick_after =
                shared.now + delay + shared.random() % (shared.election_timeout / 2);
        }
    }

    pub(super) fn resign(&mut self, shared: &mut Shared) {
        self.send_held_commits(shared);
        self.forget_reports(None);
        for follower in mem::take(&mut self.quiescence.followers) {
            self.send(shared, follower, GroupMessage::Resign);
        }
    }

    pub(super) fn send_raft(&mut self, shared: &mut Shared, to: NodeId, message: Message) {
        let quiescence = &mut self.quiescence;
        if matches!(message.body, Body::Append { .. } | Body::Committed { .. }) {
            quiescence
                .held_commits
                .retain(|(follower, _)| *follower != to);
        }
        match message.body {
            Body::Committed { .. } => {
                quiescence.send_commits_at = shared.now + shared.batch_delay();
                return quiescence.held_commits.push((to, message));
            }
            Body::Append { .. } | Body::Heartbeat { .. } if !quiescence.followers.contains(&to) => {
                quiescence.followers.push(to);
            }
            Body::Chunk { .. } => return self.offer_snapshot(shared, to, &message),
            Body::RequestVote { last, .. } if last.index == 0 => {
                let members = Membership::clone(self.driver.raft().log().snapshot().membership());
                self.send(shared, to, GroupMessage::Create(Box::new(members)));
            }
            _ => {}
        }
        self.send(shared, to, GroupMessage::Raft(message));
    }

    pub(super) fn send_held_commits(&mut self, shared: &mut Shared) {
        while let Some((to, message)) = self.quiescence.held_commits.pop() {
            self.send(shared, to, GroupMessage::Raft(message));
        }
    }
}
