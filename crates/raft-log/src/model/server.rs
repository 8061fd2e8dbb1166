//! A server and its disk, as the model checker simulates them.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::event::{Contents, Packet};
use super::machine::{CHUNK_BYTES, Machine};
use super::{Bounds, Scope};
use crate::adaptive_timeout::TimeoutEstimates;
use crate::rng::Rng;
use crate::role::Role;
use crate::{
    Action, Body, Entry, HardState, Index, Membership, Message, NodeId, Options, PersistentState,
    Raft, Snapshot, StateRole, Write,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Server {
    pub(super) raft: Raft,
    pub(super) machine: Machine,
    pub(super) disk: Disk,
    /// Writes in progress.
    pub(super) pending_writes: VecDeque<Write>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Snapshot,
    /// The entries after the snapshot.
    entries: Vec<Entry>,
}

/// The results of an event at a server.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) sent: Vec<Arc<Packet>>,
    /// The ID and read index of each read that became ready.
    pub(super) reads: Vec<(u64, Index)>,
    /// Whether the server sent a vote or an acknowledgement before it was durable.
    pub(super) sent_before_durable: bool,
}

impl Server {
    pub(super) fn new(id: NodeId, scope: &Scope) -> Self {
        let initial = match id <= scope.voters {
            true => PersistentState::bootstrap(Membership::of(1..=scope.voters)),
            false => PersistentState::joining(),
        };
        let disk = Disk {
            hard_state: initial.hard_state,
            snapshot: initial.snapshot,
            entries: initial.entries,
        };
        Self {
            raft: disk.start_server(id, scope.bounds),
            machine: Machine::default(),
            disk,
            pending_writes: VecDeque::new(),
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft.role() == StateRole::Leader
    }

    pub(super) fn can_take_snapshot(&self) -> bool {
        self.machine.last.index > self.raft.log().snapshot().last().index
    }

    /// Replaces all applied entries by a snapshot.
    pub(super) fn take_snapshot(&mut self) {
        let machine = self.machine;
        self.raft
            .try_compact(0, machine.last, machine.save(), 0)
            .expect("the model's states are small");
    }

    /// Completes the oldest write.
    pub(super) fn write_next(&mut self) {
        if let Some(write) = self.pending_writes.pop_front() {
            let ticket = write.ticket;
            self.disk.apply_write(write);
            self.raft.stored(0, ticket);
        }
    }

    /// Crashes and restarts the server. Only the first `completed_writes` pending writes reach the
    /// disk.
    pub(super) fn crash(&mut self, completed_writes: usize, bounds: Bounds) {
        for write in self.pending_writes.drain(..).take(completed_writes) {
            self.disk.apply_write(write);
        }
        self.raft = self.disk.start_server(self.raft.id(), bounds);
        self.machine = Machine::default();
        // The only action of a new server restores its snapshot.
        for action in self.raft.actions().collect::<Vec<_>>() {
            self.execute_action(action, &mut Effects::default());
        }
    }

    /// Executes the server's actions, then normalizes its state.
    pub(super) fn process_actions(&mut self, bounds: Bounds) -> Effects {
        let mut effects = Effects::default();
        loop {
            let actions: Vec<_> = self.raft.actions().collect();
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.execute_action(action, &mut effects);
            }
            while !bounds.late_disks && !self.pending_writes.is_empty() {
                self.write_next();
            }
        }
        self.normalize();
        let lost = |packet: &Arc<Packet>| bounds.heartbeats == 0 && is_heartbeat(packet);
        effects.sent.retain(|packet| !lost(packet));
        effects
    }

    fn execute_action(&mut self, action: Action, effects: &mut Effects) {
        match action {
            Action::Send { to, message } => {
                effects.sent_before_durable |= !self.disk.is_durable(to, &message);
                let packet = Packet::new(self.raft.id(), to, message);
                effects.sent.push(Arc::new(packet));
            }
            Action::Write(write) => self.pending_writes.push_back(write),
            Action::Apply(entries) => {
                entries.iter().for_each(|entry| self.machine.apply(entry));
                self.raft.applied(0, self.machine.last.index);
            }
            Action::Restore(snapshot) => {
                self.machine = Machine::restore(&snapshot);
                self.raft.applied(0, self.machine.last.index);
            }
            Action::ReadReady { id, index } => effects.reads.push((id, index)),
            Action::ReadFailed { .. } => {}
        }
    }

