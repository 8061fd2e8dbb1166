//! Runs clusters in simulated time, with delayed and lost messages, partitions and crashes. Clients
//! must still see a single linearizable counter.

use std::collections::{BTreeMap, VecDeque};

use linearizability::{Budget, Engines, Model, Recorder, decide};
use machine::vm_replay::{Backup, Outbox, Primary, PrimaryRole, Progress};
use raft_log::{Body, Message, SnapshotId};

use super::*;

/// The request: increment the counter and return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Add;

/// A counter that starts at zero.
#[derive(Clone, Copy, Debug)]
struct Counter;

impl Model for Counter {
    type Input = Add;
    type Output = u64;
    type State = u64;
    type Part = ();

    fn part(&self, _: &Add) {}

    fn initial(&self) -> u64 {
        0
    }

    fn step(&self, count: &u64, _: &Add, answer: Option<&u64>, next: &mut Vec<u64>) {
        let more = count + 1;
        if answer.is_none_or(|answer| *answer == more) {
            next.push(more);
        }
    }
}

const HOSTS: u64 = 3;
/// Number of log entries that compaction keeps. It is small, so that a host that was partitioned
/// needs the snapshot.
const RETAINED_ENTRIES: u64 = 5;
/// Length of a run in simulated milliseconds.
const DURATION_MS: u64 = 4_000;
const ELECTION_TIMEOUT: u64 = 100;
/// Number of requests by which a host may lag behind a peer and still become primary.
const LAG: u64 = 3;
/// How long a client waits for an answer.
const CLIENT_TIMEOUT: u64 = 400;

/// Xorshift: the same seed gives the same run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        seeded_rng::xorshift64(&mut self.0) % end
    }
}

/// A request's number and its answer.
type Answer = (u64, u64);

/// A host whose machine is a counter.
struct Host {
    consensus: Consensus,
    backup: Backup,
    outbox: Outbox<Answer>,
    /// Set once the host leads.
    primary: Option<Primary>,
    counter: u64,
    /// Commands queued for the VM, each with the time at which it is executed.
    pending_commands: VecDeque<(u64, Command)>,
    incarnation: u64,
    /// How often the host restored a snapshot.
    restored: u64,
    is_up: bool,
    /// The host's VM hangs.
    is_stuck: bool,
}

fn progress(events: u64) -> Progress {
    let pos = Pos::at(events, events);
    Progress { events, pos }
}

impl Host {
    fn count(&mut self, request_id: u64) -> Progress {
        self.counter += 1;
        let log = progress(self.counter);
        self.outbox.put(log.events, (request_id, self.counter));
        log
    }

    /// Executes a command, and returns the VM's report if there is one.
    fn execute_command(&mut self, command: Command) -> Option<MachineReport> {
        match command {
            Command::Send(..) | Command::Acknowledge(_) => None,
            Command::Replay(segment) => {
                let _ = self.backup.received(segment.log);
                let request_id = u64::from_le_bytes(segment.bytes[..].try_into().unwrap());
                assert_eq!(
                    self.count(request_id),
                    segment.log,
                    "the log goes another way"
                );
                self.backup.left(segment.released_up_to);
                self.outbox.forget(&self.backup);
                Some(MachineReport::Replayed(self.backup.ran(segment.log)))
            }
            Command::Promote => {
                let Progress { events, pos } = progress(self.counter);
                let mut primary = Primary::alone();
                primary.sent(pos);
                self.primary = Some(primary);
                Some(MachineReport::Promoted(Ack {
                    events,
                    ran_to: pos,
                }))
            }
            Command::RestoreSnapshot(vm_snapshot) => {
                self.counter = u64::from_le_bytes(vm_snapshot[..].try_into().unwrap());
                self.backup = Backup::joining(progress(self.counter));
                self.backup.paired();
                self.outbox = Outbox::default();
                self.restored += 1;
                None
            }
            Command::Halt => {
                self.backup = Backup::new();
                self.outbox = Outbox::default();
                self.primary = None;
                self.counter = 0;
                self.incarnation += 1;
                None
            }
        }
    }
}

