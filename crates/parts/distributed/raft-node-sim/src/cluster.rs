//! The simulator, for scenarios of your own. It runs unmodified [`Host`]s on simulated disks, links
//! and threads. Times are in microseconds, and equal seeds give equal runs.
//!
//! Methods that take the ID of a node panic if there is no such node.

mod disk;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use raft_node::disk::Disk;
use raft_node::host::{Done, Host, Job, JobKind, Output, Request, Response, Start};
use raft_node::{Config, Error, GroupId, NodeError, NodeId, Status};

pub use disk::{Contents, LOG, SNAPSHOTS, SimDisk};
pub use network::Network;

/// A millisecond.
pub const MS: u64 = 1_000;
/// A second.
pub const SECOND: u64 = 1_000 * MS;

/// The program that a node runs.
pub trait Application {
    /// Starts the node by calling [`Host::open`].
    ///
    /// # Errors
    ///
    /// Those of `Host::open`.
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError>;

    /// Runs one of the node's jobs. Returns its result, and the simulated time that it has taken.
    fn run(&self, job: Job) -> (Done, u64) {
        (job.run(), 0)
    }
}

#[derive(Debug)]
enum Event {
    Packet(Arc<str>, Vec<u8>),
    Run(NodeId, Job),
    Finish(NodeId, Done),
}

/// One simulated node.
#[derive(Debug)]
pub struct Node<A> {
    /// The program of the next start.
    pub application: A,
    /// How the node starts next. Node 1 bootstraps once, and all other starts join.
    pub start: Start,
    /// The settings of the next start.
    pub config: Config,
    /// The disk with the log and the snapshots.
    pub disk: SimDisk,
    /// Why the node has stopped by itself, or has not started.
    pub failure: Option<NodeError>,
    /// How long each job with a state machine waits before it runs, besides a random time.
    pub job_time: u64,
    /// The same, in addition, for each job that writes a snapshot.
    pub snapshot_time: u64,
    /// The same for each write of the log.
    pub log_time: u64,
    /// How far the node's wall clock is ahead of the simulation's time.
    pub clock_offset: u64,
    host: Option<Host>,
    started_at: u64,
    needs_poll: bool,
    open_requests: BTreeSet<u64>,
}

impl<A> Node<A> {
    /// Whether the node has been started, and has not stopped since.
    pub fn is_running(&self) -> bool {
        self.host.is_some()
    }
}

/// Nodes with IDs from 1, and the links between them.
#[derive(Debug)]
pub struct Cluster<A> {
    /// The time since the simulation began.
    pub now: u64,
    /// The nodes.
    pub nodes: BTreeMap<NodeId, Node<A>>,
    /// The links.
    pub network: Network,
    /// The results of the requests that have ended, by token.
    pub responses: BTreeMap<u64, Result<Response, Error>>,
    /// The number of jobs so far.
    pub jobs: u64,
    /// The IDs that name more than one group on purpose. For all others, the simulator panics if a
    /// term has two leaders.
    pub reused_ids: BTreeSet<GroupId>,
    rng: u64,
    last_id: u64,
    events: BTreeMap<(u64, u64), Event>,
    leaders: BTreeMap<(GroupId, u64), NodeId>,
}