    /// Returns whether the message can still affect this server. A response matters only if the
    /// server is still in the role and term in which it sent the request, or if the response
    /// carries a newer term.
    pub(super) fn may_accept(&self, message: &Message) -> bool {
        let durable = self.disk.hard_state.term;
        let awaits_response = match message.body {
            Body::Vote { .. } => self.raft.role() == StateRole::Candidate,
            Body::Appended { .. }
            | Body::Regained { .. }
            | Body::Rejected { .. }
            | Body::ChunkAck { .. }
            | Body::HeartbeatAck { .. } => self.is_leader(),
            _ => return true,
        };
        let is_expected = awaits_response && message.term == self.raft.term();
        is_expected || message.term > durable
    }

    /// Resets timers, the RNG and ticket numbers, so that equivalent states have equal hashes.
    fn normalize(&mut self) {
        let raft = &mut self.raft;
        raft.rng = Rng(0);
        raft.election_deadline = 0;
        raft.last_leader_contact = None;
        raft.estimates = TimeoutEstimates::default();
        let stored = raft.renumber_tickets();
        for write in &mut self.pending_writes {
            write.ticket -= stored;
        }
        if let Role::Leader(leader) = &mut raft.role {
            leader.heartbeat_deadline = 0;
            leader.quorum_deadline = 0;
            leader.confirmed_at = None;
            leader.rounds.clear();
            for progress in leader.followers.iter_mut() {
                progress.active = true;
            }
        }
    }
}

impl Disk {
    fn start_server(&self, id: NodeId, bounds: Bounds) -> Raft {
        let options = Options {
            pre_vote: false,
            check_quorum: false,
            // Limit each message to one entry.
            append_bytes: 0,
            chunk_bytes: CHUNK_BYTES,
            #[cfg(feature = "mutation")]
            mutation: bounds.mutation,
            ..Options::new(id, 0)
        };
        let _ = bounds;
        let state = PersistentState {
            hard_state: self.hard_state,
            entries: self.entries.clone(),
            snapshot: self.snapshot.clone(),
            ..PersistentState::joining()
        };
        let mut raft = Raft::new(options, &state, 0).expect("a disk that this code wrote");
        raft.rng = Rng(0);
        raft.election_deadline = 0;
        raft
    }

    fn apply_write(&mut self, write: Write) {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(snapshot) = write.snapshot {
            let is_kept = |entry: &Entry| entry.at.index > snapshot.last().index;
            self.entries
                .retain(|entry| !write.discard_log && is_kept(entry));
            self.snapshot = snapshot;
        }
        if let Some(first) = write.entries.first() {
            let first = first.at.index;
            self.entries.retain(|entry| entry.at.index < first);
        }
        self.entries.extend(write.entries);
    }

    fn is_durable(&self, to: NodeId, message: &Message) -> bool {
        let hard = self.hard_state;
        match message.body {
            Body::Vote { granted: true, .. } => {
                hard.term > message.term || hard.term == message.term && hard.voted_for == Some(to)
            }
            Body::Appended { index } => self.last() >= index,
            Body::Regained { last, .. } => self.last() >= last.index,
            _ => true,
        }
    }

    fn last(&self) -> Index {
        let covered = self.snapshot.last().index;
        self.entries.last().map_or(covered, |entry| entry.at.index)
    }

    /// Whether the disk has `entry`, or a snapshot that covers its index.
    pub(super) fn holds(&self, entry: &Entry) -> bool {
        entry.at.index <= self.snapshot.last().index || self.entries.contains(entry)
    }
}

fn is_heartbeat(packet: &Packet) -> bool {
    let Contents::Message(Message { body, .. }) = &packet.contents else {
        return false;
    };
    matches!(body, Body::Heartbeat { .. } | Body::HeartbeatAck { .. })
}