struct Simulation {
    hosts: BTreeMap<NodeId, Host>,
    random: Random,
    now: u64,
    /// Messages in transit, by arrival time.
    network: BTreeMap<(u64, u64), (NodeId, NodeId, PeerMessage)>,
    sent: u64,
    /// The host that is cut off.
    isolated: Option<NodeId>,
    recorder: Recorder<Add, u64>,
    /// Maps the ID of each pending request to the time at which it was sent.
    waiting: BTreeMap<u64, u64>,
    answers: u64,
    /// Number of times a host started to lead.
    promotions: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let host = |id| {
            let consensus = Consensus::new(
                id,
                1..=HOSTS,
                ELECTION_TIMEOUT,
                LAG,
                RETAINED_ENTRIES,
                0,
                seed * HOSTS + id,
            )
            .unwrap();
            let host = Host {
                consensus,
                backup: Backup::new(),
                outbox: Outbox::default(),
                primary: None,
                counter: 0,
                pending_commands: VecDeque::new(),
                incarnation: 0,
                restored: 0,
                is_up: true,
                is_stuck: false,
            };
            (id, host)
        };
        Self {
            hosts: (1..=HOSTS).map(host).collect(),
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            now: 0,
            network: BTreeMap::new(),
            sent: 0,
            isolated: None,
            recorder: Recorder::default(),
            waiting: BTreeMap::new(),
            answers: 0,
            promotions: 0,
        }
    }

    fn deliver(&mut self, id: NodeId, event: Input) {
        let host = self.hosts.get_mut(&id).unwrap();
        for command in host.consensus.step(self.now, event).unwrap() {
            match command {
                Command::Send(to, message) => {
                    self.sent += 1;
                    let late = self.random.below(10) + u64::from(self.random.below(50) == 0) * 150;
                    if self.random.below(20) > 0 {
                        let at = (self.now + 1 + late, self.sent);
                        self.network.insert(at, (id, to, message));
                    }
                }
                // Deliver acknowledgements to the output gate immediately, even if the VM is busy.
                Command::Acknowledge(ack) => {
                    if let Some(primary) = &mut host.primary {
                        primary.acknowledged(ack);
                    }
                }
                command => {
                    let busy = u64::from(self.random.below(100) == 0) * self.random.below(800);
                    let last = host.pending_commands.back().map_or(0, |(at, _)| *at);
                    host.pending_commands
                        .push_back((last.max(self.now + busy), command));
                }
            }
        }
        self.release(id);
    }

    /// Executes the VM's pending commands that are due.
    fn run_machine(&mut self, id: NodeId) {
        loop {
            let host = self.hosts.get_mut(&id).unwrap();
            let now = self.now;
            if host.is_stuck
                || host
                    .pending_commands
                    .front()
                    .is_none_or(|(at, _)| *at > now)
            {
                return;
            }
            let Some((_, command)) = host.pending_commands.pop_front() else {
                return;
            };
            let Some(report) = host.execute_command(command) else {
                continue;
            };
            let incarnation = host.incarnation;
            if let MachineReport::Promoted(ack) = report {
                self.promotions += 1;
                // Release the output that the host buffered while it was a backup. Later output
                // needs an acknowledgement.
                self.release(id);
                let primary = self.hosts.get_mut(&id).unwrap().primary.as_mut();
                assert!(primary.unwrap().pair(ack, u64::MAX));
            }
            self.deliver(id, Input::Machine(incarnation, report));
        }
    }

    fn release(&mut self, id: NodeId) {
        let host = self.hosts.get_mut(&id).unwrap();
        let Some(primary) = &host.primary else { return };
        while let Some((request_id, count)) = host.outbox.take(primary) {
            // An answer that is late or a duplicate is ignored.
            if self.waiting.remove(&request_id).is_some() {
                self.recorder.respond(request_id, count).unwrap();
                self.answers += 1;
            }
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        while let Some(entry) = self.network.first_entry()
            && entry.key().0 <= self.now
        {
            let (from, to, message) = entry.remove();
            let passes = self.isolated != Some(from) && self.isolated != Some(to);
            if passes && self.hosts[&to].is_up {
                self.deliver(to, Input::Peer(from, message));
            }
        }
        for id in 1..=HOSTS {
            if !self.hosts[&id].is_up {
                continue;
            }
            self.run_machine(id);
            let host = &self.hosts[&id];
            if host.consensus.next_deadline() <= self.now {
                self.deliver(id, Input::Tick);
            }
        }
        self.run_clients();
    }

    fn leader(&self) -> Option<NodeId> {
        let is_leader = |host: &Host| host.is_up && host.consensus.is_leader();
        let mut leaders = self.hosts.iter().filter(|(_, host)| is_leader(host));
        leaders.next().map(|(id, _)| *id)
    }

    /// Reports a snapshot of a host's VM to its consensus state machine.
    fn take_snapshot(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let (at, vm_snapshot) = (progress(host.counter), host.counter.to_le_bytes());
        let report = MachineReport::Snapshot(at, vm_snapshot[..].into());
        self.deliver(id, Input::Machine(host.incarnation, report));
    }

    fn inject_faults(&mut self) {
        match self.random.below(1_500) {
            0 => self.isolated = Some(1 + self.random.below(HOSTS)),
            1..4 => self.isolated = None,
            // Take snapshots often. Crash at most one host, so that a quorum remains.
            5..25 => {
                let id = 1 + self.random.below(HOSTS);
                if self.hosts[&id].is_up {
                    self.take_snapshot(id);
                }
            }
            4 if self.hosts.values().all(|host| host.is_up) => {
                let id = 1 + self.random.below(HOSTS);
                self.hosts.get_mut(&id).unwrap().is_up = false;
            }
            _ => {}
        }
    }

    /// Clients send requests to any host that believes it leads.
    fn run_clients(&mut self) {
        let now = self.now;
        let late = self.waiting.iter();
        let late = late.filter(|(_, since)| **since + CLIENT_TIMEOUT < now);
        let late: Vec<u64> = late.map(|(request_id, _)| *request_id).collect();
        for request_id in late {
            self.waiting.remove(&request_id);
            self.recorder.abandon(request_id).unwrap();
        }
        let request_id = self.now;
        let id = 1 + self.random.below(HOSTS);
        if self.waiting.len() == 4 || self.random.below(5) > 0 {
            return;
        }
        let host = self.hosts.get_mut(&id).unwrap();
        let is_leader = host.primary.as_ref();
        let is_leader = is_leader.is_some_and(|primary| primary.role() != PrimaryRole::Halted);
        if host.is_up && is_leader {
            self.recorder.invoke(request_id, Add).unwrap();
            self.waiting.insert(request_id, now);
            let log = host.count(request_id);
            host.primary.as_mut().unwrap().sent(log.pos);
            let segment = LogPart {
                bytes: request_id.to_le_bytes().to_vec(),
                log,
                released_up_to: if host.outbox.is_empty() {
                    log.events
                } else {
                    host.outbox.left()
                },
            };
            let incarnation = host.incarnation;
            self.deliver(
                id,
                Input::Machine(incarnation, MachineReport::Segment(segment)),
            );
        }
    }
}

