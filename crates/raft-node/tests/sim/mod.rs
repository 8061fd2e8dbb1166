//! Runs unmodified [`Host`]s on simulated disks, links and threads. Times are in microseconds.

pub(crate) mod disk;
mod faults;
pub(crate) mod machine;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use raft_node::host::{Done, Host, Job, Output, Request, Response};
use raft_node::{Config, Error, GroupId, NodeError, NodeId, StateMachine, Status};

use disk::SimDisk;
use machine::{Account, Command, Engine, Machine};

pub(crate) const MS: u64 = 1_000;
pub(crate) const SECOND: u64 = 1_000 * MS;

enum Event {
    Packet(Arc<str>, Vec<u8>),
    Run(NodeId, Job),
    Finish(NodeId, Done),
}

pub(crate) struct SimNode {
    pub(crate) config: Config,
    pub(crate) disk: SimDisk,
    pub(crate) engine: Arc<Mutex<Engine>>,
    pub(crate) version: u32,
    pub(crate) host: Option<Host>,
    pub(crate) failure: Option<NodeError>,
    /// How long each job of a state machine takes, besides a random time.
    pub(crate) job_time: u64,
    pub(crate) clock_offset: u64,
    started_at: u64,
    needs_poll: bool,
    open_requests: BTreeSet<u64>,
}

#[derive(Default)]
pub(crate) struct Network {
    /// The `(sender, receiver)` pairs between which packets are dropped.
    pub(crate) cuts: BTreeSet<(NodeId, NodeId)>,
    /// The number of packets per 1,000 that are lost. The same rate applies to late duplicates and
    /// to corrupted packets.
    pub(crate) fault_rate: u64,
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) busy_until: BTreeMap<(NodeId, Arc<str>), u64>,
}

#[derive(Default)]
pub(crate) struct Sim {
    pub(crate) now: u64,
    pub(crate) nodes: BTreeMap<NodeId, SimNode>,
    pub(crate) network: Network,
    pub(crate) responses: BTreeMap<u64, Result<Response, Error>>,
    pub(crate) jobs: u64,
    rng: u64,
    last_id: u64,
    events: BTreeMap<(u64, u64), Event>,
    leaders: BTreeMap<(GroupId, u64), NodeId>,
}

impl Sim {
    /// Creates a simulation of stopped nodes, with IDs from 1.
    pub(crate) fn new(seed: u64, count: u64) -> Self {
        let node = |id| {
            let mut config = Config::new("test", id, format!("node-{id}"));
            (config.segment_bytes, config.reserve_bytes) = (16 << 10, 1 << 20);
            let (disk, engine, open_requests) = Default::default();
            SimNode {
                config,
                disk,
                engine,
                version: 1,
                host: None,
                failure: None,
                job_time: 0,
                clock_offset: (9 - id) * SECOND,
                started_at: 0,
                needs_poll: false,
                open_requests,
            }
        };
        Self {
            rng: seed,
            nodes: (1..=count).map(|id| (id, node(id))).collect(),
            ..Self::default()
        }
    }

    /// Creates a simulation of running nodes. The first three form group 1, and node 1 is its
    /// leader.
    pub(crate) fn with_group(seed: u64, count: u64, configure: impl Fn(&mut SimNode)) -> Self {
        let mut sim = Self::new(seed, count);
        sim.nodes.values_mut().for_each(configure);
        (1..=count).for_each(|id| sim.start(id));
        sim.create(1, 1, &[1, 2, 3]).unwrap();
        sim.run_for(100 * MS);
        sim
    }

    pub(crate) fn random(&mut self, bound: u64) -> u64 {
        seeded_rng::splitmix64(&mut self.rng) % bound
    }

