//! Clusters in simulated time: messages are delayed or lost, hosts are cut off or crash, and
//! clients must see one counter.

use std::collections::{BTreeMap, VecDeque};

use linearizability::{Budget, Engines, Model, Recorder, decide};
use machine::vm_replay::{Backup, Outbox, Primary, PrimaryRole, Progress};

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
/// Entries that remain in the log before a snapshot: so few that a host that was cut off needs the
/// snapshot.
const KEPT: u64 = 5;
/// Length of a run in simulated milliseconds.
const END: u64 = 4_000;
const SILENCE: u64 = 100;
/// Number of requests by which a machine may lag behind another one and still lead.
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
    counted: u64,
    /// Orders that the machine has not processed yet, and when it will: it runs independently.
    unseen: VecDeque<(u64, Order)>,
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
    fn count(&mut self, question: u64) -> Progress {
        self.counted += 1;
        let log = progress(self.counted);
        self.outbox.put(log.events, (question, self.counted));
        log
    }

    /// Carries out the order and returns the machine's report.
    fn execute_order(&mut self, order: Order) -> Option<MachineReport> {
        match order {
            Order::Send(..) | Order::Acknowledge(_) => None,
            Order::Play(part) => {
                let _ = self.backup.received(part.log);
                let question = u64::from_le_bytes(part.bytes[..].try_into().unwrap());
                assert_eq!(self.count(question), part.log, "the log goes another way");
                self.backup.left(part.left);
                self.outbox.forget(&self.backup);
                Some(MachineReport::Ran(self.backup.ran(part.log)))
            }
            Order::Lead => {
                let Progress { events, pos } = progress(self.counted);
                let mut primary = Primary::alone();
                primary.sent(pos);
                self.primary = Some(primary);
                Some(MachineReport::Leads(Ack {
                    events,
                    ran_to: pos,
                }))
            }
            Order::Become(copy) => {
                self.counted = u64::from_le_bytes(copy[..].try_into().unwrap());
                self.backup = Backup::joining(progress(self.counted));
                self.backup.paired();
                self.outbox = Outbox::default();
                self.restored += 1;
                None
            }
            Order::Halt => {
                self.backup = Backup::new();
                self.outbox = Outbox::default();
                self.primary = None;
                self.counted = 0;
                self.incarnation += 1;
                None
            }
        }
    }
}

struct World {
    hosts: BTreeMap<NodeId, Host>,
    random: Random,
    now: u64,
    /// Messages in transit, by arrival time.
    network: BTreeMap<(u64, u64), (NodeId, NodeId, PeerMessage)>,
    sent: u64,
    /// The host that is cut off.
    cut: Option<NodeId>,
    recorder: Recorder<Add, u64>,
    /// Each client's request, and since when it has been waiting.
    waiting: BTreeMap<u64, u64>,
    answers: u64,
    /// Number of times a host started to lead.
    led: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let host = |id| {
            let consensus =
                Consensus::new(id, 1..=HOSTS, SILENCE, LAG, KEPT, seed * HOSTS + id).unwrap();
            let host = Host {
                consensus,
                backup: Backup::new(),
                outbox: Outbox::default(),
                primary: None,
                counted: 0,
                unseen: VecDeque::new(),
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
            cut: None,
            recorder: Recorder::default(),
            waiting: BTreeMap::new(),
            answers: 0,
            led: 0,
        }
    }

    fn happen(&mut self, id: NodeId, event: Input) {
        let host = self.hosts.get_mut(&id).unwrap();
        for order in host.consensus.step(self.now, event).unwrap() {
            match order {
                Order::Send(to, word) => {
                    self.sent += 1;
                    let late = self.random.below(10) + u64::from(self.random.below(50) == 0) * 150;
                    if self.random.below(20) > 0 {
                        let at = (self.now + 1 + late, self.sent);
                        self.network.insert(at, (id, to, word));
                    }
                }
                // The output gate gets acknowledgements at once, even if the machine is busy.
                Order::Acknowledge(ack) => {
                    if let Some(primary) = &mut host.primary {
                        primary.acknowledged(ack);
                    }
                }
                order => {
                    let busy = u64::from(self.random.below(100) == 0) * self.random.below(800);
                    let last = host.unseen.back().map_or(0, |(at, _)| *at);
                    host.unseen.push_back((last.max(self.now + busy), order));
                }
            }
        }
        self.release(id);
    }

    /// Lets the machine carry out the orders that are due.
    fn run_machine(&mut self, id: NodeId) {
        loop {
            let host = self.hosts.get_mut(&id).unwrap();
            let now = self.now;
            if host.is_stuck || host.unseen.front().is_none_or(|(at, _)| *at > now) {
                return;
            }
            let Some((_, order)) = host.unseen.pop_front() else {
                return;
            };
            let Some(told) = host.execute_order(order) else {
                continue;
            };
            let incarnation = host.incarnation;
            if let MachineReport::Leads(ack) = told {
                self.led += 1;
                // Kept output is released; from now on output waits.
                self.release(id);
                let primary = self.hosts.get_mut(&id).unwrap().primary.as_mut();
                assert!(primary.unwrap().pair(ack, u64::MAX));
            }
            self.happen(id, Input::Machine(incarnation, told));
        }
    }

