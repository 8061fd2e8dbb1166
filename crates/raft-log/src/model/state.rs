//! The state of a cluster, and its possible events.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::hash::DefaultHasher;

use super::Bounds;
use super::rules;
use super::server::{Effects, SERVERS, Server};
use crate::{Body, Entry, Index, Message, NodeId, Position, ReadMode, Term};

/// Three servers, the messages in the network, and the past events that the rules refer to.
#[derive(Clone, Debug)]
pub struct State {
    bounds: Bounds,
    pub(super) servers: [Arc<HashedServer>; 3],
    /// The messages in the network, sorted by hash.
    network: Arc<Vec<Arc<Packet>>>,
    pub(super) past: Arc<History>,
    used: Used,
    broken: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    pub(super) leaders: BTreeMap<Term, NodeId>,
    pub(super) committed: Vec<Entry>,
    /// The committed entries at the time of each read's request.
    asked_at: Vec<Index>,
}

/// Counts of the events so far, to compare with the bounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Used {
    elections: u64,
    commands: u64,
    reads: u64,
    heartbeats: u64,
    crashes: u64,
    /// Number of servers that have stood for election.
    candidates: u64,
}

/// A server with its hash, which is computed once for all states that contain it.
#[derive(Debug)]
pub(super) struct HashedServer {
    pub(super) server: Server,
    hash: u64,
}

/// A message with its sender and receiver.
#[derive(Debug, PartialEq, Eq)]
pub struct Packet {
    from: NodeId,
    to: NodeId,
    pub(super) message: Message,
    hash: u64,
}

impl Packet {
    pub(super) fn new(from: NodeId, to: NodeId, message: Message) -> Self {
        let hash = hash(&(from, to, &message));
        Self {
            from,
            to,
            message,
            hash,
        }
    }
}

/// An event at one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The server's timer expires: a leader sends heartbeats, others stand for election.
    Timeout(NodeId),
    /// A message arrives.
    Deliver(Arc<Packet>),
    /// The server's oldest write is complete.
    Stored(NodeId),
    /// A client sends a command to this leader.
    Propose(NodeId),
    /// A client requests a read from this leader.
    Read {
        /// The leader that receives the read.
        id: NodeId,
        /// The ID of the read.
        number: u64,
    },
    /// The server stops and restarts.
    Crash {
        /// The server that crashes.
        id: NodeId,
        /// Number of writes in progress that reach the disk before the crash.
        kept: usize,
    },
}

/// The effect of an event on its server, independent of the others.
#[derive(Debug)]
pub(super) struct Step {
    after: Arc<HashedServer>,
    sent: Vec<Arc<Packet>>,
    reads: Vec<(u64, Index)>,
    broken: Option<String>,
}

impl State {
    /// The initial state: all disks are empty, and there is no leader.
    pub fn new(bounds: Bounds) -> Self {
        let server = |id| Arc::new(HashedServer::new(Server::new(id, bounds)));
        Self {
            bounds,
            servers: [1, 2, SERVERS].map(server),
            network: Arc::default(),
            past: Arc::default(),
            used: Used::default(),
            broken: None,
        }
    }

    /// All possible events.
    pub fn events(&self) -> Vec<Event> {
        let mut events: Vec<_> = self.network.iter().cloned().map(Event::Deliver).collect();
        for known in &self.servers {
            self.events_of(&known.server, &mut events);
        }
        events
    }

    fn events_of(&self, server: &Server, events: &mut Vec<Event>) {
        let (bounds, used, id) = (&self.bounds, &self.used, server.raft.id());
        if !server.writing.is_empty() {
            events.push(Event::Stored(id));
        }
        if server.leads() {
            if used.heartbeats < bounds.heartbeats {
                events.push(Event::Timeout(id));
            }
            if used.commands < bounds.commands {
                events.push(Event::Propose(id));
            }
            if used.reads < bounds.reads {
                let number = used.reads;
                events.push(Event::Read { id, number });
            }
        } else if server.raft.term() < bounds.terms
            && used.elections < bounds.elections
            && id <= used.candidates + 1
        {
            events.push(Event::Timeout(id));
        }
        if used.crashes < bounds.crashes {
            events.extend((0..=server.writing.len()).map(|kept| Event::Crash { id, kept }));
        }
    }

    /// The state after an event; `None` if nothing changes.
    pub fn after(&self, event: &Event) -> Option<Self> {
        let known = self.known(event.server());
        self.with(event, &known.step(event, self.bounds))
    }

    /// Identifies everything that [`step`](Known::step) depends on.
    pub(super) fn cause(&self, event: &Event) -> (u64, u64) {
        (self.known(event.server()).hash, event.hash())
    }

    pub(super) fn known(&self, id: NodeId) -> &Arc<HashedServer> {
        &self.servers[server_index(id)]
    }

