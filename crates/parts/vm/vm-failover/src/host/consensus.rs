//! Replicates the replay log with Raft, as a sans-I/O state machine.
//!
//! The Raft leader runs the primary VM. A log segment is acknowledged when it is committed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use anyhow::{Context, Result};
use machine::vm_replay::{Ack, Pos, Progress};
use raft_log::{
    Action, Entry, Membership, NodeId, Options, Payload, PersistentState, Position, Raft,
    StateRole, Term,
};

use super::mesh::PeerMessage;
use crate::link::LogPart;

/// An input of the consensus state machine.
#[derive(Clone, Debug)]
pub(super) enum Input {
    /// A timer tick, which lets the state machine handle its deadlines.
    Tick,
    /// Another host has sent a message.
    Peer(NodeId, PeerMessage),
    /// A report from the local VM, with its incarnation number. Reports from before the latest
    /// [`Command::Halt`] are ignored.
    Machine(u64, MachineReport),
}

/// A report from the local VM to the consensus state machine.
#[derive(Clone, Debug)]
pub(super) enum MachineReport {
    /// The local VM is a backup, and has replayed the log up to here.
    Replayed(Ack),
    /// The local VM is the primary from this log position on.
    Promoted(Ack),
    /// A log segment that the local VM produced as primary.
    Segment(LogPart),
    /// A snapshot of the VM at the given log position. It can replace the log up to that position.
    Snapshot(Progress, Arc<[u8]>),
}

/// A command from the consensus state machine to its host.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Command {
    Send(NodeId, PeerMessage),
    /// Replay this log segment, which is committed.
    Replay(LogPart),
    /// Become the primary. The `Replay` commands for all committed segments are issued before this
    /// one.
    Promote,
    /// Tells the primary that a majority of hosts has stored its log up to the given position.
    Acknowledge(Ack),
    /// Leadership was lost: release no more output, and reset the VM to replay the log.
    Halt,
    /// Restore this snapshot, because the log before it was compacted.
    RestoreSnapshot(Arc<[u8]>),
}

#[derive(Debug)]
pub(super) struct Consensus {
    raft: Raft,
    options: Options,
    /// The term in which the local VM was promoted to primary.
    primary_term: Option<Term>,
    /// The number of committed log events, and the replay position of the fastest peer.
    ack: Ack,
    /// For each recently applied segment, its position in the replay log and in the Raft log.
    /// `released_up_to` is the log event up to which output has been released.
    positions: VecDeque<(Progress, Position)>,
    released_up_to: u64,
    /// A VM snapshot that is to replace a prefix of the log.
    vm_snapshot: Option<(Progress, Arc<[u8]>)>,
    retained_entries: u64,
    /// The replay position of each peer's VM. `ran_to` is the position of the local VM.
    peers: BTreeMap<NodeId, Pos>,
    ran_to: Pos,
    /// The replay lag above which a new leader transfers leadership to a faster host.
    lag_ns: u64,
    /// The latest term in which this host tried to transfer leadership. It tries at most once per
    /// term.
    transfer_term: Option<Term>,
    wait_until: u64,
    /// The number of times that the local VM has been halted and reset.
    incarnation: u64,
    commands: Vec<Command>,
}

impl Consensus {
    /// Creates the state machine for the member `own_id`. All `members` start with the same state.
    ///
    /// An election starts when the leader has been silent for `election_timeout` ms. If the elected
    /// host's VM lags behind a peer by more than `lag_ns`, leadership is transferred to that peer.
    /// Compaction keeps the last `retained_entries` entries before the snapshot, for hosts that lag
    /// only slightly.
    ///
    /// `guest_bytes`, the size of the guest's memory and disk, bounds the size of snapshots.
    pub(super) fn new(
        own_id: NodeId,
        members: impl IntoIterator<Item = NodeId>,
        election_timeout: u64,
        lag_ns: u64,
        retained_entries: u64,
        guest_bytes: u64,
        seed: u64,
    ) -> Result<Self> {
        let options = Options {
            election_timeout,
            heartbeat_interval: election_timeout / 5,
            // Allow snapshots well above the guest's size, to cover encoding overhead and device
            // state.
            snapshot_bytes: guest_bytes + guest_bytes / 16 + (1 << 30),
            ..Options::new(own_id, seed)
        };
        let state = PersistentState::bootstrap(Membership::of(members));
        Ok(Self {
            raft: Raft::new(options, &state, 0)?,
            options,
            primary_term: None,
            ack: Ack::default(),
            positions: VecDeque::new(),
            released_up_to: 0,
            vm_snapshot: None,
            retained_entries,
            peers: BTreeMap::new(),
            ran_to: Pos::default(),
            lag_ns,
            transfer_term: None,
            wait_until: 0,
            incarnation: 0,
            commands: Vec::new(),
        })
    }

