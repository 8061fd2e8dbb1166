//! The tests' application and shorthands, on the simulator of `raft-node-sim`.

pub(crate) mod machine;

use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};

use raft_node::disk::{Disk, Storage};
use raft_node::host::{Done, Host, Job, Request, Response, Start};
use raft_node::{Config, Error, GroupId, NodeError, NodeId, StateMachine};
use raft_node_sim::cluster::{Application, Cluster, Node};
pub(crate) use raft_node_sim::cluster::{LOG, MS, SECOND, SNAPSHOTS};

use machine::{Account, Batched, Command, Engine, Machine};

type Open = Rc<dyn Fn(Start, Config, Arc<dyn Disk>, u64) -> Result<Host, NodeError>>;

/// Runs a version of [`Machine`], unless a test has installed another state machine.
pub(crate) struct Program {
    pub(crate) engine: Arc<Mutex<Engine>>,
    pub(crate) version: u32,
    other: Option<Open>,
}

impl Application for Program {
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        match (&self.other, self.version) {
            (Some(open), _) => open(start, config, disk, seed),
            (None, 1) => self.start_version::<1>(start, config, disk, seed),
            (None, _) => self.start_version::<2>(start, config, disk, seed),
        }
    }

    fn run(&self, job: Job) -> (Done, u64) {
        (
            job.run(),
            std::mem::take(&mut self.engine.lock().unwrap().busy_time),
        )
    }
}

impl Program {
    fn start_version<const VERSION: u32>(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        let open = Machine::<VERSION>::opener(self.engine.clone());
        let takes_batches = self.engine.lock().unwrap().takes_batches;
        match takes_batches {
            true => Host::open(start, config, disk, seed, move |group| {
                open(group).map(Batched)
            }),
            false => Host::open(start, config, disk, seed, open),
        }
    }
}

pub(crate) type Sim = Cluster<Program>;

/// Creates a simulation of stopped nodes, with IDs from 1.
pub(crate) fn stopped(seed: u64, count: u64) -> Sim {
    let program = |_| Program {
        engine: Arc::default(),
        version: 1,
        other: None,
    };
    let mut sim = Cluster::new(seed, (0..count).map(program));
    sim.reused_ids.insert(0);
    sim
}

/// Creates a simulation of running nodes. The first three form group 1, and node 1 is its leader.
pub(crate) fn with_group(seed: u64, count: u64, configure: impl Fn(&mut Node<Program>)) -> Sim {
    let mut sim = stopped(seed, count);
    sim.nodes.values_mut().for_each(configure);
    (1..=count).for_each(|id| sim.start(id));
    sim.create(1, 1, &[1, 2, 3]).unwrap();
    sim.run_for(100 * MS);
    sim
}

pub(crate) fn engine(node: &Node<Program>) -> MutexGuard<'_, Engine> {
    node.application.engine.lock().unwrap()
}