    pub(crate) fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.random(all.len() as u64)).unwrap()].clone()
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut SimNode {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(crate) fn engine(&self, id: NodeId) -> std::sync::MutexGuard<'_, Engine> {
        self.nodes[&id].engine.lock().unwrap()
    }

    /// Starts a node unless it is already running. If startup fails, the error is stored in the
    /// node's `failure`.
    pub(crate) fn start(&mut self, id: NodeId) {
        let engine = self.nodes[&id].engine.clone();
        match self.nodes[&id].version {
            1 => self.start_with(id, Machine::<1>::opener(engine)),
            _ => self.start_with(id, Machine::<2>::opener(engine)),
        }
    }

    pub(crate) fn start_with<M: StateMachine>(
        &mut self,
        id: NodeId,
        open: impl Fn(GroupId) -> std::io::Result<M> + Send + Sync + 'static,
    ) {
        let (seed, now, node) = (self.random(u64::MAX), self.now, self.node(id));
        if node.host.is_none() {
            (node.started_at, node.needs_poll, node.failure) = (now, true, None);
            match Host::open(node.config.clone(), Arc::new(node.disk.clone()), seed, open) {
                Ok(host) => node.host = Some(host),
                Err(error) => node.failure = Some(error),
            }
        }
    }

    /// The host of a running node, ready for input.
    pub(crate) fn host(&mut self, id: NodeId) -> Option<&mut Host> {
        let (now, node) = (self.now, self.node(id));
        let host = node.host.as_mut()?;
        node.needs_poll = true;
        host.set_time(
            Duration::from_micros(now - node.started_at),
            UNIX_EPOCH + Duration::from_micros(now + node.clock_offset),
        );
        Some(host)
    }

    pub(crate) fn status(&self, id: NodeId, group: GroupId) -> Option<Status> {
        self.nodes[&id].host.as_ref()?.status(group)
    }

    pub(crate) fn outage(&self, id: NodeId) -> String {
        self.status(id, 1).unwrap().outage.unwrap_or_default()
    }

    /// Calls `submit` with the host of node `id` and a new token, and returns the token. If the
    /// node is down, the request fails immediately.
    pub(crate) fn request(&mut self, id: NodeId, submit: impl FnOnce(&mut Host, u64)) -> u64 {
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

    pub(crate) fn submit(&mut self, id: NodeId, group: GroupId, request: Request) -> u64 {
        self.request(id, |host, token| host.submit(token, group, request))
    }

    #[track_caller]
    pub(crate) fn wait(&mut self, token: u64) -> Result<Response, Error> {
        let limit = self.now + 300 * SECOND;
        while !self.responses.contains_key(&token) {
            assert!(self.step(limit), "the request hangs\n{}", self.describe());
        }
        self.responses.remove(&token).unwrap()
    }

    #[track_caller]
    pub(crate) fn call(
        &mut self,
        id: NodeId,
        group: GroupId,
        request: Request,
    ) -> Result<Response, Error> {
        let token = self.submit(id, group, request);
        self.wait(token)
    }

    pub(crate) fn addresses(&self, members: &[NodeId]) -> BTreeMap<NodeId, String> {
        members
            .iter()
            .map(|id| (*id, self.nodes[id].config.address.clone()))
            .collect()
    }

    pub(crate) fn create(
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
    pub(crate) fn swap(&mut self, id: NodeId, value: u64) -> Account {
        self.call(id, 1, propose(&Command::Swap(value)))
            .unwrap()
            .value()
            .unwrap()
    }

    pub(crate) fn read(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error> {
        self.call(id, group, Request::query::<Machine<1>>(&())?)?
            .value()
    }

    pub(crate) fn read_stale(&mut self, id: NodeId, group: GroupId) -> Result<Account, Error> {
        self.call(id, group, Request::query_stale::<Machine<1>>(&())?)?
            .value()
    }

    pub(crate) fn run_for(&mut self, time: u64) {
        let limit = self.now + time;
        while self.step(limit) {}
    }

    /// Polls the nodes, and handles the next events. Returns `false` once `limit` is reached.
    pub(crate) fn step(&mut self, limit: u64) -> bool {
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
        self.now = self
            .events
            .keys()
            .next()
            .map_or(next, |(at, _)| next.min(*at))
            .max(self.now + 1);
        while let Some(event) = self
            .events
            .first_entry()
            .filter(|event| event.key().0 <= self.now)
        {
            match event.remove() {
                Event::Packet(address, packet) => {
                    if let Some(host) = self.node_at(&address).and_then(|id| self.host(id)) {
                        host.receive(&packet);
                    }
                }
                Event::Run(id, job) => self.schedule(self.now, Event::Finish(id, job.run())),
                Event::Finish(id, done) => self.host(id).unwrap().finish(done),
            }
        }
        true
    }

    fn deadline(&self, id: NodeId) -> u64 {
        let node = &self.nodes[&id];
        node.host.as_ref().map_or(u64::MAX, |host| {
            node.started_at + u64::try_from(host.next_deadline().as_micros()).unwrap()
        })
    }

    fn node_at(&self, address: &str) -> Option<NodeId> {
        self.nodes
            .iter()
            .find(|(_, node)| node.config.address == address)
            .map(|(id, _)| *id)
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
        let Some(result) = self
            .host(id)
            .map(|host| host.poll(&mut outputs).map(|()| host.is_stopped()))
        else {
            return;
        };
        self.node(id).needs_poll = false;
        for output in outputs {
            match output {
                Output::Send { address, packet } => self.transmit(id, address, packet),
                Output::Run(job) => {
                    self.jobs += 1;
                    let time = job.group().map_or(0, |_| self.nodes[&id].job_time);
                    self.schedule(self.now + time, Event::Run(id, job));
                }
                Output::Response(token, result) => {
                    assert!(self.node(id).open_requests.remove(&token), "two responses");
                    self.responses.insert(token, result);
                }
                Output::Leadership(group, notice) => {
                    // Check that each term has only one leader. Group 0 is exempt, because the
                    // tests of ID conflicts create it twice.
                    if let Some(leader) = notice.leader.filter(|_| group > 0) {
                        assert_eq!(
                            *self.leaders.entry((group, notice.term)).or_insert(leader),
                            leader
                        );
                    }
                }
            }
        }
        if !matches!(result, Ok(false)) {
            self.kill(id);
            self.node(id).failure = result.err();
        }
    }

    fn transmit(&mut self, from: NodeId, address: Arc<str>, mut packet: Vec<u8>) {
        assert!(packet.len() <= 33 << 10);
        let (length, rate) = (packet.len() as u64, self.network.fault_rate);
        self.network.packets += 1;
        self.network.bytes += length;
        if self
            .node_at(&address)
            .is_some_and(|to| self.network.cuts.contains(&(from, to)))
            || self.random(1_000) < rate
        {
            return;
        }
        if self.random(1_000) < rate {
            let at = self.now + self.random(3 * SECOND);
            self.schedule(at, Event::Packet(address.clone(), packet.clone()));
        }
        if self.random(1_000) < rate {
            packet[usize::try_from(self.random(length)).unwrap()] ^= 4;
        }
        let busy_until = self
            .network
            .busy_until
            .entry((from, address.clone()))
            .or_default();
        *busy_until = self.now.max(*busy_until)
            + self
                .network
                .bytes_per_second
                .map_or(0, |speed| length * SECOND / speed);
        self.last_id += 1;
        self.events.insert(
            (*busy_until + from * MS / 2, self.last_id),
            Event::Packet(address, packet),
        );
    }

    pub(crate) fn describe(&self) -> String {
        let mut lines = Vec::new();
        for (id, node) in &self.nodes {
            lines.push(format!(
                "node {id}, version {}, failure {:?}",
                node.version, node.failure
            ));
            for group in node.host.iter().flat_map(Host::groups).take(4) {
                lines.push(format!("  {group}: {:?}", self.status(*id, group).unwrap()));
            }
        }
        lines.join("\n")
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
