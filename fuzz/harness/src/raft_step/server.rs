//! One server with follower reads and snapshot files, and the invariants that no peer can break.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_log::follower_reads::{FollowerReads, ReadMessage, Routed};
use raft_log::snapshot_files::{FileMessage, FileWriter, Manifest, SnapshotFiles};
use raft_log::wal::{Memory, Storage};
use raft_log::{
    Action, Membership, Message, NodeId, Options, PersistentState, Position, Raft, StateRole,
};

use crate::Reached;

#[derive(Clone)]
pub(super) enum Packet {
    Raft(Message),
    Read(ReadMessage),
    File(FileMessage),
}

/// The sender, receiver and contents of each packet in transit.
pub(super) type Network = VecDeque<(NodeId, NodeId, Packet)>;

pub(super) struct Server {
    pub(super) raft: Raft,
    pub(super) reads: FollowerReads,
    /// Whether writes and applied entries stay unconfirmed.
    pub(super) is_stalled: bool,
    pub(super) last_ticket: u64,
    files: SnapshotFiles<Memory>,
    applied: Position,
    term: u64,
    commit: u64,
}

impl Server {
    pub(super) fn new(id: NodeId, voters: NodeId, has_leases: bool) -> Self {
        let options = Options {
            lease_drift_percent: has_leases.then_some(10),
            append_bytes: 100,
            in_flight: 2,
            chunk_bytes: 3,
            snapshot_bytes: 100,
            reads: 4,
            ..Options::new(id, id)
        };
        let boot = PersistentState::bootstrap(Membership::of(1..=voters));
        Self {
            raft: Raft::new(options, &boot, 0).expect("valid options"),
            reads: FollowerReads::new(id),
            is_stalled: false,
            last_ticket: 0,
            files: SnapshotFiles::new(Memory::default()),
            applied: Position::default(),
            term: 0,
            commit: 0,
        }
    }

    /// Returns the response, if the packet has one that is not among Raft's actions.
    pub(super) fn receive(
        &mut self,
        now: u64,
        from: NodeId,
        packet: Packet,
        reached: &mut Reached,
    ) -> Option<(NodeId, Packet)> {
        match packet {
            Packet::Raft(message) => {
                reached.add(
                    "message refused",
                    self.raft.receive(now, from, message).is_err(),
                );
                None
            }
            Packet::Read(message) => {
                match self.reads.receive(&mut self.raft, now, from, message)? {
                    Routed::Send(to, response) => Some((to, Packet::Read(response))),
                    routed => {
                        let is_ready = matches!(routed, Routed::Local(Action::ReadReady { .. }));
                        reached.add("follower read", is_ready);
                        None
                    }
                }
            }
            Packet::File(message) => {
                let (to, response) = self
                    .files
                    .receive(&mut self.raft, now, from, message)
                    .ok()??;
                Some((to, Packet::File(response)))
            }
        }
    }

    pub(super) fn compact(&mut self, now: u64, uses_file: bool, keep: u64) {
        for name in self.files.unused(&self.raft).unwrap_or_default() {
            self.files
                .storage_mut()
                .remove(&name)
                .expect("the file exists");
        }
        let data = if uses_file {
            let id = self.applied.index << 8 | self.raft.id();
            let mut writer = FileWriter::new(self.files.storage_mut(), id, self.applied, 3);
            writer.append(b"state").expect("the disk works");
            let files = vec![writer.finish().expect("the disk works")];
            Manifest { files }.encode()
        } else {
            Arc::from(*b"state")
        };
        self.raft.applied(now, self.applied.index);
        let compacted = self.raft.try_compact(now, self.applied, data, keep);
        compacted.expect("the snapshot is small");
    }

    /// Executes actions until none is left.
    pub(super) fn run(&mut self, now: u64, network: &mut Network, reached: &mut Reached) {
        loop {
            let actions: Vec<_> = self.raft.actions().collect();
            if actions.is_empty() {
                return self.check();
            }
            let before = (self.last_ticket, self.applied);
            for action in actions {
                if let Some((to, packet)) = self.execute(action, reached) {
                    network.push_back((self.raft.id(), to, packet));
                }
            }
            if !self.is_stalled && before != (self.last_ticket, self.applied) {
                self.confirm(now);
            }
        }
    }

    pub(super) fn confirm(&mut self, now: u64) {
        self.raft.stored(now, self.last_ticket);
        self.raft.applied(now, self.applied.index);
    }

    fn execute(&mut self, action: Action, reached: &mut Reached) -> Option<(NodeId, Packet)> {
        match self.reads.route(action) {
            Routed::Send(to, message) => return Some((to, Packet::Read(message))),
            Routed::Local(Action::Send { to, message }) => {
                let offer = FileMessage::offer(&message);
                return Some((
                    to,
                    offer.map_or_else(|| Packet::Raft(message), Packet::File),
                ));
            }
            Routed::Local(Action::Write(write)) => self.last_ticket = write.ticket,
            Routed::Local(Action::Apply(entries)) => {
                for entry in entries {
                    assert_eq!(
                        entry.at.index,
                        self.applied.index + 1,
                        "entries are applied in order"
                    );
                    self.applied = entry.at;
                    reached.add("commit in a later term", entry.at.term > 1);
                }
            }
            Routed::Local(Action::Restore(snapshot)) => {
                assert!(
                    snapshot.last().index > self.applied.index,
                    "a snapshot is newer"
                );
                self.applied = snapshot.last();
                let has_files = matches!(Manifest::decode(snapshot.data()), Ok(Some(_)));
                reached.add("snapshot from files", has_files);
                reached.add("snapshot from chunks", !has_files);
            }
            Routed::Local(Action::ReadReady { .. }) => reached.add("leader read", true),
            _ => {}
        }
        None
    }

    fn check(&mut self) {
        let raft = &self.raft;
        assert!(raft.term() >= self.term && raft.commit() >= self.commit);
        (self.term, self.commit) = (raft.term(), raft.commit());
        assert!((self.applied.index..=raft.log().last().index).contains(&self.commit));
        assert_eq!(
            raft.role() == StateRole::Leader,
            raft.leader() == Some(raft.id())
        );
    }
}