/// Shorthands. Those without a group use group 1.
pub(crate) trait Steps {
    fn engine(&self, id: NodeId) -> MutexGuard<'_, Engine>;
    fn start_with<M: StateMachine>(
        &mut self,
        id: NodeId,
        open: impl Fn(GroupId) -> io::Result<M> + Clone + Send + Sync + 'static,
    );
    fn outage(&self, id: NodeId) -> String;
    fn wait(&mut self, token: u64) -> Result<Response, Error>;
    fn call(&mut self, id: NodeId, group: GroupId, request: Request) -> Result<Response, Error>;
    fn create(&mut self, id: NodeId, group: GroupId, members: &[NodeId])
    -> Result<Response, Error>;
    fn swap(&mut self, id: NodeId, value: u64) -> Account;
    fn read(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error>;
    fn read_stale(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error>;
    fn backup(&mut self, id: NodeId) -> Result<Vec<u8>, Error>;
    fn shut_down(&mut self, id: NodeId);
    /// Flips a bit in a file or in the engine, or truncates a file.
    fn damage(&mut self, id: NodeId, truncates: bool);
}

impl Steps for Sim {
    fn engine(&self, id: NodeId) -> MutexGuard<'_, Engine> {
        engine(&self.nodes[&id])
    }

    fn start_with<M: StateMachine>(
        &mut self,
        id: NodeId,
        open: impl Fn(GroupId) -> io::Result<M> + Clone + Send + Sync + 'static,
    ) {
        let start =
            move |start, config, disk, seed| Host::open(start, config, disk, seed, open.clone());
        self.node(id).application.other = Some(Rc::new(start));
        self.start(id);
    }

    fn outage(&self, id: NodeId) -> String {
        self.status(id, 1).unwrap().outage.unwrap_or_default()
    }

    #[track_caller]
    fn wait(&mut self, token: u64) -> Result<Response, Error> {
        let limit = self.now + 900 * SECOND;
        while !self.responses.contains_key(&token) {
            assert!(self.step(limit), "the request hangs\n{}", self.describe());
        }
        self.responses.remove(&token).unwrap()
    }

    #[track_caller]
    fn call(&mut self, id: NodeId, group: GroupId, request: Request) -> Result<Response, Error> {
        let token = self.submit(id, group, request);
        self.wait(token)
    }

    fn create(
        &mut self,
        id: NodeId,
        group: GroupId,
        members: &[NodeId],
    ) -> Result<Response, Error> {
        let members = self.addresses(members);
        let token = self.request(id, |host, token| {
            host.create_group(token, group, &members, None);
        });
        self.wait(token)
    }

    #[track_caller]
    fn swap(&mut self, id: NodeId, value: u64) -> Account {
        let response = self.call(id, 1, propose(&Command::Swap(value)));
        response.unwrap().value().unwrap()
    }

    fn read(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error> {
        self.call(id, group, Request::query::<Machine<1>>(&())?)?
            .value()
    }

    fn read_stale(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error> {
        self.call(id, group, Request::query_stale::<Machine<1>>(&())?)?
            .value()
    }

    fn backup(&mut self, id: NodeId) -> Result<Vec<u8>, Error> {
        let (snapshot, mut bytes) = (self.call(id, 1, Request::snapshot())?.snapshot, Vec::new());
        snapshot.unwrap().write_backup(&mut bytes).unwrap();
        Ok(bytes)
    }

    #[track_caller]
    fn shut_down(&mut self, id: NodeId) {
        self.host(id).unwrap().stop();
        for _ in 0..10_000 {
            if self.nodes[&id].is_running() {
                self.run_for(MS);
            }
        }
        assert!(!self.nodes[&id].is_running() && self.nodes[&id].failure.is_none());
    }

    fn damage(&mut self, id: NodeId, truncates: bool) {
        let groups = Vec::from_iter(self.engine(id).committed.keys().copied());
        let bit = self.random(64);
        if !groups.is_empty() && self.random(4) == 0 {
            let group = self.pick(&groups);
            return self.engine(id).damage(group, truncates, bit);
        }
        let (disk, area) = (
            self.nodes[&id].disk.clone(),
            self.pick(&[LOG, LOG, SNAPSHOTS]),
        );
        let files = &mut disk.lock().areas[area];
        let name = self.pick(&files.list().unwrap());
        let mut bytes = vec![0; usize::try_from(files.len(&name).unwrap()).unwrap()];
        files.read(&name, 0, &mut bytes).unwrap();
        // Choose an offset before the trailing zeros of the file, which hold no data.
        let offset = self.random(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64 + 1);
        match truncates {
            true => files.put(&name, &bytes[..usize::try_from(offset).unwrap()]),
            false => files.flip(&name, 8 * offset + bit % 8),
        }
    }
}

pub(crate) fn propose(command: &Command) -> Request {
    Request::propose::<Machine<1>>(command).unwrap()
}

pub(crate) fn put_request(key: u8, bytes: usize) -> Request {
    propose(&Command::Put(key, vec![key; bytes].into()))
}

#[track_caller]
pub(crate) fn assert_error<T: std::fmt::Debug>(result: Result<T, impl ToString>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}