impl<A: Application> Cluster<A> {
    /// Creates a stopped node for each application. Node 1 has the address `node-1`, and so on.
    pub fn new(seed: u64, applications: impl IntoIterator<Item = A>) -> Self {
        let node = |(id, application)| {
            let mut config = Config::new("test", id, format!("node-{id}"));
            (config.segment_bytes, config.reserve_bytes) = (16 << 10, 1 << 20);
            let node = Node {
                application,
                start: if id == 1 {
                    Start::Bootstrap
                } else {
                    Start::Join
                },
                config,
                disk: SimDisk::default(),
                failure: None,
                job_time: 0,
                snapshot_time: 0,
                log_time: 0,
                clock_offset: (9 - id % 10) * SECOND,
                host: None,
                started_at: 0,
                needs_poll: false,
                open_requests: BTreeSet::new(),
            };
            (id, node)
        };
        Self {
            now: 0,
            nodes: (1..).zip(applications).map(node).collect(),
            network: Network::default(),
            responses: BTreeMap::new(),
            jobs: 0,
            reused_ids: BTreeSet::new(),
            rng: seed,
            last_id: 0,
            events: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    /// Returns a number below `bound`, which must be positive.
    pub fn random(&mut self, bound: u64) -> u64 {
        seeded_rng::splitmix64(&mut self.rng) % bound
    }

    fn random_index(&mut self, length: usize) -> usize {
        usize::try_from(self.random(length as u64)).expect("it is below a `usize`")
    }

    /// Returns one of `all`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random_index(all.len())].clone()
    }

    /// Returns a node.
    pub fn node(&mut self, id: NodeId) -> &mut Node<A> {
        self.nodes.get_mut(&id).expect("there is no such node")
    }

    /// Starts a node unless it is already running. An error is stored in [`Node::failure`].
    pub fn start(&mut self, id: NodeId) {
        let (seed, now, node) = (self.random(u64::MAX), self.now, self.node(id));
        if node.host.is_none() {
            (node.started_at, node.needs_poll, node.failure) = (now, true, None);
            let disk = Arc::new(node.disk.clone());
            match node
                .application
                .start(node.start, node.config.clone(), disk, seed)
            {
                Ok(host) => {
                    node.host = Some(host);
                    node.start = Start::Join;
                }
                Err(error) => node.failure = Some(error),
            }
        }
    }

    /// Ends a node's process. Its open requests end with [`Error::Unknown`].
    pub fn kill(&mut self, id: NodeId) {
        drop(self.take_jobs(id));
    }

    /// Stops a node, and returns its jobs that had not run.
    fn take_jobs(&mut self, id: NodeId) -> Vec<Job> {
        self.node(id).host = None;
        for token in mem::take(&mut self.node(id).open_requests) {
            self.responses
                .insert(token, Err(Error::Unknown("killed".to_owned())));
        }
        let mut jobs = Vec::new();
        for (at, event) in mem::take(&mut self.events) {
            match event {
                Event::Run(node, job) if node == id => jobs.push(job),
                Event::Finish(node, _) if node == id => {}
                event => drop(self.events.insert(at, event)),
            }
        }
        jobs
    }

    /// Cuts a node's power while it is running jobs or starting. Its disk keeps a random part of
    /// the unsynced data.
    pub fn lose_power(&mut self, id: NodeId) {
        let (disk, failure) = (self.nodes[&id].disk.clone(), self.node(id).failure.take());
        let bound = self.pick(&[3, 20]);
        disk.lock().changes_left = Some(self.random(bound));
        self.start(id);
        for job in self.take_jobs(id) {
            drop(self.nodes[&id].application.run(job));
        }
        self.node(id).failure = failure;
        let mut disk = disk.lock();
        disk.changes_left = None;
        for area in &mut disk.areas {
            area.crash(self.random(u64::MAX));
        }
    }

    /// Returns the host of a running node, ready for input.
    pub fn host(&mut self, id: NodeId) -> Option<&mut Host> {
        let (now, node) = (self.now, self.node(id));
        let host = node.host.as_mut()?;
        node.needs_poll = true;
        host.set_time(
            Duration::from_micros(now - node.started_at),
            UNIX_EPOCH + Duration::from_micros(now + node.clock_offset),
        );
        Some(host)
    }

    /// Returns the status of a replica, if its node is running and has it.
    pub fn status(&self, id: NodeId, group: GroupId) -> Option<Status> {
        self.nodes[&id].host.as_ref()?.status(group)
    }

    /// Returns the addresses of these nodes.
    pub fn addresses(&self, members: &[NodeId]) -> BTreeMap<NodeId, String> {
        let address = |id: &NodeId| (*id, self.nodes[id].config.address.clone());
        members.iter().map(address).collect()
    }

    /// Calls `submit` with the host of node `id` and a new token, and returns the token. If the
    /// node is down, the request fails immediately.
    pub fn request(&mut self, id: NodeId, submit: impl FnOnce(&mut Host, u64)) -> u64 {
        self.last_id += 1;
        let token = self.last_id;
        match self.host(id).map(|host| submit(host, token)) {
            Some(()) => drop(self.node(id).open_requests.insert(token)),
            None => drop(
                self.responses
                    .insert(token, Err(Error::Unavailable("down".to_owned()))),
            ),
        }
        token
    }

    /// Submits a request to a node, and returns its token.
    pub fn submit(&mut self, id: NodeId, group: GroupId, request: Request) -> u64 {
        self.request(id, |host, token| host.submit(token, group, request))
    }

    /// Lets `time` pass.
    pub fn run_for(&mut self, time: u64) {
        let limit = self.now + time;
        while self.step(limit) {}
    }

    /// Polls the nodes, and handles the next events. Returns `false` once `limit` is reached.
    pub fn step(&mut self, limit: u64) -> bool {
        let mut next = limit;
        for id in 1..=self.nodes.len() as u64 {
            if self.nodes[&id].needs_poll || self.deadline(id) <= self.now {
                self.poll(id);
            }
            next = next.min(self.deadline(id));
        }
        if self.now >= limit {
            return false;
        }
        let next = self
            .events
            .keys()
            .next()
            .map_or(next, |(at, _)| next.min(*at));
        self.now = next.max(self.now + 1);
        while let Some(event) = self
            .events
            .first_entry()
            .filter(|it| it.key().0 <= self.now)
        {
            match event.remove() {
                Event::Packet(address, packet) => {
                    if let Some(host) = self.node_at(&address).and_then(|id| self.host(id)) {
                        host.receive(&packet);
                    }
                }
                Event::Run(id, job) => {
                    let (done, time) = self.nodes[&id].application.run(job);
                    self.schedule(self.now + time, Event::Finish(id, done));
                }
                Event::Finish(id, done) => {
                    self.host(id)
                        .expect("jobs end with their node")
                        .finish(done);
                }
            }
        }
        true
    }

    /// Describes each node and its first replicas, for the message of a failed test.
    pub fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (id, node) in &self.nodes {
            lines.push(format!("node {id}, failure {:?}", node.failure));
            for group in node.host.iter().flat_map(Host::groups).take(4) {
                lines.extend(
                    self.status(*id, group)
                        .map(|it| format!("  {group}: {it:?}")),
                );
            }
        }
        lines.join("\n")
    }