#[test]
fn counter_is_linearizable_under_faults() {
    let (mut answers, mut promotions, mut restored) = (0, 0, 0);
    for seed in 1..=100 {
        let mut sim = Simulation::new(seed);
        while sim.now < DURATION_MS {
            sim.tick();
            sim.inject_faults();
        }
        answers += sim.answers;
        promotions += sim.promotions;
        restored += sim.hosts.values().map(|host| host.restored).sum::<u64>();
        let history = sim.recorder.finish();
        let is_linearizable = decide(&Counter, &history, Budget::default(), Engines::Race);
        assert_eq!(is_linearizable, Ok(true), "seed {seed}");
    }
    assert!(answers > 15_000, "only {answers} answers");
    assert!(promotions > 150, "only {promotions} hosts led");
    assert!(restored > 10, "only {restored} went on from copies");
}

#[test]
fn host_with_smaller_replay_backlog_becomes_leader() {
    for seed in 1..=50 {
        let mut sim = Simulation::new(seed);
        while sim.leader().is_none() {
            sim.tick();
        }
        let first = sim.leader().unwrap();
        let mut peers = (1..=HOSTS).filter(|id| *id != first);
        let (slow, other) = (peers.next().unwrap(), peers.next().unwrap());
        sim.hosts.get_mut(&slow).unwrap().is_stuck = true;
        for _ in 0..500 {
            sim.tick();
        }
        sim.hosts.get_mut(&first).unwrap().is_up = false;
        let killed = sim.now;
        while sim.leader().is_none() {
            sim.tick();
        }
        assert_eq!(sim.leader(), Some(other), "seed {seed}");
        // The bound allows for two elections, in case of a split vote, plus the leadership
        // transfer.
        assert!(sim.now - killed < 10 * ELECTION_TIMEOUT, "seed {seed}");
    }
}

#[test]
fn host_with_replay_backlog_becomes_leader_if_no_host_has_less() {
    let mut sim = Simulation::new(1);
    while sim.leader().is_none() {
        sim.tick();
    }
    let first = sim.leader().unwrap();
    for host in sim.hosts.values_mut() {
        host.is_stuck = true;
    }
    sim.hosts.get_mut(&first).unwrap().is_stuck = false;
    for _ in 0..500 {
        sim.tick();
    }
    sim.hosts.get_mut(&first).unwrap().is_up = false;
    for _ in 0..10 * ELECTION_TIMEOUT {
        sim.tick();
    }
    assert!(sim.leader().is_some_and(|next| next != first));
}

#[test]
fn follower_accepts_snapshot_as_large_as_guest() {
    let size = (2 << 30) + (512 << 20);
    for (guest_bytes, is_accepted) in [(size, true), (128 << 20, false)] {
        let mut follower =
            Consensus::new(1, 1..=HOSTS, ELECTION_TIMEOUT, LAG, 0, guest_bytes, 1).unwrap();
        let last = Position { term: 1, index: 9 };
        let body = Body::Chunk {
            of: SnapshotId {
                last,
                size,
                fingerprint: 0,
            },
            membership: Arc::new(Membership::of(1..=HOSTS)),
            offset: 0,
            bytes: vec![0; 16],
        };
        let message = PeerMessage::Raft(Message { term: 1, body });
        let commands = follower.step(0, Input::Peer(2, message)).unwrap();
        let is_acknowledged = commands.iter().any(|command| match command {
            Command::Send(2, PeerMessage::Raft(reply)) => {
                matches!(reply.body, Body::ChunkAck { offset: 16, .. })
            }
            _ => false,
        });
        assert_eq!(is_acknowledged, is_accepted, "{commands:?}");
    }
}
