//! A cluster in simulated time: the real Raft implementation, a network with delays, and servers
//! that pause and crash.
//!
//! Time is in microseconds and advances from event to event, so a month without events takes no
//! time to simulate.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use anyhow::Result;
use raft_log::{
    Action, EntriesAfterGap, Entry, HardState, Index, Membership, Message, NodeId, Options,
    PersistentState, Raft, StateRole, Ticket,
};

use crate::rng::SplitMix64;

/// Properties of network and servers. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Environment {
    pub(crate) servers: u64,
    /// Minimum delay of a message.
    pub(crate) delay: u64,
    /// Mean of a message's additional, exponentially distributed delay.
    pub(crate) jitter: u64,
    /// One message in this many is slow.
    pub(crate) slow_one_in: u64,
    /// Mean additional delay of a slow message.
    pub(crate) slow: u64,
    /// Duration of a disk write.
    pub(crate) disk: u64,
    /// Time until a crashed server has restarted.
    pub(crate) restart: u64,
    /// Use elections as in the paper, without pre-vote and check-quorum.
    pub(crate) plain: bool,
    /// All servers use the same timeout before each election.
    pub(crate) equal: bool,
}

enum Event {
    Deliver(NodeId, Message),
    Stored(Ticket),
    Restart,
}

struct Scheduled {
    at: u64,
    order: u64,
    to: usize,
    /// How many times the receiver had crashed when this event was created.
    life: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

struct Server {
    raft: Option<Raft>,
    /// The data that was on the server's disk when it crashed.
    disk: Option<PersistentState>,
    life: u64,
    paused_until: u64,
}

pub(crate) struct Simulation {
    around: Environment,
    timeout: u64,
    rng: SplitMix64,
    pub(crate) now: u64,
    order: u64,
    events: BinaryHeap<Reverse<Scheduled>>,
    servers: Vec<Server>,
    /// Number of server events.
    pub(crate) steps: u64,
    /// The latest term of any server: each election has its own term.
    pub(crate) term: u64,
    /// The leader of this term, if it has committed an entry in it.
    pub(crate) leader: Option<usize>,
    /// When the paused server continues.
    pub(crate) resume: u64,
    /// When the last message of each server to each other one arrives: messages stay in order.
    arrivals: Vec<u64>,
}

impl Simulation {
    pub(crate) fn new(around: Environment, timeout: u64, seed: u64) -> Result<Self> {
        let mut world = Self {
            around,
            timeout,
            rng: SplitMix64(seed),
            now: 0,
            order: 0,
            events: BinaryHeap::new(),
            servers: Vec::new(),
            steps: 0,
            term: 0,
            leader: None,
            resume: 0,
            arrivals: vec![0; usize::try_from(around.servers * around.servers)?],
        };
        let boot = PersistentState::bootstrap(Membership::of(1..=around.servers));
        for id in 1..=around.servers {
            let raft = world.raft(id, &boot)?;
            world.servers.push(Server {
                raft: Some(raft),
                disk: None,
                life: 0,
                paused_until: 0,
            });
        }
        Ok(world)
    }

    fn raft(&mut self, id: NodeId, boot: &PersistentState) -> Result<Raft> {
        let plain = self.around.plain;
        // The same seed gives the same times.
        let seed = if self.around.equal {
            1
        } else {
            self.rng.next()
        };
        let options = Options {
            election_timeout: self.timeout,
            heartbeat_interval: (self.timeout / 5).max(1),
            pre_vote: !plain,
            check_quorum: !plain,
            ..Options::new(id, seed)
        };
        Ok(Raft::new(options, boot, self.now)?)
    }

    /// Handles the next event. Returns the time until it occurred.
    pub(crate) fn step(&mut self) -> Result<u64> {
        let before = self.now;
        let tick = (0..self.servers.len()).filter_map(|place| {
            let server = &self.servers[place];
            let deadline = server.raft.as_ref()?.next_deadline();
            Some((deadline.max(server.paused_until).max(self.now), place))
        });
        let tick = tick.min();
        let event = self.events.peek().map(|Reverse(event)| event.at);
        match (tick, event) {
            (Some((at, place)), event) if event.is_none_or(|event| at < event) => {
                self.now = at;
                if let Some(raft) = &mut self.servers[place].raft {
                    raft.tick(at);
                    self.settle(place);
                }
            }
            _ => {
                if let Some(Reverse(event)) = self.events.pop() {
                    self.now = event.at.max(before);
                    self.happen(event)?;
                }
            }
        }
        Ok(self.now - before)
    }

    fn happen(&mut self, mut event: Scheduled) -> Result<()> {
        let place = event.to;
        if matches!(event.event, Event::Restart) {
            return self.restart(place);
        }
        // Messages are delivered even after a restart, but the results of disk writes are not.
        let lives = event.life == self.servers[place].life;
        if self.servers[place].paused_until > self.now {
            event.at = self.servers[place].paused_until;
            self.events.push(Reverse(event));
            return Ok(());
        }
        let now = self.now;
        let Some(raft) = &mut self.servers[place].raft else {
            return Ok(());
        };
        match event.event {
            Event::Deliver(from, message) => raft.receive(now, from, message)?,
            Event::Stored(ticket) if lives => raft.stored(now, ticket),
            _ => return Ok(()),
        }
        self.settle(place);
        Ok(())
    }

