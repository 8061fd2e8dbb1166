//! The state of a cluster, and its possible events.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};

use smallvec::SmallVec;

use super::event::{Contents, Event, Packet};
use super::server::{Effects, Server};
use super::{Bounds, Scope, hash, rules};
use crate::error::ProposeError;
use crate::{Entry, Index, NodeId, ReadMode, Term};

/// The state of the model. It consists of the servers, the messages in the network, and the history
/// that the safety rules check.
#[derive(Clone, Debug)]
pub struct State {
    pub(super) scope: Arc<Scope>,
    pub(super) servers: SmallVec<Arc<HashedServer>, 4>,
    /// The messages in the network, sorted by hash. In an ordered network, they are sorted by link,
    /// and then by age.
    network: Arc<Vec<Arc<Packet>>>,
    pub(super) history: Arc<History>,
    counts: EventCounts,
    violation: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    pub(super) leaders: BTreeMap<Term, NodeId>,
    pub(super) committed: Vec<Entry>,
    /// The cluster's commit index at the start of each read.
    commit_at_read: Vec<Index>,
}

/// Counts of the events so far, to compare with the bounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct EventCounts {
    elections: u64,
    commands: u64,
    reads: u64,
    heartbeats: u64,
    crashes: u64,
    changes: usize,
    snapshots: u64,
    /// Number of servers that have stood for election.
    candidates: u64,
}

/// A server's state and its cached hash, which many cluster states can share.
#[derive(Debug)]
pub(super) struct HashedServer {
    pub(super) server: Server,
    hash: u64,
}

/// The effect of an event on one server. It does not depend on the state of the other servers.
#[derive(Debug)]
pub(super) struct Step {
    after: Arc<HashedServer>,
    sent: Vec<Arc<Packet>>,
    reads: Vec<(u64, Index)>,
    violation: Option<String>,
    /// Whether the leader has refused a membership change for now. The operator will ask again.
    is_postponed: bool,
}

impl State {
    /// Creates the initial state of `scope`.
    ///
    /// # Panics
    ///
    /// If the scope has a witness, or a server whose ID is 0 or above [`Scope::SERVERS_MAX`].
    pub fn new(scope: impl Into<Scope>) -> Self {
        let scope = scope.into();
        assert!(
            scope.changes.iter().all(|it| it.witnesses.is_empty()),
            "the model has no witnesses: use voters and learners"
        );
        let server = |id| Arc::new(HashedServer::new(Server::new(id, &scope)));
        let mut state = Self {
            servers: (1..=scope.servers()).map(server).collect(),
            network: Arc::default(),
            history: Arc::default(),
            counts: EventCounts::default(),
            violation: None,
            scope: Arc::new(scope),
        };
        if !state.scope.changes.is_empty() {
            // A change names servers, so they are not interchangeable, and any may stand first.
            state.counts.candidates = Scope::SERVERS_MAX;
        }
        match state.scope.elected {
            true => state.after_first_election(),
            false => state,
        }
    }

    /// Elects server 1 without faults, and delivers all messages. This counts towards no bound but
    /// the terms, and a planted bug takes effect only afterwards.
    fn after_first_election(mut self) -> Self {
        let scope = self.scope.clone();
        let bounds = Bounds {
            elections: u64::MAX,
            heartbeats: 0,
            late_disks: false,
            ..scope.bounds
        };
        self.scope = Arc::new(Scope {
            ordered: true,
            ..bounds.into()
        });
        #[cfg(feature = "mutation")]
        self.set_mutation(None);
        let mut next = self.after(&Event::Timeout(1));
        while let Some(state) = next.take().filter(|_| self.check().is_ok()) {
            self = state;
            let mut deliveries = self.network.iter().cloned().map(Event::Deliver);
            next = deliveries.find_map(|event| self.after(&event));
        }
        #[cfg(feature = "mutation")]
        self.set_mutation(scope.bounds.mutation);
        Self {
            scope,
            network: Arc::default(),
            ..self
        }
    }

    #[cfg(feature = "mutation")]
    fn set_mutation(&mut self, mutation: Option<crate::mutation::Mutation>) {
        for hashed in &mut self.servers {
            let mut server = hashed.server.clone();
            server.raft.options.mutation = mutation;
            *hashed = Arc::new(HashedServer::new(server));
        }
    }

    /// Returns all possible events.
    pub fn events(&self) -> Vec<Event> {
        let mut events: Vec<_> = self.network.iter().cloned().map(Event::Deliver).collect();
        for hashed in &self.servers {
            self.events_of(&hashed.server, &mut events);
        }
        events
    }

