//! Commands that three servers commit and apply, on one thread without disks or a network.
//!
//! The limit only allocates each command and appends it to three logs. `raft_in_memory` in
//! `benches/peers/raft` compares with raft-rs and openraft.

use std::collections::VecDeque;
use std::sync::Arc;

use criterion::{BenchmarkId, Criterion, Throughput};
use raft_log::{Action, Membership, Options, PersistentState, Raft, StateRole};

/// The number of entries after which a log is compacted.
const LOG_ENTRIES: u16 = 4096;

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    replication(&mut criterion);
    criterion.final_summary();
}

fn replication(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("raft-log/commit");
    for (batch, bytes) in [(1, 16), (64, 16), (64, 1024)] {
        let command = vec![7_u8; bytes];
        let commands = || (0..batch).map(|_| Arc::<[u8]>::from(&command[..]));
        let id = |name| BenchmarkId::new(name, format!("{batch} x {bytes} B"));
        group.throughput(Throughput::Elements(batch));

        let mut cluster = Cluster::new();
        group.bench_function(id("ours"), |b| {
            b.iter(|| {
                let before = cluster.applied[0];
                cluster.servers[0].propose(0, commands()).unwrap();
                cluster.settle();
                assert_eq!(cluster.applied[0], before + batch);
            });
        });

        let mut logs = [const { VecDeque::new() }; 3];
        group.bench_function(id("limit"), |b| {
            b.iter(|| {
                let entries: Arc<[_]> = commands().collect();
                for log in &mut logs {
                    log.push_back(Arc::clone(&entries));
                    if log.len() * entries.len() > LOG_ENTRIES.into() {
                        log.pop_front();
                    }
                }
            });
        });
    }
}

struct Cluster {
    servers: [Raft; 3],
    /// The last index that each server has applied.
    applied: [u64; 3],
    actions: Vec<Action>,
}

impl Cluster {
    /// A cluster whose first server leads.
    fn new() -> Self {
        let boot = PersistentState::bootstrap(Membership::of([1, 2, 3]));
        let mut cluster = Self {
            servers: [1, 2, 3].map(|id| Raft::new(Options::new(id, id), &boot, 0).unwrap()),
            applied: [0; 3],
            actions: Vec::new(),
        };
        cluster.servers[0].campaign(0);
        cluster.settle();
        assert_eq!(cluster.servers[0].role(), StateRole::Leader);
        cluster
    }

    /// Executes actions until no server has any.
    fn settle(&mut self) {
        while self.step(0) | self.step(1) | self.step(2) {}
    }

    /// Executes the actions of one server; returns whether there were any.
    fn step(&mut self, number: usize) -> bool {
        self.servers[number].actions_into(&mut self.actions);
        let has_acted = !self.actions.is_empty();
        for action in self.actions.drain(..) {
            let server = &mut self.servers[number];
            match action {
                Action::Send { to, message } => {
                    let (from, to) = (server.id(), usize::try_from(to).unwrap() - 1);
                    self.servers[to].receive(0, from, message).unwrap();
                }
                Action::Write(write) => server.stored(0, write.ticket),
                Action::Apply(entries) => {
                    let (last, limit) = (entries.last().unwrap().at, u64::from(LOG_ENTRIES));
                    self.applied[number] = last.index;
                    server.applied(0, last.index);
                    if last.index >= server.log().base().index + limit {
                        server
                            .try_compact(0, last, Arc::from([]), limit / 2)
                            .unwrap();
                    }
                }
                _ => {}
            }
        }
        has_acted
    }
}
