//! Clusters that run a script, message by message.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft_log::{
    Action, Body, EntriesAfterGap, HardState, Membership, Message, NodeId, Options,
    PersistentState, Position, ProposeError, Raft, Snapshot,
};

use super::changes::changed;
use super::compare::compare;
use super::reference::Reference;
use super::script::{Script, Step, number};
use super::server::{Server, TICK, Threads};

/// Our servers next to etcd's.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) servers: BTreeMap<NodeId, Server>,
    network: VecDeque<(NodeId, NodeId, Message)>,
    /// Commands that our servers reject and etcd's accept.
    pub(crate) refused: BTreeSet<String>,
    /// The membership changes, so the number of entries differs.
    pub(crate) changes: bool,
    /// etcd stays joint until told to leave; our servers leave by themselves.
    pub(crate) held: bool,
    /// A leader that had to leave is gone by now, so the rest of the script is about a different
    /// cluster.
    parted: bool,
}

/// Runs a script; returns the first difference and its position.
pub(crate) fn run(script: &Script) -> Result<(), String> {
    let (mut cluster, mut reference) = (Cluster::default(), Reference::default());
    for step in &script.steps {
        let at = format!("{}:{} {}", script.name, step.line, step.command);
        let play = AssertUnwindSafe(|| {
            cluster.play(step);
            reference.hear(step);
            if step.command == "stabilize" && !cluster.parted {
                compare(&cluster, &reference, &step.numbers());
            }
            if step.command == "status" {
                cluster.compare_status(step);
            }
        });
        catch_unwind(play).map_err(|why| format!("{at}: {}", reason(&*why)))?;
        if cluster.parted {
            eprintln!(
                "{at}: the rest is not compared, for the leader that is to go is gone at once"
            );
            return Ok(());
        }
    }
    let end = AssertUnwindSafe(|| compare(&cluster, &reference, &[]));
    catch_unwind(end).map_err(|why| format!("{}: at the end: {}", script.name, reason(&*why)))
}

fn reason(panic: &dyn Any) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic")
}

impl Cluster {
    fn play(&mut self, step: &Step) {
        let ids = step.numbers();
        match step.command.as_str() {
            "add-nodes" => self.add(step),
            "campaign" => self.campaign(ids[0]),
            "compact" => self.with(ids[0], |server| server.compact(ids[1])),
            "deliver-msgs" => {
                let kind = step.values("type").map(|kind| kind[0].as_str());
                for id in ids {
                    self.deliver(id, |message| kind.is_none_or(|kind| is_a(message, kind)));
                }
                let dropped = step.values("drop").unwrap_or_default();
                let dropped: Vec<_> = dropped.iter().map(|id| number(id)).collect();
                self.network.retain(|(_, to, _)| !dropped.contains(to));
            }
            "process-ready" => {
                for id in ids {
                    self.ready(id);
                }
            }
            "process-append-thread" => {
                for id in ids {
                    self.with(id, |server| {
                        server.work(|threads| &mut threads.append);
                    });
                    self.send_answers(id);
                }
            }
            "process-apply-thread" => {
                for id in ids {
                    self.with(id, |server| {
                        server.work(|threads| &mut threads.apply);
                    });
                }
            }
            "send-snapshot" => self.send_snapshot(ids[0], ids[1]),
            "stabilize" => self.stabilize(&ids),
            "propose" => self.propose(step),
            "propose-conf-change" => self.change(step),
            "tick-heartbeat" => self.with(ids[0], Server::tick),
            "tick-election" => self.with(ids[0], |server| match server.ticks_left {
                Some(_) => (0..3).for_each(|_| server.tick()),
                None => server.wait(server.raft.next_deadline().saturating_sub(server.now)),
            }),
            "transfer-leadership" => {
                let id = |name| number(&step.values(name).expect("a server")[0]);
                self.with(id("from"), |server| {
                    let _ = server.raft.transfer(server.now, id("to"));
                });
            }
            "forget-leader" => self.with(ids[0], |server| server.raft.forget_leader()),
            "report-unreachable" => self.with(ids[0], |server| server.raft.unreachable(ids[1])),
            "set-randomized-election-timeout" => {
                let ticks = number(&step.values("timeout").expect("a timeout")[0]);
                self.with(ids[0], |server| server.ticks_left = Some(ticks));
            }
            // These commands only print etcd's state.
            "log-level" | "raft-log" | "raft-state" | "status" | "_breakpoint" => {}
            other => panic!("unknown command {other}"),
        }
    }