    /// Pauses the leader, or the server after it, for this long.
    pub(crate) fn pause(&mut self, leader: bool, length: u64) {
        if let Some(place) = self.leader {
            let place = if leader {
                place
            } else {
                (place + 1) % self.servers.len()
            };
            self.servers[place].paused_until = self.now + length;
            self.resume = self.now + length;
        }
    }

    fn settle(&mut self, place: usize) {
        self.steps += 1;
        loop {
            let Some(raft) = &mut self.servers[place].raft else {
                return;
            };
            let (from, actions) = (raft.id(), raft.actions().collect::<Vec<_>>());
            if actions.is_empty() {
                break;
            }
            for action in actions {
                match action {
                    Action::Send { to, message } => {
                        if let Some(to) = usize::try_from(to).ok().and_then(|to| to.checked_sub(1))
                        {
                            self.send(place, to, Event::Deliver(from, message));
                        }
                    }
                    Action::Write(write) => {
                        self.schedule(self.around.disk, place, Event::Stored(write.ticket));
                    }
                    Action::Apply(entries) => self.apply(place, &entries),
                    // There are no reads, and logs are not compacted.
                    _ => {}
                }
            }
        }
        self.look(place);
    }

    fn apply(&mut self, place: usize, entries: &[Entry]) {
        if let (Some(raft), Some(last)) = (&mut self.servers[place].raft, entries.last()) {
            raft.applied(self.now, last.at.index);
        }
    }

    /// As in a single stream: a slow message delays the following ones.
    fn send(&mut self, from: usize, to: usize, event: Event) {
        let arrives = self.now + self.network();
        let link = from * self.servers.len() + to;
        self.arrivals[link] = arrives.max(self.arrivals[link]);
        self.schedule(self.arrivals[link] - self.now, to, event);
    }

    /// Delay of a message.
    pub(crate) fn network(&mut self) -> u64 {
        let around = self.around;
        if self.rng.below(around.slow_one_in) == 0 {
            around.delay + self.rng.exponential(around.slow)
        } else {
            around.delay + self.rng.exponential(around.jitter)
        }
    }

    fn schedule(&mut self, after: u64, to: usize, event: Event) {
        self.order += 1;
        self.events.push(Reverse(Scheduled {
            at: self.now + after,
            order: self.order,
            to,
            life: self.servers[to].life,
            event,
        }));
    }

    /// Updates the current leader after an event at server `place`.
    fn look(&mut self, place: usize) {
        let Some(raft) = &self.servers[place].raft else {
            return;
        };
        if raft.term() > self.term {
            self.term = raft.term();
            self.leader = None;
        }
        let leads = raft.role() == StateRole::Leader
            && raft.term() == self.term
            && raft.log().term(raft.commit()) == Some(self.term);
        if leads {
            self.leader = Some(place);
        } else if self.leader == Some(place) {
            self.leader = None;
        }
    }

    /// Crashes the leader, which loses everything that is not on its disk, and restarts it later.
    pub(crate) fn crash_leader(&mut self) {
        if let Some(place) = self.leader.take() {
            self.crash(place);
        }
    }

    /// Sends a command to the leader. Returns its index.
    pub(crate) fn propose(&mut self) -> Result<Option<Index>> {
        let (Some(place), now) = (self.leader, self.now) else {
            return Ok(None);
        };
        let Some(raft) = &mut self.servers[place].raft else {
            return Ok(None);
        };
        raft.propose(now, [Arc::from(&b"command"[..])])?;
        let index = raft.log().last().index;
        self.settle(place);
        Ok(Some(index))
    }

    /// For each running server: the commit index that it knows, and the one that its disk contains.
    pub(crate) fn known(&self) -> Vec<Option<(Index, Index)>> {
        let known = |raft: &Raft| (raft.commit(), raft.log().durable());
        let servers = self.servers.iter();
        servers
            .map(|server| server.raft.as_ref().map(known))
            .collect()
    }

    pub(crate) fn crash(&mut self, place: usize) {
        let server = &mut self.servers[place];
        server.life += 1;
        server.disk = server.raft.take().map(|raft| disk(&raft));
        self.schedule(self.around.restart, place, Event::Restart);
    }

    fn restart(&mut self, place: usize) -> Result<()> {
        if let Some(boot) = self.servers[place].disk.take() {
            let id = u64::try_from(place)? + 1;
            self.servers[place].raft = Some(self.raft(id, &boot)?);
        }
        Ok(())
    }
}

/// Keeps votes and terms that have not been written yet as well: this only makes the server more
/// careful than necessary.
fn disk(raft: &Raft) -> PersistentState {
    let log = raft.log();
    let durable = 1..=log.durable();
    PersistentState {
        hard_state: HardState {
            ..raft.hard_state()
        },
        snapshot: log.snapshot().clone(),
        entries: durable
            .filter_map(|index| log.entry(index).cloned())
            .collect(),
        beyond: EntriesAfterGap::new(),
    }
}