    fn events_of(&self, server: &Server, events: &mut Vec<Event>) {
        let (bounds, counts, id) = (&self.scope.bounds, &self.counts, server.raft.id());
        if !server.pending_writes.is_empty() {
            events.push(Event::Stored(id));
        }
        if server.is_leader() {
            if counts.heartbeats < bounds.heartbeats {
                events.push(Event::Timeout(id));
            }
            // A leader that is being removed takes no commands.
            if counts.commands < bounds.commands && server.raft.log().membership().is_voter(id) {
                events.push(Event::Propose(id));
            }
            if let Some(target) = self.scope.changes.get(counts.changes) {
                events.push(Event::request(
                    id,
                    Contents::ChangeMembership(target.clone()),
                ));
            }
            if counts.reads < bounds.reads {
                let number = counts.reads;
                events.push(Event::Read { id, number });
            }
        } else if server.raft.term() < bounds.terms
            && counts.elections < bounds.elections
            && server.raft.may_campaign()
            // Symmetry reduction: servers become candidates in the order of their IDs.
            && id <= counts.candidates + 1
        {
            events.push(Event::Timeout(id));
        }
        if counts.snapshots < self.scope.snapshots && server.can_take_snapshot() {
            events.push(Event::request(id, Contents::TakeSnapshot));
        }
        if counts.crashes < bounds.crashes {
            events.extend((0..=server.pending_writes.len()).map(|kept| Event::Crash { id, kept }));
        }
    }

    /// Returns the state after `event`, or `None` if the event changes nothing.
    pub fn after(&self, event: &Event) -> Option<Self> {
        let hashed = self.hashed_server(event.server());
        self.apply_step(event, &hashed.step(event, self.scope.bounds))
    }

    /// Returns the cache key for [`HashedServer::step`]: the hashes of the server and the event.
    pub(super) fn step_key(&self, event: &Event) -> (u64, u64) {
        (self.hashed_server(event.server()).hash, event.hash())
    }

    pub(super) fn hashed_server(&self, id: NodeId) -> &Arc<HashedServer> {
        &self.servers[server_index(id)]
    }

    /// Returns the state after `event`, given `step`, the event's precomputed effect on its server.
    pub(super) fn apply_step(&self, event: &Event, step: &Step) -> Option<Self> {
        if step.is_postponed {
            return None;
        }
        let id = event.server();
        let counts = self.counts.with_event(
            event,
            self.hashed_server(id).server.is_leader(),
            &self.scope.bounds,
        );
        let changed = step.after.hash != self.hashed_server(id).hash;
        let has_no_output = step.reads.is_empty() && step.violation.is_none();
        if has_no_output
            && !changed
            && counts == self.counts
            && step.sent.iter().all(|it| !self.is_new(it))
        {
            return None;
        }
        let mut next = self.clone();
        next.counts = counts;
        next.servers[server_index(id)] = step.after.clone();
        if let Event::Deliver(packet) = event
            && self.scope.ordered
        {
            next.drop_messages_up_to(packet);
        }
        for packet in &step.sent {
            next.send(packet);
        }
        next.violation = step
            .violation
            .clone()
            .or_else(|| self.find_stale_read(&step.reads));
        next.drop_obsolete_messages(id);
        next.record_history(event, &step.after.server);
        Some(next)
    }

    fn find_stale_read(&self, reads: &[(u64, Index)]) -> Option<String> {
        let commit_at_read = |number| {
            let slot = usize::try_from(number).unwrap_or(usize::MAX);
            self.history.commit_at_read.get(slot).copied().unwrap_or(0)
        };
        let stale = reads
            .iter()
            .find(|(number, index)| *index < commit_at_read(*number));
        stale.map(|(number, index)| format!("stale read: read {number} is served at {index}"))
    }

    fn is_new(&self, packet: &Packet) -> bool {
        self.slot_for(packet).is_some()
    }

    fn send(&mut self, packet: &Arc<Packet>) {
        if let Some(slot) = self.slot_for(packet) {
            Arc::make_mut(&mut self.network).insert(slot, packet.clone());
        }
    }

    /// Returns the place of a sent message in the network, or `None` if it would add nothing.
    fn slot_for(&self, packet: &Packet) -> Option<usize> {
        let network = &self.network;
        let slot = match self.scope.ordered {
            true => network.partition_point(|it| it.link() <= packet.link()),
            false => network
                .binary_search_by_key(&packet.hash, |it| it.hash)
                .err()?,
        };
        self.may_accept(packet).then_some(slot)
    }

    /// Removes a delivered message from an ordered network. The older ones on its link are lost.
    fn drop_messages_up_to(&mut self, packet: &Packet) {
        if let Some(slot) = self.network.iter().position(|it| it.hash == packet.hash) {
            let oldest = self.network.partition_point(|it| it.link() < packet.link());
            Arc::make_mut(&mut self.network).drain(oldest..=slot);
        }
    }

    fn may_accept(&self, packet: &Packet) -> bool {
        let server = &self.hashed_server(packet.to).server;
        matches!(&packet.contents, Contents::Message(message) if server.may_accept(message))
    }

    /// Drops the messages that server `changed` will ignore from now on.
    fn drop_obsolete_messages(&mut self, changed: NodeId) {
        let is_obsolete = |packet: &Arc<Packet>| packet.to == changed && !self.may_accept(packet);
        if self.network.iter().any(is_obsolete) {
            let live = self.network.iter().filter(|packet| !is_obsolete(packet));
            self.network = Arc::new(live.cloned().collect());
        }
    }