    fn add(&mut self, step: &Step) {
        let ids = |name| step.values(name).unwrap_or_default().iter();
        let mut membership = Membership::of(ids("voters").map(|id| number(id)));
        membership.learners = ids("learners").map(|id| number(id)).collect();
        let index = ids("index").next().map(|index| number(index));
        let content = ids("content").next().cloned().unwrap_or_default();
        let flag = |name| ids(name).next().is_some_and(|value| value == "true");
        for argument in &step.arguments[1..] {
            // Our leaders step down whatever the script says.
            let known = [
                "voters",
                "learners",
                "index",
                "content",
                "prevote",
                "checkquorum",
                "inflight",
                "step-down-on-removal",
                "async-storage-writes",
                "read-only",
                // Our servers reject some changes that etcd can be configured to accept, and have
                // no entries for a single change.
                "disable-conf-change-validation",
                "max-committed-size-per-ready",
            ];
            let known = known.contains(&argument.name.as_str());
            assert!(known, "unknown argument {}", argument.name);
        }
        for _ in 0..number(&step.arguments[0].name) {
            let id = u64::try_from(self.servers.len()).unwrap() + 1;
            let options = Options {
                election_timeout: 3 * TICK,
                heartbeat_interval: TICK,
                pre_vote: flag("prevote"),
                check_quorum: flag("checkquorum"),
                in_flight: ids("inflight")
                    .next()
                    .map_or(256, |count| count.parse().expect("a number")),
                lease_drift_percent: ids("read-only").next().map(|_| 10),
                ..Options::new(id, id)
            };
            let mut state = BTreeMap::new();
            let boot = match index {
                Some(index) => {
                    let last = Position { term: 1, index };
                    let data = Arc::from(content.as_bytes());
                    state.insert(index, content.clone().into_bytes());
                    PersistentState {
                        hard_state: HardState::default(),
                        snapshot: Snapshot::new(last, Arc::new(membership.clone()), data),
                        entries: Vec::new(),
                        applied: index,
                        beyond: EntriesAfterGap::new(),
                    }
                }
                None => PersistentState::joining(),
            };
            let server = Server {
                // With leases, a server that has just started does not vote at once.
                now: options.lease_drift_percent.map_or(0, |_| 3 * TICK),
                raft: Raft::new(options, &boot, 0).expect("a server"),
                state,
                to_do: VecDeque::new(),
                threads: flag("async-storage-writes").then(Threads::default),
                ticks_left: None,
            };
            self.servers.insert(id, server);
        }
    }

    /// A deviation: a vote counts once it is on disk, including the server's own. etcd's only voter
    /// leads at once.
    fn campaign(&mut self, id: NodeId) {
        self.with(id, |server| server.raft.campaign(server.now));
        let server = self.servers.get_mut(&id).expect("a server");
        let is_write = |action: &Action| matches!(action, Action::Write(_));
        while let Some(place) = server.to_do.iter().position(is_write) {
            let write = server.to_do.remove(place).expect("a write");
            server.act(write);
            server.to_do.extend(server.raft.actions());
        }
    }

    fn with(&mut self, id: NodeId, act: impl FnOnce(&mut Server)) {
        let server = self.servers.get_mut(&id).expect("a server");
        act(server);
        server.to_do.extend(server.raft.actions());
    }

    /// Carries out everything that a server requests; returns whether there was anything.
    fn ready(&mut self, id: NodeId) -> bool {
        let server = self.servers.get_mut(&id).expect("a server");
        let mut any = false;
        let (mut append, mut apply) = (Vec::new(), Vec::new());
        while let Some(action) = server.to_do.pop_front() {
            any = true;
            match action {
                Action::Send { to, message } => self.network.push_back((id, to, message)),
                Action::Write(_) if server.threads.is_some() => append.push(action),
                Action::Apply(_) if server.threads.is_some() => apply.push(action),
                action => server.act(action),
            }
            server.to_do.extend(server.raft.actions());
        }
        if let Some(threads) = &mut server.threads {
            threads
                .append
                .extend((!append.is_empty()).then_some(append));
            threads.apply.extend((!apply.is_empty()).then_some(apply));
        }
        any
    }

    /// Delivers the messages to a server that `wanted` selects; returns whether there were any.
    fn deliver(&mut self, id: NodeId, wanted: impl Fn(&Message) -> bool) -> bool {
        let all = mem::take(&mut self.network);
        let (now, later) = all
            .into_iter()
            .partition(|(_, to, message)| *to == id && wanted(message));
        self.network = later;
        let any = !VecDeque::is_empty(&now);
        for (from, _, message) in now {
            self.with(id, |server| {
                let heard = server.raft.receive(server.now, from, message);
                heard.expect("a message of a correct server");
            });
        }
        any
    }

