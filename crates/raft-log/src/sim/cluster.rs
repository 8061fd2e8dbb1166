//! The simulator's event loop, which drives the servers and injects faults.

mod archive;
mod extensions;
mod faults;
mod syncs;

use alloc::collections::{BTreeMap, BTreeSet, BinaryHeap};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::fmt;

use super::clients::{Clients, Request};
use super::disk::Disk;
use super::invariants::InvariantChecker;
use super::machine::{Command, StateMachine};
use super::{Coverage, Fault, Outcome, Scenario, Violation};
use crate::rng::Rng;
use crate::{
    Action, Index, Membership, Message, NodeId, Options, Payload, PersistentState, Position, Raft,
    ReadMode, StateRole, Ticket,
};
use extensions::{Extensions, Packet};
use syncs::GroupCommit;

const CLIENT_COUNT: u64 = 4;
const ELECTION_TIMEOUT: u64 = 150;
/// The time in milliseconds that the cluster has to recover after the faults end.
const RECOVERY_MS: u64 = 6_000;
/// Maximum number of calls into the Raft servers in one run.
const STEPS_MAX: u64 = 400_000;

#[derive(Debug)]
enum Event {
    Deliver {
        to: NodeId,
        from: NodeId,
        message: Message,
    },
    DeliverExtension {
        to: NodeId,
        from: NodeId,
        packet: Packet,
    },
    Tick {
        node: NodeId,
        life: u64,
    },
    Stored {
        node: NodeId,
        life: u64,
        ticket: Ticket,
    },
    Applied {
        node: NodeId,
        life: u64,
        index: Index,
    },
    /// A client's request arrives at the server `of`.
    Ask {
        client: u64,
        of: NodeId,
        request: Request,
    },
    /// A client sends its next request, or retries.
    Turn {
        client: u64,
    },
    Start {
        node: NodeId,
    },
    /// Injects a random fault.
    Mischief,
    /// The disk has read the entries that a server requested.
    Read {
        node: NodeId,
        life: u64,
    },
}

struct ScheduledEvent {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}
impl Eq for ScheduledEvent {}
impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// A simulated server, with its state machine, clock and pending requests.
struct Server {
    raft: Option<Raft>,
    machine: StateMachine,
    applied_index: Index,
    /// The server's incarnation number, which increases at each start. Events for earlier
    /// incarnations are ignored.
    life: u64,
    paused_until: u64,
    /// The clock's speed, in percent of the true speed.
    clock_speed: u64,
    tick_at: u64,
    stored_at: u64,
    syncs: GroupCommit,
    /// Maps the ID of each pending read to its client and key.
    reads: BTreeMap<u64, (u64, u64)>,
    /// Confirmed reads that wait for the state machine, as (read index, client, request number,
    /// key).
    ready: Vec<(Index, u64, u64, u64)>,
    /// Whether the disk is reading archived entries that the server requested.
    is_reading_archive: bool,
    /// The state for follower reads and snapshot files. `None` unless the run uses them and the
    /// server has been started.
    extensions: Option<Extensions>,
}

/// Random parameters of a run: the fault interval, and size limits small enough to split messages.
struct Limits {
    append_bytes: u64,
    chunk_bytes: usize,
    fault_interval: u64,
}

impl Limits {
    fn sample(rng: &mut Rng) -> Self {
        let coin = rng.below(2) == 0;
        Self {
            append_bytes: if rng.below(2) == 0 { 70 } else { 400 },
            chunk_bytes: if coin { 16 } else { 64 },
            fault_interval: if rng.below(3) == 0 { 40 } else { 200 },
        }
    }
}

