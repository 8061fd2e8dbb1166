//! Drives one replica of one group, without I/O: the `Ready` loop of etcd and raft-rs.
//!
//! A [`Driver`] tracks proposals and reads, schedules the state machine's work, compares digests
//! and guards membership changes. After each input, its owner
//!
//! 1. calls [`Driver::begin_reads`] and [`Driver::check_health`],
//! 2. handles each [`Event`] from [`Driver::poll`], and
//! 3. if the state machine is free, runs [`Driver::take_work`] and reports [`Driver::applied`].
//!
//! Times are in microseconds.

mod digests;
mod health;
mod reads;

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use raft_log::error::{ProposeError, SnapshotTooLarge, StartError};
use raft_log::follower_reads::{FollowerReads, ReadMessage, Routed};
use raft_log::{
    Action, Entries, Entry, Index, Membership, Message, NodeId, Options, PersistentState, Position,
    Raft, Snapshot, StateRole, Term, Time, Write,
};

pub(crate) use digests::Digest;
use health::Health;
pub(crate) use health::HealthMessage;
use reads::Reads;

/// Maximum number of entries that stay in memory after a compaction, for slow followers.
pub(crate) const CATCH_UP_ENTRIES: usize = 1_000;
/// A learner may be promoted once it is at most this many entries behind the commit index.
const PROMOTION_LAG_MAX: u64 = 100;

/// The driver of one replica. `P` identifies the owner's proposals, and `R` its reads.
#[derive(Debug)]
pub(crate) struct Driver<P, R> {
    raft: Raft,
    election_timeout: Time,
    follower_reads: FollowerReads,
    /// The pending proposals, in log order. All of them were proposed in the term that is stored in
    /// `role`.
    proposals: VecDeque<(Position, P)>,
    reads: Reads<R>,
    /// The snapshot that the state machine must restore before it applies `entries`. After both
    /// steps, the applied index will be `scheduled`.
    snapshot: Option<Snapshot>,
    entries: Entries,
    scheduled: Index,
    health: Health,
    role: (Term, StateRole),
    actions: Vec<Action>,
    events: VecDeque<Event<P, R>>,
}

/// An action that the driver's owner must perform. Raft holds back votes and acknowledgements until
/// the writes that they depend on are stored, so each message can be sent at once.
#[derive(Debug)]
pub(crate) enum Event<P, R> {
    /// Send this to the peer's [`Raft::receive`].
    Send(NodeId, Message),
    /// Send this to the peer's [`Driver::receive_read`].
    SendRead(NodeId, ReadMessage),
    /// Send this to the peer's [`Driver::receive_health`].
    SendHealth(NodeId, HealthMessage),
    /// Make this durable, then call [`Raft::stored`].
    Write(Write),
    /// The leader stepped down before this proposal was committed. The proposal may still commit
    /// later.
    ProposalAbandoned(P),
    /// This replica cannot serve the read now. The read can be retried on the leader.
    ReadFailed(R),
    /// The role or the term has changed. Holds the old and the new role.
    RoleChanged(StateRole, StateRole),
    /// A quorum of replicas has reported the same state digest.
    Verified(Digest),
    /// [`Driver::has_diverged`] has changed at this index. Persist its value, and restore it after
    /// a restart.
    DivergenceChanged(Index),
}

/// Work for the state machine, in the order of the fields.
#[derive(Debug)]
pub(crate) struct Work<P, R> {
    /// A snapshot that replaces the state.
    pub(crate) snapshot: Option<Snapshot>,
    /// Committed entries.
    pub(crate) entries: Entries,
    /// The proposals that wait for the results of these entries, by ascending index.
    pub(crate) proposals: Vec<(Index, P)>,
    /// The reads to answer afterwards.
    pub(crate) reads: Vec<R>,
}

/// Why a membership change was not proposed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChangeError {
    /// The change would remove the last voter.
    #[error("the last server cannot be removed: stop it instead")]
    LastVoter,
    /// A new voter has not caught up with the log yet. Try again.
    #[error("server {0} has not caught up, so it cannot become a voter yet")]
    Lagging(NodeId),
    /// These voters are unreachable. Try again.
    #[error(
        "the new configuration would have no quorum: no response from server {}",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoQuorum(Vec<NodeId>),
    /// Raft has rejected the change.
    #[error(transparent)]
    Rejected(#[from] ProposeError),
}

