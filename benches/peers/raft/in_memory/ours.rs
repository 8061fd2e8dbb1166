//! The implementation of this project.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_log::{
    Action, Entries, Entry, Membership, NodeId, Options, Payload, PersistentState, Raft, StateRole,
    Write,
};

use crate::COMPACTED_AFTER;

pub(crate) struct Cluster {
    servers: Vec<Server>,
    to_do: Vec<Action>,
    messages: u64,
}

struct Server {
    raft: Raft,
    /// The written data, one item per write.
    disk: VecDeque<Entries>,
    applied: u64,
}

impl crate::Cluster for Cluster {
    fn new() -> Self {
        let server = |id| Server {
            raft: Raft::new(
                Options::new(id, id),
                &PersistentState::bootstrap(Membership::of([1, 2, 3])),
                0,
            )
            .expect("a server"),
            disk: VecDeque::new(),
            applied: 0,
        };
        let mut cluster = Self {
            servers: [1, 2, 3].map(server).into(),
            to_do: Vec::new(),
            messages: 0,
        };
        cluster.servers[0].raft.campaign(0);
        while cluster.servers[0].raft.role() != StateRole::Leader {
            cluster.turn();
        }
        for _ in 0..8 {
            cluster.turn();
        }
        cluster
    }

    fn propose(&mut self, count: u64, bytes: usize) {
        let command = [7; 1024];
        let commands = (0..count).map(|_| Arc::from(&command[..bytes]));
        self.servers[0]
            .raft
            .propose(0, commands)
            .expect("a leader takes commands");
    }

    fn turn(&mut self) {
        for place in 0..self.servers.len() {
            self.servers[place].raft.actions_into(&mut self.to_do);
            for action in self.to_do.drain(..) {
                match action {
                    Action::Send { to, message } => {
                        let hears = &mut self.servers[to as usize - 1].raft;
                        hears
                            .receive(0, place as NodeId + 1, message)
                            .expect("a correct message");
                        self.messages += 1;
                    }
                    Action::Write(write) => self.servers[place].write(write),
                    Action::Apply(entries) => self.servers[place].apply(&entries),
                    _ => {}
                }
            }
        }
    }

    fn applied(&self) -> u64 {
        self.servers[0].applied
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}

impl Server {
    fn write(&mut self, write: Write) {
        if let Some(snapshot) = write.snapshot {
            let kept = snapshot.last().index - COMPACTED_AFTER / 2;
            let is_old =
                |entries: &Entries| entries.last().is_some_and(|entry| entry.at.index <= kept);
            while self.disk.front().is_some_and(is_old) {
                self.disk.pop_front();
            }
        }
        if !write.entries.is_empty() {
            self.disk.push_back(write.entries);
        }
        self.raft.stored(0, write.ticket);
    }

    fn apply(&mut self, entries: &[Entry]) {
        let commands = entries
            .iter()
            .filter(|entry| matches!(entry.payload, Payload::Command(_)));
        self.applied += commands.count() as u64;
        let last = entries.last().expect("an entry").at;
        self.raft.applied(0, last.index);
        if last.index >= self.raft.log().base().index + COMPACTED_AFTER {
            self.raft
                .try_compact(0, last, Arc::from([]), COMPACTED_AFTER / 2)
                .expect("the snapshot is empty");
        }
    }
}
