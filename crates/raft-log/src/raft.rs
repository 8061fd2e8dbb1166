//! The Raft server's inputs and actions. Votes and acknowledgements are held back until the state
//! that they depend on is durable.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::{self, Vec};
use core::mem;

use crate::adaptive_timeout::TimeoutEstimates;
use crate::error::{SnapshotTooLarge, StartError, StepError};
use crate::log::Log;
use crate::progress::Progress;
use crate::rng::Rng;
use crate::role::Role;
use crate::rules::Rules;
use crate::snapshot::Incoming;
use crate::{
    Action, Body, EntriesAfterGap, Entry, HardState, Index, Message, NodeId, Options,
    PersistentState, Position, Snapshot, StateRole, Term, Ticket, Time, Write,
};

/// One Raft server, without I/O.
///
/// The caller, or *driver*, passes in messages ([`receive`](Self::receive)), time
/// ([`tick`](Self::tick)) and client requests ([`propose`](Self::propose), [`read`](Self::read)).
/// After each call it executes the [`actions`](Self::actions), and reports their completion with
/// [`stored`](Self::stored) and [`applied`](Self::applied).
///
/// # Examples
///
/// This example runs a counter on a single-server cluster, performs a linearizable read, and takes
/// a snapshot. The [crate documentation](crate) has an example with three servers.
///
/// ```
/// use raft_log::{Action, Membership, Options, Payload, PersistentState, Raft, ReadMode};
///
/// /// Executes all actions, and returns the reads that were confirmed.
/// fn drive(raft: &mut Raft, now: u64, counter: &mut u8) -> Vec<(u64, u64)> {
///     let mut reads = Vec::new();
///     loop {
///         let actions: Vec<_> = raft.actions().collect();
///         if actions.is_empty() {
///             return reads;
///         }
///         for action in actions {
///             match action {
///                 // A real driver first makes the write durable, for example with `wal::Wal`.
///                 Action::Write(write) => raft.stored(now, write.ticket),
///                 Action::Apply(entries) => {
///                     for entry in entries {
///                         if let Payload::Command(bytes) = &entry.payload {
///                             *counter += bytes[0];
///                         }
///                         raft.applied(now, entry.at.index);
///                     }
///                 }
///                 Action::Restore(snapshot) => {
///                     *counter = snapshot.data()[0];
///                     raft.applied(now, snapshot.last().index);
///                 }
///                 Action::ReadReady { id, index } => reads.push((id, index)),
///                 Action::Send { .. } | Action::ReadFailed { .. } => {}
///             }
///         }
///     }
/// }
///
/// let state = PersistentState::bootstrap(Membership::of([1]));
/// let mut raft = Raft::new(Options::new(1, 7), &state, 0)?;
/// let (now, mut counter) = (raft.next_deadline(), 0);
/// raft.tick(now); // the election timeout expires
/// drive(&mut raft, now, &mut counter);
///
/// let indexes = raft.propose(now, [vec![5].into()])?;
/// drive(&mut raft, now, &mut counter);
/// assert_eq!(counter, 5);
///
/// // Read 42 may be served once the command's index has been applied.
/// raft.read(now, 42, ReadMode::Quorum)?;
/// assert_eq!(drive(&mut raft, now, &mut counter), [(42, indexes.start)]);
///
/// let last_applied = raft.log().last();
/// raft.try_compact(now, last_applied, vec![counter].into(), 0)?;
/// drive(&mut raft, now, &mut counter);
/// assert_eq!(raft.log().base(), last_applied);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(crate) options: Options,
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) commit: Index,
    /// The index of the last entry passed to the state machine. `applied` catches up when the
    /// driver confirms that entry.
    pub(crate) applying: Index,
    pub(crate) applied: Index,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    /// The time at which the last message from a leader arrived. With `check_quorum`, a follower
    /// ignores vote requests for one election timeout afterwards.
    pub(crate) last_leader_contact: Option<Time>,
    pub(crate) election_deadline: Time,
    /// The entries on this server's disk that follow a gap of lost entries.
    pub(crate) entries_after_gap: EntriesAfterGap,
    pub(crate) incoming: Option<Incoming>,
    /// The first entry that the driver can read from its disk.
    pub(crate) archive_start: Index,
    /// The contents of the next write.
    pub(crate) write: Write,
    /// The ticket of the last write passed to the driver.
    pub(crate) last_ticket: Ticket,
    /// The ticket of the last write reported as durable.
    pub(crate) stored: Ticket,
    /// The ticket of the write that makes the current term durable.
    term_ticket: Ticket,
    /// The ticket of the write that makes the latest snapshot durable.
    pub(crate) snapshot_ticket: Ticket,
    /// Writes in progress, and when they were requested.
    pub(crate) pending_writes: VecDeque<(Ticket, Time)>,
    /// Estimates of disk write latency and of its effect on the duration of elections.
    pub(crate) estimates: TimeoutEstimates,
    /// Messages such as votes and acknowledgements, held until the write they depend on is durable.
    held_messages: VecDeque<(Ticket, NodeId, Message)>,
    pub(crate) pending_actions: Vec<Action>,
}