    /// The state after `event`, whose effect on its server is `step`.
    pub(super) fn with(&self, event: &Event, step: &Step) -> Option<Self> {
        let id = event.server();
        let used = self
            .used
            .and(event, self.known(id).server.leads(), &self.bounds);
        let changed = step.after.hash != self.known(id).hash;
        let quiet = step.reads.is_empty() && step.broken.is_none();
        if quiet && !changed && used == self.used && step.sent.iter().all(|it| !self.is_new(it)) {
            return None;
        }
        let mut next = self.clone();
        next.used = used;
        next.servers[server_index(id)] = step.after.clone();
        for packet in &step.sent {
            next.send(packet);
        }
        next.broken = step.broken.clone().or_else(|| self.stale(&step.reads));
        next.drop_obsolete_messages(id);
        next.record_history(event, &step.after.server);
        Some(next)
    }

    fn stale(&self, reads: &[(u64, Index)]) -> Option<String> {
        let asked_at = |number| {
            let place = usize::try_from(number).unwrap_or(usize::MAX);
            self.past.asked_at.get(place).copied().unwrap_or(0)
        };
        let stale = reads
            .iter()
            .find(|(number, index)| *index < asked_at(*number));
        stale.map(|(number, index)| format!("stale read: read {number} is served at {index}"))
    }

    fn is_new(&self, packet: &Packet) -> bool {
        let network = &self.network;
        let found = network.binary_search_by_key(&packet.hash, |packet| packet.hash);
        found.is_err() && self.may_accept(packet)
    }

    fn send(&mut self, packet: &Arc<Packet>) {
        let network = &self.network;
        let found = network.binary_search_by_key(&packet.hash, |packet| packet.hash);
        if let Err(place) = found
            && self.may_accept(packet)
        {
            Arc::make_mut(&mut self.network).insert(place, packet.clone());
        }
    }

    fn may_accept(&self, packet: &Packet) -> bool {
        self.known(packet.to).server.may_accept(&packet.message)
    }

    /// Drops messages that a changed server will always ignore.
    fn drop_obsolete_messages(&mut self, changed: NodeId) {
        let dead = |packet: &Arc<Packet>| packet.to == changed && !self.may_accept(packet);
        if self.network.iter().any(dead) {
            let live = self.network.iter().filter(|packet| !dead(packet));
            self.network = Arc::new(live.cloned().collect());
        }
    }

    fn record_history(&mut self, event: &Event, server: &Server) {
        let (raft, committed) = (&server.raft, self.past.committed_index());
        if server.leads() && !self.past.leaders.contains_key(&raft.term()) {
            let past = Arc::make_mut(&mut self.past);
            past.leaders.insert(raft.term(), raft.id());
        }
        if raft.commit() > committed {
            let new = (committed + 1..=raft.commit()).filter_map(|index| raft.log().entry(index));
            Arc::make_mut(&mut self.past).committed.extend(new.cloned());
        }
        if matches!(event, Event::Read { .. }) {
            Arc::make_mut(&mut self.past).asked_at.push(committed);
        }
    }

    /// Election safety, leader append-only, log matching, leader completeness and state machine
    /// safety (figure 3); promises are only made about data on disk; committed entries are on a
    /// majority of disks; no stale read.
    ///
    /// # Errors
    ///
    /// The violated rule, and the server.
    pub fn check(&self) -> Result<(), String> {
        match &self.broken {
            Some(broken) => Err(broken.clone()),
            None => rules::check(self),
        }
    }

    /// The progress of the cluster: the latest term that had a leader, and the number of committed
    /// entries.
    pub fn reached(&self) -> (Term, usize) {
        let latest = self.past.leaders.last_key_value();
        (
            latest.map_or(0, |(term, _)| *term),
            self.past.committed.len(),
        )
    }
}

fn server_index(id: NodeId) -> usize {
    usize::try_from(id - 1).unwrap_or(usize::MAX)
}

/// The hash includes the history that the rules check, because violations depend on it.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for known in &self.servers {
            hasher.write_u64(known.hash);
        }
        for packet in &*self.network {
            hasher.write_u64(packet.hash);
        }
        (&self.past, self.used, &self.broken).hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        hash(self) == hash(other)
    }
}

impl Eq for State {}

impl History {
    fn committed_index(&self) -> Index {
        self.committed.last().map_or(0, |entry| entry.at.index)
    }
}

impl Used {
    fn and(mut self, event: &Event, leads: bool, bounds: &Bounds) -> Self {
        match event {
            Event::Timeout(_) if leads => self.heartbeats += 1,
            Event::Timeout(id) => {
                self.candidates = self.candidates.max(*id);
                // Without a bound, counting would only distinguish equal states.
                self.elections += u64::from(bounds.elections < u64::MAX);
            }
            Event::Propose(_) => self.commands += 1,
            Event::Read { .. } => self.reads += 1,
            Event::Crash { .. } => self.crashes += 1,
            Event::Deliver(_) | Event::Stored(_) => {}
        }
        self
    }
}

impl HashedServer {
    fn new(server: Server) -> Self {
        let hash = hash(&server);
        Self { server, hash }
    }

