//! One server: its inputs, its outputs, and the rule that it promises nothing about data that is
//! not on disk.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::{self, Vec};
use core::mem;

use crate::adaptive_timeout::TimeoutEstimates;
use crate::log::Log;
use crate::mutation::broken;
use crate::rng::Rng;
use crate::role::Role;
use crate::snapshot::Incoming;
use crate::{
    Action, Body, EntriesAfterGap, Entry, HardState, Index, Message, NodeId, Options,
    PersistentState, Position, Progress, Snapshot, SnapshotTooLarge, StartError, StateRole,
    StepError, Term, Ticket, Time, Write,
};

/// One server of a cluster. Every method with a time parameter may add [`actions`](Self::actions).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(crate) options: Options,
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) hard: HardState,
    pub(crate) log: Log,
    pub(crate) commit: Index,
    /// The last entry passed to the state machine, and the last one applied.
    pub(crate) applying: Index,
    pub(crate) applied: Index,
    pub(crate) role: Role,
    pub(crate) leader: Option<NodeId>,
    /// When the last message from a leader arrived; followers do not vote for a while after it.
    pub(crate) contact: Option<Time>,
    pub(crate) election_deadline: Time,
    /// Entries on this server's disk after a gap.
    pub(crate) beyond: EntriesAfterGap,
    pub(crate) incoming: Option<Incoming>,
    /// The first entry that the driver can read from its disk.
    pub(crate) archive: Index,
    /// The contents of the next write.
    pub(crate) write: Write,
    pub(crate) issued: Ticket,
    pub(crate) stored: Ticket,
    /// The write that makes the term durable.
    term_write: Ticket,
    /// The write that makes the latest snapshot durable.
    pub(crate) snapshot_write: Ticket,
    /// Writes in progress, and when they were requested.
    pub(crate) writing: VecDeque<(Ticket, Time)>,
    /// Estimates of disk write latency and of its effect on the duration of elections.
    pub(crate) estimates: TimeoutEstimates,
    /// Messages such as votes and acknowledgements, held until the write they depend on is durable.
    held: VecDeque<(Ticket, NodeId, Message)>,
    pub(crate) out: Vec<Action>,
}

impl Raft {
    /// Starts a server at time `now` from the contents of its disk.
    ///
    /// # Errors
    ///
    /// [`StartError`] if options or disk are inconsistent.
    pub fn new(options: Options, state: &PersistentState, now: Time) -> Result<Self, StartError> {
        options.validate()?;
        let log = state.log()?;
        let mut raft = Self {
            rng: Rng(options.seed),
            options,
            now,
            hard: state.hard_state,
            commit: state.applied,
            applying: state.applied,
            applied: state.applied,
            log,
            role: Role::Follower,
            leader: None,
            // The server may have acknowledged a heartbeat just before it stopped, on which the
            // leader's lease relies.
            contact: options
                .lease_drift_percent
                .filter(|_| state.hard_state.term > 0)
                .map(|_| now),
            election_deadline: now,
            beyond: state.beyond.clone(),
            incoming: None,
            archive: Index::MAX,
            write: Write::default(),
            issued: 0,
            stored: 0,
            term_write: 0,
            snapshot_write: 0,
            writing: VecDeque::new(),
            estimates: TimeoutEstimates::default(),
            held: VecDeque::new(),
            out: Vec::new(),
        };
        if broken!(options, VoteAfterRestart) {
            raft.contact = None;
        }
        raft.restart_election_timer();
        Ok(raft)
    }