impl Raft {
    /// Starts a server as a follower at time `now`, with an empty state machine. If `state` has a
    /// snapshot, the first action is [`Action::Restore`], and no entry is applied before that is
    /// confirmed.
    ///
    /// # Errors
    ///
    /// If the options contradict each other, or the entries are out of order or contain an invalid
    /// membership.
    pub fn new(options: Options, state: &PersistentState, now: Time) -> Result<Self, StartError> {
        options.validate()?;
        let log = state.log()?;
        let mut raft = Self {
            rng: Rng(options.seed),
            options,
            now,
            hard_state: state.hard_state,
            // The commit index is not persistent, but a snapshot covers only committed entries.
            commit: state.snapshot.last().index,
            applying: 0,
            applied: 0,
            log,
            role: Role::Follower,
            leader: None,
            last_leader_contact: options
                .rules()
                .assumes_leader_at_start(
                    options.lease_drift_percent.is_some(),
                    state.hard_state.term,
                )
                .then_some(now),
            election_deadline: now,
            entries_after_gap: state.beyond.clone(),
            incoming: None,
            archive_start: Index::MAX,
            write: Write::default(),
            last_ticket: 0,
            stored: 0,
            term_ticket: 0,
            snapshot_ticket: 0,
            pending_writes: VecDeque::new(),
            estimates: TimeoutEstimates::default(),
            held_messages: VecDeque::new(),
            pending_actions: Vec::new(),
        };
        raft.restart_election_timer();
        raft.emit_committed();
        Ok(raft)
    }