    pub(super) fn step(&self, event: &Event, bounds: Bounds) -> Step {
        let mut server = self.server.clone();
        let mut broken = apply_event(event, &mut server, bounds).err();
        let Effects {
            sent,
            reads,
            sent_before_durable,
        } = server.process_actions(bounds);
        if sent_before_durable {
            let id = event.server();
            broken = Some(format!("server S{id} promises what is not on its disk"));
        }
        let crashed = matches!(event, Event::Crash { .. });
        broken = broken.or_else(|| rules::append_only(&self.server, &server, crashed).err());
        Step {
            after: Arc::new(Self::new(server)),
            sent,
            reads,
            broken,
        }
    }
}

fn apply_event(event: &Event, server: &mut Server, bounds: Bounds) -> Result<(), String> {
    match event {
        Event::Timeout(_) => server.raft.tick(0),
        Event::Stored(_) => server.write_next(),
        Event::Propose(_) => {
            let taken = server.raft.propose(0, [Arc::from([7])]);
            taken.map_err(|error| format!("a leader refuses a command: {error}"))?;
        }
        Event::Read { number, .. } => {
            let taken = server.raft.read(0, *number, ReadMode::Quorum);
            taken.map_err(|error| format!("a leader refuses a read: {error}"))?;
        }
        Event::Crash { kept, .. } => server.crash(*kept, bounds),
        Event::Deliver(packet) => {
            let heard = server.raft.receive(0, packet.from, packet.message.clone());
            heard.map_err(|error| format!("server S{} finds fault: {error}", packet.to))?;
        }
    }
    Ok(())
}

impl Event {
    /// The server at which the event happens.
    pub fn server(&self) -> NodeId {
        match self {
            Self::Timeout(id) | Self::Stored(id) | Self::Propose(id) => *id,
            Self::Read { id, .. } | Self::Crash { id, .. } => *id,
            Self::Deliver(packet) => packet.to,
        }
    }

    fn hash(&self) -> u64 {
        match self {
            Self::Timeout(_) => 0,
            Self::Stored(_) => 1,
            Self::Propose(_) => 2,
            Self::Read { number, .. } => 256 + number,
            Self::Crash { kept, .. } => 512 + u64::try_from(*kept).unwrap_or(u64::MAX),
            Self::Deliver(packet) => packet.hash,
        }
    }
}

/// Describes the event in a sentence, in which the servers are called S1, S2 and S3.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Timeout(id) => write!(f, "S{id} times out"),
            Self::Deliver(packet) => {
                let Packet {
                    from, to, message, ..
                } = &**packet;
                write!(
                    f,
                    "{} (term {})",
                    describe_message(*from, *to, &message.body),
                    message.term
                )
            }
            Self::Stored(id) => write!(f, "S{id} has a write on disk"),
            Self::Propose(id) => write!(f, "S{id} is sent a command"),
            Self::Read { id, .. } => write!(f, "S{id} is asked for a read"),
            Self::Crash { id, kept } => {
                write!(f, "S{id} crashes, {kept} more writes are on its disk")
            }
        }
    }
}

/// Describes the delivery of a message, for a trace.
fn describe_message(from: NodeId, to: NodeId, body: &Body) -> String {
    let (from, to) = (format!("S{from}"), format!("S{to}"));
    match body {
        Body::RequestVote { pre, last, .. } => {
            let asks = match pre {
                true => "whether it would vote for it",
                false => "to vote for it",
            };
            let log = match (last.index, last.term) {
                (0, _) => "log is empty".to_owned(),
                // No entry has term 0: the mutation `VoteForAnyLog` sends its commit index in this
                // form.
                (index, 0) => format!("commit index is {index}"),
                _ => format!("log ends with {}", entry_at(*last)),
            };
            format!("{from} asks {to} {asks}; its {log}")
        }
        Body::Vote { pre, granted } => {
            let votes = match (pre, granted) {
                (false, true) => "votes",
                (false, false) => "does not vote",
                (true, true) => "would vote",
                (true, false) => "would not vote",
            };
            format!("{from} {votes} for {to}")
        }
        Body::Append { prev, entries, .. } => match &entries[..] {
            [] => format!("{from} asks whether {to} has {}", entry_at(*prev)),
            [one] => format!("{from} sends {to} {}", entry_at(one.at)),
            [first, .., last] => format!(
                "{from} sends {to} {} to {}",
                entry_at(first.at),
                entry_at(last.at)
            ),
        },
        Body::Committed { index, .. } => format!("{from} tells {to} that {index} is committed"),
        Body::Appended { index } => format!("{from} tells {to} that it has entry {index}"),
        Body::Rejected { prev, .. } => format!("{from} tells {to} that it lacks entry {prev}"),
        Body::Heartbeat { .. } => format!("{from} tells {to} that it still leads"),
        other => format!("{from} to {to}: {other:?}"),
    }
}

fn entry_at(at: Position) -> String {
    format!("entry {} of term {}", at.index, at.term)
}

fn hash(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