impl<P, R> Driver<P, R> {
    /// Starts a replica. `options.seed` must be random at each start, because it also distinguishes
    /// this run's read responses from delayed ones of an earlier run.
    ///
    /// # Errors
    ///
    /// As [`Raft::new`].
    pub(crate) fn new(
        options: Options,
        boot: &PersistentState,
        now: Time,
    ) -> Result<Self, StartError> {
        let raft = Raft::new(options, boot, now)?;
        Ok(Self {
            election_timeout: options.election_timeout,
            follower_reads: FollowerReads::new(options.seed),
            proposals: VecDeque::new(),
            reads: Reads::default(),
            snapshot: None,
            entries: Entries::default(),
            scheduled: boot.snapshot.last().index,
            health: Health::default(),
            role: (raft.term(), raft.role()),
            actions: Vec::new(),
            events: VecDeque::new(),
            raft,
        })
    }

    /// Returns the Raft instance.
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the Raft instance, to pass it messages, ticks and finished writes. Do not take its
    /// actions: [`poll`](Self::poll) does that.
    pub(crate) fn raft_mut(&mut self) -> &mut Raft {
        &mut self.raft
    }

    /// Whether this replica is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft.role() == StateRole::Leader
    }

    /// Whether `node` is in the latest membership, committed or not.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        let members = self.raft.log().membership();
        members.is_voter(node) || members.learners.contains(&node)
    }

    /// Drains `batch`, and proposes each item as one log entry. Each `P` is later returned in
    /// [`Work::proposals`] or [`Event::ProposalAbandoned`].
    ///
    /// # Errors
    ///
    /// As [`Raft::propose`]. `batch` is then unchanged.
    pub(crate) fn propose(
        &mut self,
        now: Time,
        batch: &mut Vec<(Arc<[u8]>, P)>,
    ) -> Result<(), ProposeError> {
        self.observe_role();
        let commands = batch.iter().map(|(command, _)| command.clone());
        let (indexes, term) = (self.raft.propose(now, commands)?, self.raft.term());
        let positions = indexes.map(|index| Position { term, index });
        self.proposals
            .extend(positions.zip(batch.drain(..).map(|(_, proposal)| proposal)));
        Ok(())
    }

    /// Proposes a membership, unless it would endanger availability. A configuration takes effect
    /// as soon as it is appended (Raft paper, section 6), so one without a reachable quorum could
    /// be neither committed nor reverted.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing changes then.
    pub(crate) fn change_membership(
        &mut self,
        now: Time,
        target: &Membership,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Result<(), ChangeError> {
        if self.is_leader() {
            let (current, voters) = (self.raft.log().membership(), target.voters.iter().copied());
            if target.voters.is_empty() {
                return Err(ChangeError::LastVoter);
            }
            let is_lagging = |id: &NodeId| !current.is_voter(*id) && !self.has_caught_up(*id);
            if let Some(id) = voters.clone().find(is_lagging) {
                return Err(ChangeError::Lagging(id));
            }
            let is_reachable = |id| id == self.raft.id() || is_reachable(id);
            if target.voters != current.voters && !target.has_quorum(is_reachable) {
                return Err(ChangeError::NoQuorum(
                    voters.filter(|id| !is_reachable(*id)).collect(),
                ));
            }
        }
        self.raft.change_membership(now, target)?;
        Ok(())
    }

    /// On the leader, whether a member is close to the commit index.
    pub(crate) fn has_caught_up(&self, id: NodeId) -> bool {
        self.raft.progress().any(|(node, progress)| {
            node == id
                && progress.matched > 0
                && (progress.next > self.raft.commit()
                    && progress.mode == raft_log::progress::Mode::Replicate
                    || progress.matched + PROMOTION_LAG_MAX >= self.raft.commit())
        })
    }

    /// Returns the next event.
    pub(crate) fn poll(&mut self) -> Option<Event<P, R>> {
        if self.events.is_empty() {
            let mut actions = mem::take(&mut self.actions);
            self.raft.actions_into(&mut actions);
            for action in actions.drain(..) {
                let routed = self.follower_reads.route(action);
                self.handle_action(routed);
            }
            self.actions = actions;
            self.observe_role();
            if !self.is_serving() {
                let failed = self.reads.take_ready(Index::MAX);
                self.events
                    .extend(failed.into_iter().map(Event::ReadFailed));
            }
        }
        self.events.pop_front()
    }

    fn handle_action(&mut self, routed: Routed) {
        let action = match routed {
            Routed::Send(to, message) => {
                return self.events.push_back(Event::SendRead(to, message));
            }
            Routed::Local(action) => action,
        };
        match action {
            Action::Send { to, message } => self.events.push_back(Event::Send(to, message)),
            Action::Write(write) => self.events.push_back(Event::Write(write)),
            Action::Apply(entries) => {
                self.scheduled = entries.last().map_or(self.scheduled, |last| last.at.index);
                match self.entries.is_empty() {
                    true => self.entries = entries,
                    false => self.entries.extend(entries),
                }
            }
            Action::Restore(snapshot) => {
                self.entries.truncate(0);
                self.scheduled = snapshot.last().index;
                self.snapshot = Some(snapshot);
            }
            Action::ReadReady { id, index } => self.reads.set_read_index(id, index),
            Action::ReadFailed { id } => self.fail_round(id),
        }
    }

    /// Reports a change of term or role, and abandons the pending proposals. Until such a change,
    /// an index identifies a proposal, because a leader never overwrites its log.
    fn observe_role(&mut self) {
        let role = (self.raft.term(), self.raft.role());
        let before = mem::replace(&mut self.role, role);
        if before != role {
            self.events.push_back(Event::RoleChanged(before.1, role.1));
            self.abandon_proposals();
        }
    }

    fn abandon_proposals(&mut self) {
        let abandoned = self.proposals.drain(..);
        self.events
            .extend(abandoned.map(|(_, proposal)| Event::ProposalAbandoned(proposal)));
    }

    /// Whether the state machine must restore a snapshot before it applies further entries.
    pub(crate) fn must_restore(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Whether [`take_work`](Self::take_work) would return any work.
    pub(crate) fn has_work(&self) -> bool {
        self.must_restore()
            || !self.entries.is_empty()
            || self.reads.has_ready_reads(self.scheduled)
    }

    /// Takes the state machine's work, which may be empty. All earlier work must have ended.
    pub(crate) fn take_work(&mut self) -> Work<P, R> {
        self.observe_role();
        let count = self
            .proposals
            .partition_point(|(at, _)| at.index <= self.scheduled);
        let proposals = self.proposals.drain(..count);
        Work {
            proposals: proposals
                .map(|(at, proposal)| (at.index, proposal))
                .collect(),
            snapshot: self.snapshot.take(),
            entries: mem::take(&mut self.entries),
            reads: self.reads.take_ready(self.scheduled),
        }
    }

    /// Reports that the state machine has reached `index`, which releases further entries.
    pub(crate) fn applied(&mut self, now: Time, index: Index) {
        self.raft.applied(now, index);
    }

    /// Schedules the snapshot and the entries after it again, to rebuild a failed state machine.
    pub(crate) fn replay(&mut self) {
        let (log, snapshot) = (self.raft.log(), self.raft.log().snapshot());
        // Skip the replay if the snapshot is ahead of the scheduled index. Raft has then just
        // received the snapshot, and will schedule it once it is durable.
        if snapshot.last().index <= self.scheduled {
            self.entries = log.slice(snapshot.last().index + 1, self.scheduled, u64::MAX);
            self.snapshot = Some(snapshot.clone());
        }
    }

    /// Replaces the log up to `last` by a snapshot, and keeps up to `catch_up_bytes` of it for slow
    /// followers. Returns `false` if `last` is no longer in the log.
    ///
    /// # Errors
    ///
    /// As [`Raft::try_compact`].
    pub(crate) fn compact(
        &mut self,
        now: Time,
        last: Position,
        data: Arc<[u8]>,
        mut catch_up_bytes: u64,
    ) -> Result<bool, SnapshotTooLarge> {
        let log = self.raft.log();
        if !log.has(last) {
            return Ok(false);
        }
        let fits = |index: &Index| {
            let size = log.entry(*index).map(Entry::size);
            let rest = size.and_then(|size| catch_up_bytes.checked_sub(size));
            catch_up_bytes = rest.unwrap_or(0);
            rest.is_some()
        };
        // Never keep entry 1. A new member then has to install the snapshot, instead of replaying
        // commands that were written by earlier releases.
        let keep = (2..=last.index)
            .rev()
            .take(CATCH_UP_ENTRIES)
            .take_while(fits)
            .count();
        self.raft.try_compact(now, last, data, keep as u64)?;
        Ok(true)
    }

    /// Returns the next time at which a read expires, or a health report or leadership transfer is
    /// due. Raft's own timers are in [`Raft::next_deadline`].
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let read = self.reads.next_deadline().map(|(_, deadline)| deadline);
        read.into_iter().chain(self.health_deadline()).min()
    }
}