    fn release(&mut self, id: NodeId) {
        let host = self.hosts.get_mut(&id).unwrap();
        let Some(primary) = &host.primary else { return };
        while let Some((question, count)) = host.outbox.take(primary) {
            // An answer that is late or a duplicate is ignored.
            if self.waiting.remove(&question).is_some() {
                self.recorder.respond(question, count).unwrap();
                self.answers += 1;
            }
        }
    }

    fn turn(&mut self) {
        self.now += 1;
        while let Some(entry) = self.network.first_entry()
            && entry.key().0 <= self.now
        {
            let (from, to, word) = entry.remove();
            let passes = self.cut != Some(from) && self.cut != Some(to);
            if passes && self.hosts[&to].is_up {
                self.happen(to, Input::Heard(from, word));
            }
        }
        for id in 1..=HOSTS {
            if !self.hosts[&id].is_up {
                continue;
            }
            self.run_machine(id);
            let host = &self.hosts[&id];
            if host.consensus.next_deadline() <= self.now {
                self.happen(id, Input::Tick);
            }
        }
        self.clients();
    }

    fn leader(&self) -> Option<NodeId> {
        let leads = |host: &Host| host.is_up && host.consensus.leads();
        let mut leaders = self.hosts.iter().filter(|(_, host)| leads(host));
        leaders.next().map(|(id, _)| *id)
    }

    /// Snapshots a VM from time to time.
    fn copy(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let (at, copy) = (progress(host.counted), host.counted.to_le_bytes());
        let told = MachineReport::Copy(at, copy[..].into());
        self.happen(id, Input::Machine(host.incarnation, told));
    }

    fn accidents(&mut self) {
        match self.random.below(1_500) {
            0 => self.cut = Some(1 + self.random.below(HOSTS)),
            1..4 => self.cut = None,
            // A majority must stay alive.
            5..25 => {
                let id = 1 + self.random.below(HOSTS);
                if self.hosts[&id].is_up {
                    self.copy(id);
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
    fn clients(&mut self) {
        let now = self.now;
        let late = self.waiting.iter();
        let late = late.filter(|(_, since)| **since + CLIENT_TIMEOUT < now);
        let late: Vec<u64> = late.map(|(question, _)| *question).collect();
        for question in late {
            self.waiting.remove(&question);
            self.recorder.abandon(question).unwrap();
        }
        let question = self.now;
        let id = 1 + self.random.below(HOSTS);
        if self.waiting.len() == 4 || self.random.below(5) > 0 {
            return;
        }
        let host = self.hosts.get_mut(&id).unwrap();
        let leads = host.primary.as_ref();
        let leads = leads.is_some_and(|primary| primary.role() != PrimaryRole::Halted);
        if host.is_up && leads {
            self.recorder.invoke(question, Add).unwrap();
            self.waiting.insert(question, now);
            let log = host.count(question);
            host.primary.as_mut().unwrap().sent(log.pos);
            let part = LogPart {
                bytes: question.to_le_bytes().to_vec(),
                log,
                left: if host.outbox.is_empty() {
                    log.events
                } else {
                    host.outbox.left()
                },
            };
            let incarnation = host.incarnation;
            self.happen(id, Input::Machine(incarnation, MachineReport::Part(part)));
        }
    }
}

#[test]
fn clients_of_any_cluster_see_one_counter() {
    let (mut answers, mut led, mut restored) = (0, 0, 0);
    for seed in 1..=100 {
        let mut world = World::new(seed);
        while world.now < END {
            world.turn();
            world.accidents();
        }
        answers += world.answers;
        led += world.led;
        restored += world.hosts.values().map(|host| host.restored).sum::<u64>();
        let history = world.recorder.finish();
        let is_one = decide(&Counter, &history, Budget::default(), Engines::Race);
        assert_eq!(is_one, Ok(true), "seed {seed}");
    }
    assert!(answers > 15_000, "only {answers} answers");
    assert!(led > 150, "only {led} hosts led");
    assert!(restored > 10, "only {restored} went on from copies");
}

#[test]
fn host_with_smaller_replay_backlog_leads() {
    for seed in 1..=50 {
        let mut world = World::new(seed);
        while world.leader().is_none() {
            world.turn();
        }
        let first = world.leader().unwrap();
        let mut others = (1..=HOSTS).filter(|id| *id != first);
        let (slow, other) = (others.next().unwrap(), others.next().unwrap());
        world.hosts.get_mut(&slow).unwrap().is_stuck = true;
        for _ in 0..500 {
            world.turn();
        }
        world.hosts.get_mut(&first).unwrap().is_up = false;
        let killed = world.now;
        while world.leader().is_none() {
            world.turn();
        }
        assert_eq!(world.leader(), Some(other), "seed {seed}");
        // One election, or two after a split vote, and the wait for the other host.
        assert!(world.now - killed < 10 * SILENCE, "seed {seed}");
    }
}

#[test]
fn host_leads_despite_backlog_if_none_is_smaller() {
    let mut world = World::new(1);
    while world.leader().is_none() {
        world.turn();
    }
    let first = world.leader().unwrap();
    for host in world.hosts.values_mut() {
        host.is_stuck = true;
    }
    world.hosts.get_mut(&first).unwrap().is_stuck = false;
    for _ in 0..500 {
        world.turn();
    }
    world.hosts.get_mut(&first).unwrap().is_up = false;
    for _ in 0..10 * SILENCE {
        world.turn();
    }
    assert!(world.leader().is_some_and(|next| next != first));
}