    /// Returns the time in milliseconds at which the next [`Input::Tick`] is due.
    pub(super) fn next_deadline(&self) -> u64 {
        self.raft.next_deadline()
    }

    /// Processes an event at time `now`.
    pub(super) fn step(&mut self, now: u64, event: Input) -> Result<Vec<Command>> {
        match event {
            Input::Tick => self.raft.tick(now),
            Input::Peer(from, PeerMessage::Raft(message)) => {
                // Ignore invalid Raft messages.
                let _ = self.raft.receive(now, from, message);
            }
            Input::Peer(from, PeerMessage::Ran(ack)) => {
                self.peers.insert(from, ack.ran_to);
                self.record_peer_progress(ack.ran_to);
            }
            Input::Peer(_, PeerMessage::Hello(_)) => {}
            Input::Machine(incarnation, report) if incarnation == self.incarnation => {
                self.handle_machine_report(now, report)?;
            }
            Input::Machine(..) => {}
        }
        self.process_actions(now)?;
        if self.compact(now)? || self.promote_or_transfer(now) {
            self.process_actions(now)?;
        }
        if self.primary_term.is_some() && !self.is_leader() {
            self.reset_to_start(now)?;
        }
        Ok(std::mem::take(&mut self.commands))
    }

    fn handle_machine_report(&mut self, now: u64, report: MachineReport) -> Result<()> {
        match report {
            // Broadcast the progress: any peer may be the next leader, which compares replay lags.
            MachineReport::Replayed(ack) => {
                self.ran_to = ack.ran_to;
                let members = self.raft.log().membership().members();
                let peers = members.into_iter().filter(|node| *node != self.raft.id());
                let sent = peers.map(|node| Command::Send(node, PeerMessage::Ran(ack)));
                self.commands.extend(sent);
            }
            MachineReport::Promoted(at) => {
                self.ack = at;
                self.commands.push(Command::Acknowledge(at));
            }
            MachineReport::Segment(segment) => {
                let command = postcard::to_vec(&segment)?;
                // The VM has already executed this segment. If Raft rejects it, the VM no longer
                // matches the log and must be reset.
                if self.raft.propose(now, [command.into()]).is_err() {
                    self.reset_to_start(now)?;
                }
            }
            MachineReport::Snapshot(log, vm_snapshot) => {
                self.vm_snapshot = Some((log, vm_snapshot));
            }
        }
        Ok(())
    }

    /// Returns whether this host is still leader in the term in which its VM was promoted.
    fn is_leader(&self) -> bool {
        self.raft.role() == StateRole::Leader && self.primary_term == Some(self.raft.term())
    }

    /// Resets the local VM to replay the committed log, because it may have executed input that
    /// will never be committed.
    fn reset_to_start(&mut self, now: u64) -> Result<()> {
        let log = self.raft.log();
        let snapshot = log.snapshot().clone();
        let first = log.base().index + 1;
        // Restart Raft with the same term, vote and log, so that it restores the snapshot and
        // applies all later entries again.
        let state = PersistentState {
            hard_state: self.raft.hard_state(),
            entries: Vec::from_iter(log.slice(first, log.last().index, u64::MAX)),
            snapshot,
            ..PersistentState::joining()
        };
        self.raft = Raft::new(self.options, &state, now)?;
        self.primary_term = None;
        self.positions.clear();
        self.vm_snapshot = None;
        self.ack = Ack::default();
        self.ran_to = Pos::default();
        self.incarnation += 1;
        self.commands.push(Command::Halt);
        Ok(())
    }

    fn record_peer_progress(&mut self, to: Pos) {
        if self.is_leader() && to > self.ack.ran_to {
            self.ack.ran_to = to;
            self.commands.push(Command::Acknowledge(self.ack));
        }
    }