    /// Returns whether a server waits for nothing, and no messages to it are in transit.
    pub(crate) fn is_idle(&self, id: NodeId) -> bool {
        let server = &self.servers[&id];
        let works = |threads: &Threads| !threads.append.is_empty() || !threads.apply.is_empty();
        server.to_do.is_empty()
            && !server.threads.as_ref().is_some_and(works)
            && self.network.iter().all(|(_, to, _)| *to != id)
    }

    fn stabilize(&mut self, ids: &[NodeId]) {
        let all: Vec<_> = self.servers.keys().copied().collect();
        let ids = if ids.is_empty() { &all } else { ids };
        for _ in 0..1_000 {
            let ready = ids.iter().filter(|id| self.ready(**id)).count();
            let heard = ids.iter().filter(|id| self.deliver(**id, |_| true));
            let heard = heard.count();
            let worked = ids.iter().filter(|id| self.work(**id)).count();
            if ready + heard + worked == 0 {
                return;
            }
        }
        panic!("there is no end to what happens");
    }

    /// Sends messages that waited only for the disk; etcd's threads send them by themselves.
    fn send_answers(&mut self, id: NodeId) {
        let server = self.servers.get_mut(&id).expect("a server");
        for action in mem::take(&mut server.to_do) {
            match action {
                Action::Send { to, message }
                    if matches!(message.body, Body::Vote { .. } | Body::Appended { .. }) =>
                {
                    self.network.push_back((id, to, message));
                }
                other => server.to_do.push_back(other),
            }
        }
    }

    /// Runs all pending work of a server's threads; returns whether there was any.
    fn work(&mut self, id: NodeId) -> bool {
        let mut any = false;
        self.with(id, |server| {
            while server.work(|threads| &mut threads.append)
                || server.work(|threads| &mut threads.apply)
            {
                any = true;
            }
        });
        any
    }

    /// Sends a snapshot as an application may.
    fn send_snapshot(&mut self, from: NodeId, to: NodeId) {
        let server = &self.servers[&from];
        let (&index, state) = server.state.last_key_value().expect("a state");
        let term = server.raft.log().term(index).expect("an entry");
        let membership = server.raft.log().membership().clone();
        let snapshot = Snapshot::new(Position { term, index }, membership, state[..].into());
        let body = Body::Chunk {
            of: snapshot.id(),
            membership: snapshot.membership().clone(),
            offset: 0,
            bytes: snapshot.data().to_vec(),
        };
        let term = server.raft.hard_state().term;
        self.network.push_back((from, to, Message { term, body }));
    }

    fn propose(&mut self, step: &Step) {
        let command = &step.arguments[1].name;
        let mut result = Ok(0..0);
        self.with(number(&step.arguments[0].name), |server| {
            result = server
                .raft
                .propose(server.now, [Arc::from(command.as_bytes())]);
        });
        let dropped = step.expected.contains("proposal dropped");
        match result {
            Ok(_) => assert!(!dropped, "etcd drops it"),
            // A deviation: a leader that is leaving accepts no more proposals.
            Err(ProposeError::Transferring) if self.changes => {
                self.refused.insert(command.clone());
            }
            Err(error) => assert!(dropped, "etcd takes it: {error}"),
        }
    }

    fn change(&mut self, step: &Step) {
        self.changes = true;
        let ignored = step.expected.contains("ignoring conf change");
        if step.input.trim().is_empty() {
            // A deviation: our servers leave a joint membership by themselves.
            self.held &= ignored;
            return;
        }
        if self.held {
            assert!(ignored, "etcd changes while it is joint");
            return;
        }
        let explicit = step
            .values("transition")
            .is_some_and(|value| value == ["explicit"]);
        self.held = explicit && !ignored;
        let proposer = number(&step.arguments[0].name);
        let dropped = step.expected.contains("proposal dropped");
        let mut result = Ok(0);
        let mut leaves = false;
        self.with(proposer, |server| {
            let target = changed(server.raft.log().membership(), &step.input);
            leaves = !target.voters.contains(&proposer);
            result = server.raft.change_membership(server.now, &target);
        });
        self.parted = self.held && leaves;
        let result = result.map(|_| ());
        assert_eq!(result.is_err(), ignored || dropped, "{result:?}");
    }
}

/// Returns whether a message is of the kind with this name in etcd.
fn is_a(message: &Message, kind: &str) -> bool {
    match kind {
        "MsgApp" => matches!(message.body, Body::Append { .. }),
        other => panic!("unknown message {other}"),
    }
}