    fn deadline(&self, id: NodeId) -> u64 {
        let node = &self.nodes[&id];
        let micros = node
            .host
            .as_ref()
            .map(|host| host.next_deadline().as_micros());
        let micros = micros.and_then(|micros| u64::try_from(micros).ok());
        micros.map_or(u64::MAX, |micros| node.started_at + micros)
    }

    fn node_at(&self, address: &str) -> Option<NodeId> {
        let mut nodes = self.nodes.iter();
        nodes.find_map(|(id, node)| (node.config.address == address).then_some(*id))
    }

    /// Schedules an event, with up to 2 ms of jitter. Times are rounded, so that a host also gets
    /// several inputs at once.
    fn schedule(&mut self, earliest: u64, event: Event) {
        let at = earliest + 1 + self.random(2 * MS);
        self.last_id += 1;
        self.events
            .insert((at.next_multiple_of(MS / 2), self.last_id), event);
    }

    fn poll(&mut self, id: NodeId) {
        let mut outputs = Vec::new();
        let poll = |host: &mut Host| host.poll(&mut outputs).map(|()| host.is_stopped());
        let Some(result) = self.host(id).map(poll) else {
            return;
        };
        self.node(id).needs_poll = false;
        outputs.into_iter().for_each(|it| self.execute(id, it));
        if !matches!(result, Ok(false)) {
            self.kill(id);
            self.node(id).failure = result.err();
        }
    }

    fn execute(&mut self, id: NodeId, output: Output) {
        match output {
            Output::Send { address, packet } => self.transmit(id, address, packet),
            Output::Run(job) => {
                let node = &self.nodes[&id];
                let time = match job.kind() {
                    JobKind::Log => node.log_time,
                    JobKind::StateMachine | JobKind::Digest => node.job_time,
                    JobKind::Snapshot => node.job_time + node.snapshot_time,
                    _ => 0,
                };
                self.jobs += 1;
                self.schedule(self.now + time, Event::Run(id, job));
            }
            Output::Response(token, result) => {
                assert!(self.node(id).open_requests.remove(&token), "two responses");
                self.responses.insert(token, result);
            }
            Output::Leadership(group, notice) => {
                if let Some(leader) = notice.leader.filter(|_| !self.reused_ids.contains(&group)) {
                    let first = *self.leaders.entry((group, notice.term)).or_insert(leader);
                    assert_eq!(first, leader, "a term has two leaders");
                }
            }
        }
    }
}