    /// Processes Raft's pending actions.
    fn process_actions(&mut self, now: u64) -> Result<()> {
        loop {
            let actions: Vec<_> = self.raft.actions().collect();
            if actions.is_empty() {
                return Ok(());
            }
            for action in actions {
                match action {
                    Action::Send { to, message } => {
                        self.commands
                            .push(Command::Send(to, PeerMessage::Raft(message)));
                    }
                    // Nothing is persisted. That is safe because peers reject a host that has
                    // restarted.
                    Action::Write(write) => self.raft.stored(now, write.ticket),
                    Action::Apply(entries) => {
                        for entry in &entries {
                            self.apply(entry)?;
                        }
                        if let Some(last) = entries.last() {
                            self.raft.applied(now, last.at.index);
                        }
                    }
                    Action::Restore(snapshot) => {
                        // It is the leader's snapshot, or after a reset this host's own.
                        let vm_snapshot = Arc::clone(snapshot.data());
                        self.commands.push(Command::RestoreSnapshot(vm_snapshot));
                        self.raft.applied(now, snapshot.last().index);
                    }
                    _ => {}
                }
            }
        }
    }

    /// Replaces a prefix of the log with the pending VM snapshot, and returns whether it did.
    ///
    /// The prefix must be committed, and all its output must have been released. A host that starts
    /// from the snapshot could not reproduce that output.
    fn compact(&mut self, now: u64) -> Result<bool> {
        let Some((log, _)) = &self.vm_snapshot else {
            return Ok(false);
        };
        let mut positions = self.positions.iter();
        let position = positions.find(|(applied, _)| applied == log).copied();
        let Some((_, at)) = position.filter(|(log, _)| log.events <= self.released_up_to) else {
            return Ok(false);
        };
        if let Some((_, vm_snapshot)) = self.vm_snapshot.take() {
            self.raft
                .try_compact(now, at, vm_snapshot, self.retained_entries)?;
        }
        Ok(true)
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        let term = entry.at.term;
        if let Payload::Command(command) = &entry.payload {
            let segment: LogPart =
                postcard::from_bytes(command).context("a log entry cannot be decoded")?;
            if self.positions.len() == POSITIONS_MAX {
                self.positions.pop_front();
            }
            self.positions.push_back((segment.log, entry.at));
            self.released_up_to = self.released_up_to.max(segment.released_up_to);
            match self.primary_term {
                None => self.commands.push(Command::Replay(segment)),
                // The local VM produced all segments of this term, so they need no replay.
                Some(primary_term) if primary_term == term => {
                    self.ack.events = segment.log.events;
                    self.commands.push(Command::Acknowledge(self.ack));
                }
                // Ignore an entry from a newer leader. `step` will halt the local VM.
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Promotes the local VM if this host is the Raft leader, unless a peer has replayed much
    /// further. Returns `true` if it started a leadership transfer to that peer.
    fn promote_or_transfer(&mut self, now: u64) -> bool {
        let term = self.raft.term();
        // Wait until an entry of the current term is committed. Everything that earlier leaders
        // acknowledged is then committed too.
        let is_leader = self.raft.role() == StateRole::Leader
            && self.raft.log().term(self.raft.commit()) == Some(term);
        if !is_leader || self.primary_term.is_some() || now < self.wait_until {
            return false;
        }
        if self.transfer_term != Some(term)
            && let Some(other) = self.peer_far_ahead()
            && self.raft.transfer(now, other).is_ok()
        {
            self.transfer_term = Some(term);
            // Give the transfer one election timeout. If the peer has failed, this host then
            // promotes its own VM.
            self.wait_until = now + self.options.election_timeout;
            return true;
        }
        self.primary_term = Some(term);
        self.commands.push(Command::Promote);
        false
    }

    /// Returns the host that has replayed furthest, if the local VM lags enough to delay clients.
    fn peer_far_ahead(&self) -> Option<NodeId> {
        let (other, ran_to) = self.peers.iter().max_by_key(|(_, ran_to)| **ran_to)?;
        let lag = ran_to.ns.saturating_sub(self.ran_to.ns);
        (lag > self.lag_ns).then_some(*other)
    }
}

/// Maximum length of `positions`. This exceeds the number of segments applied while a VM snapshot
/// is being taken.
const POSITIONS_MAX: usize = 4_096;

#[cfg(test)]
mod tests;