    /// The actions to execute now, in order. Call this after every other method.
    pub fn actions(&mut self) -> vec::Drain<'_, Action> {
        self.broadcast_commit();
        self.out.drain(..)
    }

    /// Appends the pending actions to a list, whose memory can be reused: for drivers that call
    /// this server while executing actions.
    pub fn actions_into(&mut self, list: &mut Vec<Action>) {
        self.broadcast_commit();
        if list.is_empty() {
            mem::swap(&mut self.out, list);
        } else {
            list.append(&mut self.out);
        }
    }

    /// The next time at which [`tick`](Self::tick) has something to do.
    pub fn next_deadline(&self) -> Time {
        match &self.role {
            Role::Leader(leader) => leader.heartbeat_deadline,
            _ => self.election_deadline,
        }
    }

    /// Processes timeouts.
    pub fn tick(&mut self, now: Time) {
        self.advance(now);
        if let Role::Leader(_) = self.role {
            self.tick_leader();
        } else if self.now >= self.election_deadline && !self.extend_election() {
            self.election_timeout();
        }
        self.flush();
    }

    /// Processes a message.
    ///
    /// # Errors
    ///
    /// [`StepError`] if no correct server would have sent the message; this server is not affected.
    pub fn receive(&mut self, now: Time, from: NodeId, message: Message) -> Result<(), StepError> {
        self.advance(now);
        if from == self.options.id {
            return Err(StepError::FromSelf);
        }
        let result = self.step(from, message);
        self.flush();
        result
    }

    /// Everything up to the write `ticket` is on disk. A write that failed must never be confirmed:
    /// stop the server, as the contents of the disk are then unknown.
    ///
    /// # Panics
    ///
    /// If this write does not exist.
    pub fn stored(&mut self, now: Time, ticket: Ticket) {
        assert!(ticket <= self.issued, "write {ticket} was never handed out");
        self.advance(now);
        self.stored = self.stored.max(ticket);
        if broken!(self.options, AbaConfirmation) && !self.log_is_empty() {
            self.log.mark_durable();
        }
        self.log.stored(ticket);
        self.time_writes(ticket);
        self.release();
        if !self.advance_commit() && !self.log.membership().witnesses.is_empty() {
            self.replicate_new();
        }
        self.flush();
    }

    /// The state machine has applied everything up to `index`.
    ///
    /// # Panics
    ///
    /// If that entry was never passed to the state machine.
    pub fn applied(&mut self, now: Time, index: Index) {
        assert!(index <= self.applying, "entry {index} was never handed out");
        self.advance(now);
        self.applied = self.applied.max(index);
        self.flush();
    }

    /// Replaces the entries up to `last`, except the last `keep`, by the state machine's state at
    /// `last`. The kept entries let slow followers catch up without the snapshot. A snapshot older
    /// than the current one is ignored. Prefer [`try_compact`](Self::try_compact), which checks
    /// that followers will accept the snapshot.
    ///
    /// # Panics
    ///
    /// If the state machine has not applied that entry, or the entry differs.
    pub fn compact(&mut self, now: Time, last: Position, data: Arc<[u8]>, keep: u64) {
        assert!(
            last.index <= self.applied,
            "entry {} has not run",
            last.index
        );
        self.advance(now);
        if last.index <= self.log.snapshot().last().index {
            return;
        }
        assert!(self.log.has(last), "entry {} has another term", last.index);
        self.store_snapshot(last, data, keep);
    }

    /// Replaces the data of the latest snapshot by another encoding of the same state, for example
    /// because its files are corrupt. Unlike a new snapshot, this needs no new entry, and so no
    /// quorum.
    pub fn replace_snapshot(&mut self, now: Time, data: Arc<[u8]>) {
        self.advance(now);
        self.store_snapshot(self.log.snapshot().last(), data, u64::MAX);
    }

    /// The state machine has applied `last` before this start, so that entry is committed. This is
    /// for state machines that open after [`new`](Self::new); they must skip the entries up to it.
    pub fn restore_commit(&mut self, now: Time, last: Position) {
        self.advance(now);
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
        self.snapshot_write = self.issued + 1;
        self.replace_unusable_snapshots();
        self.flush();
    }

    /// Like [`compact`](Self::compact), unless followers with the same options would reject the
    /// snapshot.
    ///
    /// # Errors
    ///
    /// [`SnapshotTooLarge`]. The log is unchanged, so followers can still catch up from it.
    ///
    /// # Panics
    ///
    /// As `compact`.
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
        self.compact(now, last, data, keep);
        Ok(())
    }

    /// Whether the write of the latest snapshot has been confirmed.
    pub fn is_snapshot_durable(&self) -> bool {
        self.snapshot_write <= self.stored
    }

    /// A server could not be reached: before more is sent, it is asked where its log ends.
    pub fn unreachable(&mut self, node: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.followers.get_mut(node)
            && progress.mode == crate::Mode::Replicate
        {
            progress.probe(progress.matched + 1);
        }
    }

    /// Part of a long message to or from `node` has arrived. Heartbeats queue behind such a
    /// message, so this postpones elections and the leader's stepping down. It extends no lease.
    pub fn record_progress(&mut self, now: Time, node: NodeId) {
        self.advance(now);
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

    /// This server's node ID.
    pub fn id(&self) -> NodeId {
        self.options.id
    }

    /// This server's role, such as leader or follower.
    pub fn role(&self) -> StateRole {
        self.role.kind()
    }

    /// The leader, as far as it is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.hard.term
    }

    /// The state that must survive a crash, such as the term and vote.
    pub fn hard_state(&self) -> HardState {
        self.hard
    }

    /// This server's in-memory log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The commit index: the last entry that this server knows to be committed.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// A leader's information about the other servers; empty on other servers.
    pub fn progress(&self) -> impl Iterator<Item = (NodeId, &Progress)> {
        let leader = match &self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        };
        leader
            .into_iter()
            .flat_map(|leader| leader.followers.iter())
    }

    /// Renumbers tickets from the last write on disk, whose number it returns, and merges repeated
    /// held messages.
    #[cfg(feature = "model")]
    pub(crate) fn renumber_tickets(&mut self) -> Ticket {
        let stored = mem::take(&mut self.stored);
        self.issued -= stored;
        self.term_write = self.term_write.saturating_sub(stored);
        self.snapshot_write = self.snapshot_write.saturating_sub(stored);
        self.log.renumber_tickets(stored);
        let mut once: VecDeque<(Ticket, NodeId, Message)> = VecDeque::new();
        for (after, to, message) in self.held.drain(..) {
            if !once
                .iter()
                .any(|(_, id, held)| *id == to && *held == message)
            {
                once.push_back((after, to, message));
            }
        }
        self.held = once;
        for (after, ..) in &mut self.held {
            *after -= stored;
        }
        for (ticket, _) in &mut self.writing {
            *ticket -= stored;
        }
        stored
    }

    fn log_is_empty(&self) -> bool {
        self.log.last() == self.log.base()
    }

    /// A clock that goes backwards counts as stopped.
    pub(crate) fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Sends immediately: the message only promises data that is already on disk.
    pub(crate) fn send(&mut self, to: NodeId, body: Body) {
        let term = self.hard.term;
        let message = Message { term, body };
        self.out.push(Action::Send { to, message });
    }

    /// Answers a message without promising anything on disk except the term: it does not wait for
    /// entries that are being written.
    pub(crate) fn answer(&mut self, to: NodeId, body: Body) {
        if self.term_write <= self.stored {
            self.send(to, body);
        } else {
            self.send_when_durable(to, self.hard.term, body);
        }
    }

    /// Sends once everything so far is on disk. Messages to itself are processed at that time.
    pub(crate) fn send_when_durable(&mut self, to: NodeId, term: Term, body: Body) {
        let early = match body {
            Body::Appended { .. } | Body::Regained { .. } => {
                broken!(self.options, AcknowledgeBeforeDurable)
            }
            Body::Vote { .. } => broken!(self.options, VoteBeforeDurable),
            _ => false,
        };
        let after = match early {
            true => 0,
            false => self.issued + Ticket::from(self.has_write()),
        };
        let message = Message { term, body };
        self.held.push_back((after, to, message));
    }

    /// Appends one entry to the log and to the next write.
    pub(crate) fn append(&mut self, entry: Entry) {
        self.log.push(entry.clone());
        self.write.entries.push(entry);
    }

    /// Changes the hard state, which must be made durable.
    pub(crate) fn change_hard_state(&mut self, hard: HardState) {
        if hard == self.hard {
            return;
        }
        if hard.term != self.hard.term {
            self.term_write = self.issued + 1;
        }
        self.hard = hard;
        let mut written = hard;
        if broken!(self.options, VoteNotPersisted) {
            written.voted_for = None;
        }
        if broken!(self.options, TermNotPersisted) {
            written = HardState {
                term: 0,
                voted_for: None,
                ..hard
            };
        }
        self.write.hard_state = Some(written);
    }

    /// Adds the actions for the write, for messages that do not wait for it, and for entries to
    /// apply.
    pub(crate) fn flush(&mut self) {
        self.emit_write();
        while self.release() {
            // The server has processed its own message, and may have more actions.
            self.emit_write();
        }
        self.emit_committed();
    }

    /// Whether this server's vote is still being written.
    pub(crate) fn is_voting(&self) -> bool {
        let is_vote = |(_, _, message): &(Ticket, NodeId, Message)| {
            matches!(
                message.body,
                Body::Vote {
                    pre: false,
                    granted: true
                }
            )
        };
        self.held.iter().any(is_vote)
    }

    fn has_write(&self) -> bool {
        let write = &self.write;
        !write.entries.is_empty() || write.hard_state.is_some() || write.snapshot.is_some()
    }

    fn emit_write(&mut self) {
        if !self.has_write() {
            return;
        }
        self.issued += 1;
        self.write.ticket = self.issued;
        self.log.writes(self.issued);
        self.writing.push_back((self.issued, self.now));
        self.out.push(Action::Write(mem::take(&mut self.write)));
    }

    /// Sends held messages whose writes are now durable; returns whether any of them was for this
    /// server.
    fn release(&mut self) -> bool {
        let mut heard = false;
        while self
            .held
            .front()
            .is_some_and(|(after, ..)| *after <= self.stored)
            && let Some((_, to, message)) = self.held.pop_front()
        {
            if matches!(
                message.body,
                Body::Vote {
                    pre: false,
                    granted: true
                }
            ) {
                self.await_leader();
            }
            if to == self.options.id {
                self.handle_own_vote(&message);
                heard = true;
            } else {
                self.out.push(Action::Send { to, message });
            }
        }
        heard
    }

    /// Passes entries to the state machine that are committed and on this disk, up to the size
    /// limit.
    fn emit_committed(&mut self) {
        let ready = self.commit.min(self.log.durable());
        if self.applying != self.applied || self.applying >= ready {
            return;
        }
        let snapshot = self.log.snapshot();
        if self.applying < snapshot.last().index {
            self.applying = snapshot.last().index;
            self.out.push(Action::Restore(snapshot.clone()));
            return;
        }
        let entries = self
            .log
            .slice(self.applying + 1, ready, self.options.apply_bytes);
        if let Some(last) = entries.last() {
            self.applying = last.at.index;
            self.out.push(Action::Apply(entries));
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
            assert_eq!(renumbered.out, raft.out);
            assert_eq!(renumbered.writing.len(), raft.writing.len());
        }
    }
}