    /// Drains the pending actions, which the driver must execute in order. Call this after each
    /// method that takes `&mut self`. Dropping the iterator discards the remaining actions.
    pub fn actions(&mut self) -> vec::Drain<'_, Action> {
        self.broadcast_commit();
        self.pending_actions.drain(..)
    }

    /// Moves the pending actions to the end of `list`, whose allocation can be reused. Use this
    /// method if the driver needs to call the server while it executes the actions.
    pub fn actions_into(&mut self, list: &mut Vec<Action>) {
        self.broadcast_commit();
        if list.is_empty() {
            mem::swap(&mut self.pending_actions, list);
        } else {
            list.append(&mut self.pending_actions);
        }
    }

    /// Returns the next time at which [`tick`](Self::tick) has something to do.
    pub fn next_deadline(&self) -> Time {
        match &self.role {
            Role::Leader(leader) => leader.heartbeat_deadline,
            _ => self.election_deadline,
        }
    }

    /// Processes timeouts.
    pub fn tick(&mut self, now: Time) {
        self.advance_clock(now);
        if let Role::Leader(_) = self.role {
            self.tick_leader();
        } else if self.now >= self.election_deadline && !self.extend_election() {
            self.handle_election_timeout();
        }
        self.flush();
    }

    /// Processes a message.
    ///
    /// # Errors
    ///
    /// If the message violates the protocol. The server remains usable.
    pub fn receive(&mut self, now: Time, from: NodeId, message: Message) -> Result<(), StepError> {
        self.advance_clock(now);
        if from == self.options.id {
            return Err(StepError::FromSelf);
        }
        let result = self.step(from, message);
        self.flush();
        result
    }

    /// Reports that all writes up to `ticket` are durable.
    ///
    /// If a write fails, stop the server instead of calling this method, because the contents of
    /// the disk are then unknown.
    ///
    /// # Panics
    ///
    /// If no write with this ticket was issued.
    pub fn stored(&mut self, now: Time, ticket: Ticket) {
        assert!(
            ticket <= self.last_ticket,
            "write {ticket} was never handed out"
        );
        self.advance_clock(now);
        self.stored = self.stored.max(ticket);
        self.options.rules().complete_write(&mut self.log, ticket);
        self.update_write_latency(ticket);
        self.release_held_messages();
        // The leader's own write may complete a quorum. Witnesses are sent only durable entries, so
        // there may also be more to send to them.
        if !self.advance_commit() && !self.log.membership().witnesses.is_empty() {
            self.replicate_new_entries();
        }
        self.flush();
    }

    /// Reports that the state machine has applied all entries up to `index`. The next
    /// [`Action::Apply`] follows only when the previous one is fully applied.
    ///
    /// # Panics
    ///
    /// If the entry at `index` was never passed to the state machine.
    pub fn applied(&mut self, now: Time, index: Index) {
        assert!(index <= self.applying, "entry {index} was never handed out");
        self.advance_clock(now);
        self.applied = self.applied.max(index);
        self.flush();
    }

    /// Replaces the data of the latest snapshot with a different encoding of the same state, for
    /// example because the snapshot's files are corrupt. Unlike taking a new snapshot, this
    /// requires no newly committed entry, so it works without a quorum.
    pub fn replace_snapshot(&mut self, now: Time, data: Arc<[u8]>) {
        self.advance_clock(now);
        self.store_snapshot(self.log.snapshot().last(), data, u64::MAX);
    }

    /// Raises the commit index to `last`, the last entry that the state machine applied before the
    /// restart.
    ///
    /// Use this method if the state machine keeps its own state on disk. The snapshot and the
    /// entries up to `last` are still passed to it, and it must skip and confirm them.
    pub fn restore_commit(&mut self, now: Time, last: Position) {
        self.advance_clock(now);
        if self.log.has(last) {
            self.commit = self.commit.max(last.index);
        }
        self.flush();
    }

    fn store_snapshot(&mut self, last: Position, data: Arc<[u8]>, keep: u64) {
        let membership = self.log.membership_at(last.index).clone();
        let snapshot = Snapshot::new(last, membership, data);
        self.log.compact(snapshot.clone(), keep);
        self.write.snapshot = Some(snapshot);
        self.snapshot_ticket = self.last_ticket + 1;
        self.replace_unusable_snapshots();
        self.flush();
    }

    /// Compacts the log (section 7).
    ///
    /// `data` is the state machine's state after applying `last`, and becomes the new snapshot. The
    /// entries that the snapshot covers are discarded, except that the last `keep` entries remain
    /// for slow followers. The call has no effect unless the snapshot is newer than the current
    /// one.
    ///
    /// # Errors
    ///
    /// If `data` exceeds [`Options::snapshot_bytes`], so that followers would reject it. The log is
    /// unchanged then.
    ///
    /// # Panics
    ///
    /// If `last` has not been applied, or the log entry at its index has a different term.
    pub fn try_compact(
        &mut self,
        now: Time,
        last: Position,
        data: Arc<[u8]>,
        keep: u64,
    ) -> Result<(), SnapshotTooLarge> {
        let (size, limit) = (data.len() as u64, self.options.snapshot_bytes);
        if size > limit {
            return Err(SnapshotTooLarge { size, limit });
        }
        assert!(
            last.index <= self.applied,
            "entry {} has not run",
            last.index
        );
        self.advance_clock(now);
        if last.index > self.log.snapshot().last().index {
            assert!(self.log.has(last), "entry {} has another term", last.index);
            self.store_snapshot(last, data, keep);
        }
        Ok(())
    }

    /// Returns whether the write of the latest snapshot has been confirmed.
    pub fn is_snapshot_durable(&self) -> bool {
        self.snapshot_ticket <= self.stored
    }

    /// Reports that `node` is unreachable. The leader stops pipelining appends to it, and probes
    /// instead.
    pub fn unreachable(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.followers.get_mut(node)
            && progress.mode == crate::progress::Mode::Replicate
        {
            progress.probe(progress.matched + 1);
        }
    }

    /// Reports that a large message to or from `node` is making progress.
    ///
    /// Heartbeats are queued behind such a message, so this call keeps a follower from starting an
    /// election and a leader from stepping down. It does not extend the lease.
    pub fn record_progress(&mut self, now: Time, node: NodeId) {
        self.advance_clock(now);
        match &mut self.role {
            Role::Leader(leader) => {
                if let Some(progress) = leader.followers.get_mut(node) {
                    progress.active = true;
                }
            }
            Role::Follower if self.leader == Some(node) => self.restart_election_timer(),
            _ => {}
        }
    }

    /// Returns this server's node ID.
    pub fn id(&self) -> NodeId {
        self.options.id
    }

    /// Returns this server's role, such as leader or follower.
    pub fn role(&self) -> StateRole {
        self.role.kind()
    }

    /// Returns the current leader, if this server knows it.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Returns the state that must survive a crash, such as the term and vote.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns this server's in-memory log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the commit index: the last entry that this server knows to be committed.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the replication progress of each follower. The iterator is empty unless this server
    /// is the leader.
    pub fn progress(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let leader = match &self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        };
        leader
            .into_iter()
            .flat_map(|leader| leader.followers.iter())
    }

    /// Normalizes the state for the model checker. Renumbers the tickets so that the last durable
    /// write has ticket 0, and removes duplicates from `held_messages`. Returns the former ticket
    /// of that write.
    #[cfg(feature = "model")]
    pub(crate) fn renumber_tickets(&mut self) -> Ticket {
        let stored = mem::take(&mut self.stored);
        self.last_ticket -= stored;
        self.term_ticket = self.term_ticket.saturating_sub(stored);
        self.snapshot_ticket = self.snapshot_ticket.saturating_sub(stored);
        self.log.renumber_tickets(stored);
        let mut unique: VecDeque<(Ticket, NodeId, Message)> = VecDeque::new();
        for (required_ticket, to, message) in self.held_messages.drain(..) {
            if !unique
                .iter()
                .any(|(_, id, other)| *id == to && *other == message)
            {
                unique.push_back((required_ticket, to, message));
            }
        }
        self.held_messages = unique;
        for (required_ticket, ..) in &mut self.held_messages {
            *required_ticket -= stored;
        }
        for (ticket, _) in &mut self.pending_writes {
            *ticket -= stored;
        }
        stored
    }

    /// Advances the clock, ignoring a time that goes backwards.
    pub(crate) fn advance_clock(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Sends a message without waiting for pending writes.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let term = self.hard_state.term;
        let message = Message { term, body };
        self.pending_actions.push(Action::Send { to, message });
    }

    /// Sends a response that depends only on the term being durable, not on pending entries.
    pub(crate) fn send_when_term_durable(&mut self, to: NodeId, body: Body) {
        if self.term_ticket <= self.stored {
            self.send(to, body);
        } else {
            self.send_when_durable(to, self.hard_state.term, body);
        }
    }

    /// Holds a message until all writes so far are durable. A candidate's vote for itself is
    /// delayed in the same way.
    pub(crate) fn send_when_durable(&mut self, to: NodeId, term: Term, body: Body) {
        // A write that is still being assembled will get the next ticket.
        let newest_write = self.last_ticket + Ticket::from(self.has_write());
        let required_ticket = self.options.rules().ticket_to_await(&body, newest_write);
        let message = Message { term, body };
        self.held_messages.push_back((required_ticket, to, message));
    }

    /// Appends one entry to the log and to the next write.
    pub(crate) fn append(&mut self, entry: Entry) {
        self.log.push(entry.clone());
        self.write.entries.0.push(entry);
    }

    /// Sets the hard state and adds it to the next write.
    pub(crate) fn change_hard_state(&mut self, hard_state: HardState) {
        if hard_state == self.hard_state {
            return;
        }
        if hard_state.term != self.hard_state.term {
            self.term_ticket = self.last_ticket + 1;
        }
        self.hard_state = hard_state;
        self.write.hard_state = Some(self.options.rules().state_to_persist(hard_state));
    }

    /// Emits the pending write, the held messages that may now be sent, and committed entries.
    pub(crate) fn flush(&mut self) {
        self.emit_write();
        while self.release_held_messages() {
            // Counting the server's own vote may have started an election or won it, which adds a
            // write.
            self.emit_write();
        }
        self.emit_committed();
    }

    /// Returns whether this server's vote is still being written.
    pub(crate) fn is_vote_pending(&self) -> bool {
        let is_vote = |(_, _, message): &(Ticket, NodeId, Message)| {
            matches!(
                message.body,
                Body::Vote {
                    pre: false,
                    granted: true
                }
            )
        };
        self.held_messages.iter().any(is_vote)
    }

    fn has_write(&self) -> bool {
        let write = &self.write;
        !write.entries.is_empty() || write.hard_state.is_some() || write.snapshot.is_some()
    }

    fn emit_write(&mut self) {
        if !self.has_write() {
            return;
        }
        self.last_ticket += 1;
        self.write.ticket = self.last_ticket;
        self.log.track_write(self.last_ticket);
        self.pending_writes.push_back((self.last_ticket, self.now));
        self.pending_actions
            .push(Action::Write(mem::take(&mut self.write)));
    }

    /// Sends the held messages whose writes are now durable. Returns whether one of them was this
    /// server's vote for itself.
    fn release_held_messages(&mut self) -> bool {
        let mut counted_own_vote = false;
        while self
            .held_messages
            .front()
            .is_some_and(|(required_ticket, ..)| *required_ticket <= self.stored)
            && let Some((_, to, message)) = self.held_messages.pop_front()
        {
            if matches!(
                message.body,
                Body::Vote {
                    pre: false,
                    granted: true
                }
            ) {
                self.extend_timeout_after_vote();
            }
            if to == self.options.id {
                self.handle_own_vote(&message);
                counted_own_vote = true;
            } else {
                self.pending_actions.push(Action::Send { to, message });
            }
        }
        counted_own_vote
    }

    /// Passes the next batch of entries to the state machine. Only entries that are both committed
    /// and locally durable are passed.
    fn emit_committed(&mut self) {
        let ready = self.commit.min(self.log.durable());
        // Allow only one batch at a time, so that a slow state machine exerts backpressure.
        if self.applying != self.applied || self.applying >= ready {
            return;
        }
        let snapshot = self.log.snapshot();
        // A snapshot, from the leader or from before a restart, replaces the next entries to apply.
        if self.applying < snapshot.last().index {
            self.applying = snapshot.last().index;
            self.pending_actions.push(Action::Restore(snapshot.clone()));
            return;
        }
        let entries = self
            .log
            .slice(self.applying + 1, ready, self.options.apply_bytes);
        if let Some(last) = entries.last() {
            self.applying = last.at.index;
            self.pending_actions.push(Action::Apply(entries));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Membership;

    #[test]
    fn renumbered_ticket_releases_the_same_messages() {
        let mut options = Options::new(1, 1);
        options.pre_vote = false;
        let mut raft = Raft::new(
            options,
            &PersistentState::bootstrap(Membership::of([1, 2, 3])),
            0,
        )
        .unwrap();
        (0..6).for_each(|_| raft.campaign(0));
        raft.stored(0, 3);
        let mut renumbered = raft.clone();
        assert_eq!(renumbered.renumber_tickets(), 3);
        for ticket in 1..=3 {
            raft.stored(0, 3 + ticket);
            renumbered.stored(0, ticket);
            assert_eq!(renumbered.pending_actions, raft.pending_actions);
            assert_eq!(renumbered.pending_writes.len(), raft.pending_writes.len());
        }
    }
}
