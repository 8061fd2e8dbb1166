//! tikv/raft-rs, used as in its examples.

use raft::StateRole;
use raft::eraftpb::{Entry, Message};
use raft::prelude::{Config, RawNode};
use raft::storage::{MemStorage, Storage};

use crate::COMPACTED_AFTER;

pub(crate) struct Cluster {
    servers: Vec<Server>,
    messages: u64,
}

struct Server {
    raft: RawNode<MemStorage>,
    storage: MemStorage,
    applied: u64,
}

impl crate::Cluster for Cluster {
    fn new() -> Self {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let server = |id| {
            let config = Config {
                id,
                election_tick: 10,
                heartbeat_tick: 3,
                max_size_per_msg: 1 << 20,
                max_inflight_msgs: 256,
                pre_vote: true,
                check_quorum: true,
                batch_append: true,
                skip_bcast_commit: true,
                ..Config::default()
            };
            let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
            Server {
                raft: RawNode::new(&config, storage.clone(), &logger).expect("a server"),
                storage,
                applied: 0,
            }
        };
        let mut cluster = Self {
            servers: [1, 2, 3].map(server).into(),
            messages: 0,
        };
        cluster.servers[0].raft.campaign().expect("it may");
        while cluster.servers[0].raft.raft.state != StateRole::Leader {
            cluster.turn();
        }
        for _ in 0..8 {
            cluster.turn();
        }
        cluster
    }

    fn propose(&mut self, count: u64, bytes: usize) {
        for _ in 0..count {
            self.servers[0]
                .raft
                .propose(vec![], vec![7; bytes])
                .expect("a leader takes commands");
        }
    }

    fn turn(&mut self) {
        for place in 0..self.servers.len() {
            while self.servers[place].raft.has_ready() {
                self.act(place);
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

impl Cluster {
    fn act(&mut self, place: usize) {
        let mut ready = self.servers[place].raft.ready();
        self.deliver(ready.take_messages());
        let server = &mut self.servers[place];
        server.apply(ready.take_committed_entries());
        if !ready.entries().is_empty() {
            server
                .storage
                .wl()
                .append(ready.entries())
                .expect("entries that follow");
        }
        if let Some(hard_state) = ready.hs() {
            server.storage.wl().set_hardstate(hard_state.clone());
        }
        self.deliver(ready.take_persisted_messages());
        let server = &mut self.servers[place];
        let mut light = server.raft.advance(ready);
        if let Some(commit) = light.commit_index() {
            server.storage.wl().mut_hard_state().commit = commit;
        }
        self.deliver(light.take_messages());
        let server = &mut self.servers[place];
        server.apply(light.take_committed_entries());
        server.raft.advance_apply();
    }

    fn deliver(&mut self, messages: Vec<Message>) {
        for message in messages {
            let hears = &mut self.servers[message.to as usize - 1].raft;
            hears.step(message).expect("a correct message");
            self.messages += 1;
        }
    }
}

impl Server {
    fn apply(&mut self, entries: Vec<Entry>) {
        let Some(last) = entries.last().map(|entry| entry.index) else {
            return;
        };
        let commands = entries.iter().filter(|entry| !entry.data.is_empty());
        self.applied += commands.count() as u64;
        if last >= self.storage.first_index().expect("a log") + COMPACTED_AFTER {
            self.storage
                .wl()
                .compact(last - COMPACTED_AFTER / 2)
                .expect("entries that have run");
        }
    }
}