    fn record_history(&mut self, event: &Event, server: &Server) {
        let (raft, committed) = (&server.raft, self.history.committed_index());
        if server.is_leader() && !self.history.leaders.contains_key(&raft.term()) {
            let history = Arc::make_mut(&mut self.history);
            history.leaders.insert(raft.term(), raft.id());
        }
        if raft.commit() > committed {
            let new = (committed + 1..=raft.commit()).filter_map(|index| raft.log().entry(index));
            Arc::make_mut(&mut self.history)
                .committed
                .extend(new.cloned());
        }
        if matches!(event, Event::Read { .. }) {
            Arc::make_mut(&mut self.history)
                .commit_at_read
                .push(committed);
        }
    }

    /// Checks the safety rules.
    ///
    /// These include the properties in figure 3 of the Raft paper: Election Safety, Leader
    /// Append-Only, Log Matching, Leader Completeness and State Machine Safety. In addition, a
    /// server may send only votes and acknowledgements that are durable, committed entries must be
    /// on a majority of the voters' disks, and no read may be stale. Each state machine and each
    /// snapshot must hold the result of the committed entries up to its index.
    ///
    /// # Errors
    ///
    /// Returns a description of the violated rule and the server involved.
    pub fn check(&self) -> Result<(), String> {
        match &self.violation {
            Some(violation) => Err(violation.clone()),
            None => rules::check(self),
        }
    }

    /// Returns the latest term that had a leader, and the number of committed entries.
    pub fn progress(&self) -> (Term, usize) {
        let latest = self.history.leaders.last_key_value();
        (
            latest.map_or(0, |(term, _)| *term),
            self.history.committed.len(),
        )
    }
}

fn server_index(id: NodeId) -> usize {
    usize::try_from(id - 1).unwrap_or(usize::MAX)
}

/// The hash includes the history that the rules check, because violations depend on it.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for hashed in &self.servers {
            hasher.write_u64(hashed.hash);
        }
        for packet in &*self.network {
            hasher.write_u64(packet.hash);
        }
        (&self.history, self.counts, &self.violation).hash(hasher);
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

impl EventCounts {
    fn with_event(mut self, event: &Event, is_leader: bool, bounds: &Bounds) -> Self {
        match event {
            Event::Timeout(_) if is_leader => self.heartbeats += 1,
            Event::Timeout(id) => {
                self.candidates = self.candidates.max(*id);
                // If elections are unbounded, counting them would only split equivalent states.
                self.elections += u64::from(bounds.elections < u64::MAX);
            }
            Event::Propose(_) => self.commands += 1,
            Event::Read { .. } => self.reads += 1,
            Event::Crash { .. } => self.crashes += 1,
            Event::Deliver(packet) => match packet.contents {
                Contents::Message(_) => {}
                Contents::ChangeMembership(_) => self.changes += 1,
                Contents::TakeSnapshot => self.snapshots += 1,
            },
            Event::Stored(_) => {}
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
        let result = apply_event(event, &mut server, bounds);
        let is_postponed = result == Ok(false);
        let mut violation = result.err();
        let Effects {
            sent,
            reads,
            sent_before_durable,
        } = server.process_actions(bounds);
        if sent_before_durable {
            let id = event.server();
            violation = Some(format!("server S{id} promises what is not on its disk"));
        }
        let crashed = matches!(event, Event::Crash { .. });
        violation = violation.or_else(|| rules::append_only(&self.server, &server, crashed).err());
        Step {
            after: Arc::new(Self::new(server)),
            sent,
            reads,
            violation,
            is_postponed,
        }
    }
}

/// Returns whether the server has accepted the event, or else the rule that it has violated.
fn apply_event(event: &Event, server: &mut Server, bounds: Bounds) -> Result<bool, String> {
    match event {
        Event::Timeout(_) => server.raft.tick(0),
        Event::Stored(_) => server.write_next(),
        Event::Propose(_) => {
            let result = server.raft.propose(0, [Arc::from([7])]);
            result.map_err(|error| format!("a leader refuses a command: {error}"))?;
        }
        Event::Read { number, .. } => {
            let result = server.raft.read(0, *number, ReadMode::Quorum);
            result.map_err(|error| format!("a leader refuses a read: {error}"))?;
        }
        Event::Crash { kept, .. } => server.crash(*kept, bounds),
        Event::Deliver(packet) => match &packet.contents {
            Contents::Message(message) => {
                let result = server.raft.receive(0, packet.from, message.clone());
                result.map_err(|error| format!("server S{} finds fault: {error}", packet.to))?;
            }
            Contents::ChangeMembership(target) => match server.raft.change_membership(0, target) {
                Ok(_) => {}
                Err(ProposeError::ChangePending | ProposeError::Transferring) => return Ok(false),
                Err(error) => return Err(format!("a leader refuses a change: {error}")),
            },
            Contents::TakeSnapshot => server.take_snapshot(),
        },
    }
    Ok(true)
}