pub(crate) struct Cluster<'a> {
    scenario: &'a Scenario,
    rng: Rng,
    now: u64,
    order: u64,
    events: BinaryHeap<Reverse<ScheduledEvent>>,
    servers: BTreeMap<NodeId, Server>,
    disks: BTreeMap<NodeId, Disk>,
    /// The directed links that a network partition has cut.
    cut_links: BTreeSet<(NodeId, NodeId)>,
    checker: InvariantChecker,
    clients: Clients,
    is_healed: bool,
    limits: Limits,
    /// Whether compacted entries stay on the disks.
    has_archive: bool,
    /// Number of entries read from archives.
    read: u64,
    /// Whether servers use follower reads and snapshot files.
    is_extended: bool,
    coverage: Coverage,
    steps: u64,
    violation: Option<Violation>,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        Self::with_history(scenario, false)
    }

    pub(super) fn with_history(scenario: &'a Scenario, has_archive: bool) -> Self {
        let mut cluster = Self {
            scenario,
            limits: Limits::sample(&mut Rng(scenario.seed ^ 0x11_11)),
            rng: Rng(scenario.seed ^ 0x5eed),
            now: 0,
            order: 0,
            events: BinaryHeap::new(),
            servers: BTreeMap::new(),
            disks: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            checker: InvariantChecker::default(),
            clients: Clients::new(),
            is_healed: false,
            has_archive,
            read: 0,
            is_extended: false,
            coverage: Coverage::default(),
            steps: 0,
            violation: None,
        };
        let mut membership = Membership::of(1..=scenario.servers);
        if scenario.witness {
            membership.witnesses.insert(scenario.servers);
        }
        for node in 1..=scenario.servers {
            cluster.add_server(node, PersistentState::bootstrap(membership.clone()));
        }
        for client in 1..=CLIENT_COUNT {
            cluster.schedule(client, Event::Turn { client });
        }
        cluster.schedule(100, Event::Mischief);
        cluster
    }

    pub(crate) fn run(mut self, trace: &mut dyn FnMut(fmt::Arguments<'_>)) -> Outcome {
        self.run_event_loop(trace)
    }

    /// Runs the scenario, and also returns the number of entries read from archives.
    #[cfg(test)]
    pub(super) fn run_counting_archive_reads(mut self) -> (Outcome, u64) {
        (self.run_event_loop(&mut |_| {}), self.read)
    }

    fn run_event_loop(&mut self, trace: &mut dyn FnMut(fmt::Arguments<'_>)) -> Outcome {
        while self.violation.is_none() && self.steps < STEPS_MAX {
            let Some(Reverse(next)) = self.events.pop() else {
                break;
            };
            self.now = next.at;
            if self.now >= self.scenario.duration && !self.is_healed {
                self.heal();
            }
            if self.now >= self.scenario.duration + RECOVERY_MS {
                break;
            }
            trace(format_args!("{:>6} {:?}", self.now, next.event));
            if let Err(what) = self.handle_event(next.event) {
                self.fail(what);
            }
        }
        let (committed, answered) = (self.checker.committed(), self.clients.answered);
        if self.violation.is_none()
            && self.is_recoverable()
            && let Err(what) = self.check_recovery()
        {
            self.fail(what);
        }
        let clients = core::mem::replace(&mut self.clients, Clients::new());
        if self.violation.is_none()
            && let Err(what) = clients.check_linearizability()
        {
            self.fail(what);
        }
        Outcome {
            steps: self.steps,
            committed,
            answered,
            violation: self.violation.take(),
        }
    }

    fn fail(&mut self, what: String) {
        self.violation = Some(Violation { at: self.now, what });
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.schedule_at(self.now + after, event);
    }

    fn schedule_at(&mut self, at: u64, event: Event) {
        self.order += 1;
        self.events.push(Reverse(ScheduledEvent {
            at,
            order: self.order,
            event,
        }));
    }

    fn add_server(&mut self, node: NodeId, state: PersistentState) {
        let clock_speed = if self.scenario.has(Fault::Drift) {
            91 + self.rng.below(19)
        } else {
            100
        };
        let seed = self
            .scenario
            .bytes
            .then_some(self.scenario.seed ^ node << 32);
        let mut disk = Disk::new(state, seed);
        if self.has_archive {
            disk.keep_history();
        }
        self.disks.insert(node, disk);
        let server = Server {
            raft: None,
            machine: StateMachine::default(),
            applied_index: 0,
            life: 0,
            paused_until: 0,
            clock_speed,
            tick_at: 0,
            stored_at: 0,
            syncs: GroupCommit::default(),
            reads: BTreeMap::new(),
            ready: Vec::new(),
            is_reading_archive: false,
            extensions: None,
        };
        self.servers.insert(node, server);
        self.schedule(0, Event::Start { node });
    }

    fn options(&mut self, node: NodeId) -> Options {
        Options {
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: 30,
            lease_drift_percent: self.scenario.lease.then_some(10),
            append_bytes: self.limits.append_bytes,
            in_flight: 4,
            in_flight_bytes: 1 << 20,
            uncommitted_bytes: 1 << 16,
            apply_bytes: 500,
            chunk_bytes: self.limits.chunk_bytes,
            #[cfg(feature = "mutation")]
            mutation: self.scenario.mutation,
            ..Options::new(node, self.rng.next())
        }
    }

    fn handle_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Deliver { to, from, message } => {
                let later = (to, Event::Deliver { to, from, message });
                self.dispatch(later, |raft, now, event| {
                    let Event::Deliver { from, message, .. } = event else {
                        return Ok(());
                    };
                    raft.receive(now, from, message)
                        .map_err(|error| format!("server {}: {error}", raft.id()))
                })
            }
            Event::Tick { node, life } if self.is_current(node, life) => {
                self.dispatch((node, Event::Tick { node, life }), |raft, now, _| {
                    raft.tick(now);
                    Ok(())
                })
            }
            Event::Stored { node, life, ticket } if self.is_current(node, life) => {
                if let Some(disk) = self.disks.get_mut(&node) {
                    disk.store(ticket);
                }
                self.dispatch(
                    (node, Event::Stored { node, life, ticket }),
                    |raft, now, event| {
                        if let Event::Stored { ticket, .. } = event {
                            raft.stored(now, ticket);
                        }
                        Ok(())
                    },
                )
            }
            Event::Applied { node, life, index } if self.is_current(node, life) => self.dispatch(
                (node, Event::Applied { node, life, index }),
                |raft, now, event| {
                    if let Event::Applied { index, .. } = event {
                        raft.applied(now, index);
                    }
                    Ok(())
                },
            ),
            Event::Ask {
                client,
                of,
                request,
            } => self.handle_request(client, of, request),
            Event::Turn { client } => {
                let servers: Vec<_> = self.servers.keys().copied().collect();
                let (mut of, request) = self.clients.next_request(client, &servers, &mut self.rng);
                if self.is_extended && matches!(request, Request::Read { .. }) {
                    of = 1 + self.rng.below(servers.len() as u64);
                }
                let wait = self.network_delay();
                self.schedule(
                    wait,
                    Event::Ask {
                        client,
                        of,
                        request,
                    },
                );
                let next = 20 + self.rng.below(80);
                self.schedule(next, Event::Turn { client });
                Ok(())
            }
            Event::DeliverExtension { to, from, packet } => self.deliver(to, from, packet),
            Event::Start { node } => self.start(node),
            Event::Mischief => self.inject_fault(),
            Event::Read { node, life } => self.supply_entries(node, life),
            _ => Ok(()),
        }
    }

    fn is_current(&self, node: NodeId, life: u64) -> bool {
        self.servers
            .get(&node)
            .is_some_and(|server| server.life == life && server.raft.is_some())
    }

    fn clock(&self, node: NodeId) -> u64 {
        self.servers
            .get(&node)
            .map_or(0, |server| self.now * server.clock_speed / 100)
    }

    /// Passes an event to a server, executes the resulting actions, and checks the invariants. If
    /// the server is paused, the event is postponed.
    fn dispatch(
        &mut self,
        (node, event): (NodeId, Event),
        call: impl FnOnce(&mut Raft, u64, Event) -> Result<(), String>,
    ) -> Result<(), String> {
        let clock = self.clock(node);
        let Some(server) = self.servers.get_mut(&node) else {
            return Ok(());
        };
        if self.now < server.paused_until {
            let until = server.paused_until;
            self.schedule_at(until, event);
            return Ok(());
        }
        let Some(raft) = &mut server.raft else {
            return Ok(());
        };
        self.steps += 1;
        call(raft, clock, event)?;
        self.process_actions(node)
    }

    fn process_actions(&mut self, node: NodeId) -> Result<(), String> {
        let Some(raft) = self
            .servers
            .get_mut(&node)
            .and_then(|server| server.raft.as_mut())
        else {
            return Ok(());
        };
        let actions: Vec<_> = raft.actions().collect();
        self.checker.observe(raft, &self.disks)?;
        for action in actions {
            if let Some(disk) = self.disks.get(&node) {
                self.checker.check_action(node, &action, disk)?;
            }
            match self.is_extended {
                true => self.execute_extended(node, action)?,
                false => self.execute_action(node, action)?,
            }
        }
        self.schedule_archive_read(node);
        let Some(server) = self.servers.get_mut(&node) else {
            return Ok(());
        };
        let Some(raft) = &server.raft else {
            return Ok(());
        };
        let due = (raft.next_deadline() * 100)
            .div_ceil(server.clock_speed)
            .max(self.now + 1);
        if server.tick_at <= self.now || due < server.tick_at {
            server.tick_at = due;
            let life = server.life;
            self.schedule_at(due, Event::Tick { node, life });
        }
        Ok(())
    }

    fn execute_action(&mut self, node: NodeId, action: Action) -> Result<(), String> {
        match action {
            Action::Send { to, message } => self.send(node, to, &|| Event::Deliver {
                to,
                from: node,
                message: message.clone(),
            }),
            Action::Write(write) => {
                let slow = self.scenario.has(Fault::SlowDisk)
                    && !self.is_healed
                    && self.rng.below(40) == 0;
                let latency = if slow {
                    self.rng.below(500)
                } else {
                    self.rng.below(4)
                };
                let jitter = if self.scenario.sync > 0 {
                    self.rng.below(self.scenario.sync / 4)
                } else {
                    0
                };
                let Some(server) = self.servers.get_mut(&node) else {
                    return Ok(());
                };
                let at = match self.scenario.sync {
                    0 => self.now + latency,
                    sync => server.syncs.write(self.now, sync + jitter),
                };
                server.stored_at = server.stored_at.max(at);
                let (at, life, ticket) = (server.stored_at, server.life, write.ticket);
                if let Some(disk) = self.disks.get_mut(&node) {
                    disk.write(write);
                }
                self.schedule_at(at, Event::Stored { node, life, ticket });
            }
            Action::Apply(entries) => {
                let Some(last) = entries.last().map(|entry| entry.at.index) else {
                    return Ok(());
                };
                for entry in entries {
                    self.apply(node, entry.at, &entry.payload);
                }
                self.schedule_applied(node, last);
            }
            Action::Restore(snapshot) => {
                let Some(server) = self.servers.get_mut(&node) else {
                    return Ok(());
                };
                server.machine = server.load_snapshot(&snapshot)?;
                let is_downloaded = snapshot.is_manifest() && server.applied_index > 0;
                self.coverage.installations += u64::from(is_downloaded);
                server.applied_index = snapshot.last().index;
                self.schedule_applied(node, snapshot.last().index);
            }
            Action::ReadReady { id, index } => self.handle_read_ready(node, id, index)?,
            Action::ReadFailed { id } => {
                if let Some(server) = self.servers.get_mut(&node) {
                    server.reads.remove(&id);
                }
            }
        }
        Ok(())
    }

    fn schedule_applied(&mut self, node: NodeId, index: Index) {
        let Some(server) = self.servers.get(&node) else {
            return;
        };
        let life = server.life;
        let latency = self.rng.below(2);
        self.schedule(latency, Event::Applied { node, life, index });
        self.serve_reads(node);
    }

    fn apply(&mut self, node: NodeId, at: Position, payload: &Payload) {
        let Some(server) = self.servers.get_mut(&node) else {
            return;
        };
        server.applied_index = at.index;
        let Payload::Command(bytes) = payload else {
            return;
        };
        let Some(command) = Command::decode(bytes) else {
            return;
        };
        let effect = server.machine.run(command);
        let is_leader = server
            .raft
            .as_ref()
            .is_some_and(|raft| raft.role() == StateRole::Leader);
        if is_leader
            && self
                .clients
                .answer_command(command.client, command.sequence, effect)
        {
            self.checker.acknowledged = self.checker.acknowledged.max(at.index);
            self.clients.redirect(command.client, node);
        }
    }

    fn network_delay(&mut self) -> u64 {
        if self.scenario.has(Fault::Delay) && !self.is_healed && self.rng.below(5) == 0 {
            let max_delay = if self.rng.below(10) == 0 { 600 } else { 100 };
            return 1 + self.rng.below(max_delay);
        }
        1 + self.rng.below(5)
    }

    fn send(&mut self, from: NodeId, to: NodeId, delivery: &dyn Fn() -> Event) {
        let is_healed = self.is_healed;
        let lost = self.scenario.has(Fault::Lose) && !is_healed && self.rng.below(8) == 0;
        if lost || self.cut_links.contains(&(from, to)) {
            return;
        }
        let twice = self.scenario.has(Fault::Repeat) && !is_healed && self.rng.below(6) == 0;
        for _ in 0..=u64::from(twice) {
            let mut delay = self.network_delay();
            if twice && self.rng.below(4) == 0 {
                delay += self.rng.below(1_500);
            }
            self.schedule(delay, delivery());
        }
    }

    fn handle_request(&mut self, client: u64, of: NodeId, request: Request) -> Result<(), String> {
        let number = match request {
            Request::Run(command) => command.sequence,
            Request::Read { number, .. } => number,
        };
        if !self.clients.is_pending(client, number) {
            return Ok(());
        }
        let clock = self.clock(of);
        let Some(server) = self.servers.get_mut(&of) else {
            return Ok(());
        };
        if self.now < server.paused_until {
            let until = server.paused_until;
            self.schedule_at(
                until,
                Event::Ask {
                    client,
                    of,
                    request,
                },
            );
            return Ok(());
        }
        let Some(raft) = &mut server.raft else {
            return Ok(());
        };
        self.steps += 1;
        if let Some(leader) = raft.leader() {
            self.clients.redirect(client, leader);
        }
        match request {
            Request::Run(command) => {
                let done = server.machine.cached_result(client, number);
                // The leader proposes a retried command even if the command was already applied,
                // because a client gets its response only when an entry is applied. The client's
                // session prevents a second execution.
                let should_propose = done.is_none() || raft.role() == StateRole::Leader;
                if should_propose {
                    // If the proposal is rejected, the client asks another server.
                    let _rejected = raft.propose(clock, [command.encode()]).is_err();
                }
            }
            Request::Read { key, .. } => {
                let mode = if self.scenario.lease {
                    ReadMode::Lease
                } else {
                    ReadMode::Quorum
                };
                // The ID carries the highest index acknowledged to any client, so that
                // `handle_read_ready` can detect a stale read.
                let id = number << 32 | self.checker.acknowledged;
                server.reads.insert(id, (client, key));
                if raft.read(clock, id, mode).is_err() {
                    self.request_read_index(of, id);
                }
            }
        }
        self.process_actions(of)
    }

    fn handle_read_ready(&mut self, node: NodeId, id: u64, index: Index) -> Result<(), String> {
        let acknowledged = id & u64::from(u32::MAX);
        if index < acknowledged {
            return Err(format!(
                "stale read: server {node} reads at {index}, and {acknowledged} was answered before"
            ));
        }
        let Some(server) = self.servers.get_mut(&node) else {
            return Ok(());
        };
        if let Some((client, key)) = server.reads.remove(&id) {
            server.ready.push((index, client, id >> 32, key));
        }
        self.serve_reads(node);
        Ok(())
    }

    fn serve_reads(&mut self, node: NodeId) {
        let Some(server) = self.servers.get_mut(&node) else {
            return;
        };
        let at = server.applied_index;
        let ready = server.ready.extract_if(.., |(index, ..)| *index <= at);
        for (_, client, number, key) in ready {
            if self.clients.is_pending(client, number) {
                self.clients
                    .answer_read(client, key, server.machine.read(key));
            }
        }
    }
}
