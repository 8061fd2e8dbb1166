//! Runs etcd's cluster scripts, one message at a time.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::error::ProposeError;
use crate::{
    Action, Body, EntriesAfterGap, HardState, Membership, Message, NodeId, Options,
    PersistentState, Position, Raft, Snapshot,
};

use super::changes::apply_changes;
use super::compare::compare;
use super::reference::Reference;
use super::script::{Script, Step, number};
use super::server::{Server, TICK, Threads};

/// A cluster of this crate's servers that executes an etcd script.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) servers: BTreeMap<NodeId, Server>,
    network: VecDeque<(NodeId, NodeId, Message)>,
    /// The commands that etcd accepted but our servers rejected.
    pub(crate) rejected: BTreeSet<String>,
    /// Whether the script changes the membership, after which log indexes differ from etcd's.
    pub(crate) changes: bool,
    /// Whether etcd is in a joint membership. etcd stays there until it is told to leave, whereas
    /// our servers leave automatically.
    pub(crate) etcd_is_joint: bool,
    /// Whether our leader has stepped down earlier than etcd's leader after being removed. The
    /// comparison ends at that point.
    has_diverged: bool,
}

/// Runs a script. The error describes the first difference from etcd and its line in the script.
pub(crate) fn run(script: &Script) -> Result<(), String> {
    let (mut cluster, mut reference) = (Cluster::default(), Reference::default());
    for step in &script.steps {
        let at = format!("{}:{} {}", script.name, step.line, step.command);
        let run_step = AssertUnwindSafe(|| {
            cluster.run_step(step);
            reference.parse_output(step);
            if step.command == "stabilize" && !cluster.has_diverged {
                compare(&cluster, &reference, &step.numbers());
            }
            if step.command == "status" {
                cluster.compare_status(step);
            }
        });
        catch_unwind(run_step).map_err(|panic| format!("{at}: {}", panic_message(&*panic)))?;
        if cluster.has_diverged {
            eprintln!(
                "{at}: the rest is not compared, for the leader that is to go is gone at once"
            );
            return Ok(());
        }
    }
    let end = AssertUnwindSafe(|| compare(&cluster, &reference, &[]));
    catch_unwind(end)
        .map_err(|panic| format!("{}: at the end: {}", script.name, panic_message(&*panic)))
}

fn panic_message(panic: &dyn Any) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("a panic")
}

impl Cluster {
    fn run_step(&mut self, step: &Step) {
        let ids = step.numbers();
        match step.command.as_str() {
            "add-nodes" => self.add_servers(step),
            "campaign" => self.campaign(ids[0]),
            "compact" => self.with_server(ids[0], |server| server.compact(ids[1])),
            "deliver-msgs" => {
                let kind = step.values("type").map(|kind| kind[0].as_str());
                for id in ids {
                    self.deliver(id, |message| {
                        kind.is_none_or(|kind| has_etcd_type(message, kind))
                    });
                }
                let dropped = step.values("drop").unwrap_or_default();
                let dropped: Vec<_> = dropped.iter().map(|id| number(id)).collect();
                self.network.retain(|(_, to, _)| !dropped.contains(to));
            }
            "process-ready" => {
                for id in ids {
                    self.process_ready(id);
                }
            }
            "process-append-thread" => {
                for id in ids {
                    self.with_server(id, |server| {
                        server.run_queued_work(|threads| &mut threads.append);
                    });
                    self.send_responses(id);
                }
            }
            "process-apply-thread" => {
                for id in ids {
                    self.with_server(id, |server| {
                        server.run_queued_work(|threads| &mut threads.apply);
                    });
                }
            }
            "send-snapshot" => self.send_snapshot(ids[0], ids[1]),
            "stabilize" => self.stabilize(&ids),
            "propose" => self.propose(step),
            "propose-conf-change" => self.change(step),
            "tick-heartbeat" => self.with_server(ids[0], Server::tick),
            "tick-election" => self.with_server(ids[0], |server| match server.ticks_left {
                Some(_) => (0..3).for_each(|_| server.tick()),
                None => server.wait(server.raft.next_deadline().saturating_sub(server.now)),
            }),
            "transfer-leadership" => {
                let id = |name| number(&step.values(name).expect("a server")[0]);
                self.with_server(id("from"), |server| {
                    let _ = server.raft.transfer(server.now, id("to"));
                });
            }
            "forget-leader" => self.with_server(ids[0], |server| server.raft.forget_leader()),
            "report-unreachable" => {
                self.with_server(ids[0], |server| server.raft.unreachable(ids[1]));
            }
            "set-randomized-election-timeout" => {
                let ticks = number(&step.values("timeout").expect("a timeout")[0]);
                self.with_server(ids[0], |server| server.ticks_left = Some(ticks));
            }
            // These commands only print etcd's state.
            "log-level" | "raft-log" | "raft-state" | "status" | "_breakpoint" => {}
            other => panic!("unknown command {other}"),
        }
    }

    fn add_servers(&mut self, step: &Step) {
        let ids = |name| step.values(name).unwrap_or_default().iter();
        let mut membership = Membership::of(ids("voters").map(|id| number(id)));
        membership.learners = ids("learners").map(|id| number(id)).collect();
        let index = ids("index").next().map(|index| number(index));
        let content = ids("content").next().cloned().unwrap_or_default();
        let flag = |name| ids(name).next().is_some_and(|value| value == "true");
        for argument in &step.arguments[1..] {
            // `step-down-on-removal` is ignored: our leaders always step down.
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
                // These options are ignored too. Our servers reject some membership changes that
                // etcd can be configured to accept, and have no entry type for a single-server
                // change.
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
            let persistent_state = match index {
                Some(index) => {
                    let last = Position { term: 1, index };
                    let data = Arc::from(content.as_bytes());
                    state.insert(index, content.clone().into_bytes());
                    PersistentState {
                        hard_state: HardState::default(),
                        snapshot: Snapshot::new(last, Arc::new(membership.clone()), data),
                        entries: Vec::new(),
                        beyond: EntriesAfterGap::new(),
                    }
                }
                None => PersistentState::joining(),
            };
            let server = Server {
                // With leases, a server that has just started does not vote at once.
                now: options.lease_drift_percent.map_or(0, |_| 3 * TICK),
                raft: Raft::new(options, &persistent_state, 0).expect("a server"),
                state,
                pending_actions: VecDeque::new(),
                threads: flag("async-storage-writes").then(Threads::default),
                ticks_left: None,
            };
            self.servers.insert(id, server);
        }
    }

    /// Starts an election and completes its writes immediately. This hides a known deviation: our
    /// servers count their own vote only once it is durable, whereas a sole voter in etcd becomes
    /// leader at once.
    fn campaign(&mut self, id: NodeId) {
        self.with_server(id, |server| server.raft.campaign(server.now));
        let server = self.servers.get_mut(&id).expect("a server");
        let is_write = |action: &Action| matches!(action, Action::Write(_));
        while let Some(index) = server.pending_actions.iter().position(is_write) {
            let write = server.pending_actions.remove(index).expect("a write");
            server.execute(write);
            server.pending_actions.extend(server.raft.actions());
        }
    }

    fn with_server(&mut self, id: NodeId, execute: impl FnOnce(&mut Server)) {
        let server = self.servers.get_mut(&id).expect("a server");
        execute(server);
        server.pending_actions.extend(server.raft.actions());
    }

    /// Executes a server's pending actions. Returns whether there were any.
    fn process_ready(&mut self, id: NodeId) -> bool {
        let server = self.servers.get_mut(&id).expect("a server");
        let mut any = false;
        let (mut append, mut apply) = (Vec::new(), Vec::new());
        while let Some(action) = server.pending_actions.pop_front() {
            any = true;
            match action {
                Action::Send { to, message } => self.network.push_back((id, to, message)),
                Action::Write(_) if server.threads.is_some() => append.push(action),
                Action::Apply(_) if server.threads.is_some() => apply.push(action),
                action => server.execute(action),
            }
            server.pending_actions.extend(server.raft.actions());
        }
        if let Some(threads) = &mut server.threads {
            threads
                .append
                .extend((!append.is_empty()).then_some(append));
            threads.apply.extend((!apply.is_empty()).then_some(apply));
        }
        any
    }

    /// Delivers to server `id` the messages that match `filter`. Returns whether there were any.
    fn deliver(&mut self, id: NodeId, filter: impl Fn(&Message) -> bool) -> bool {
        let all = mem::take(&mut self.network);
        let (now, later) = all
            .into_iter()
            .partition(|(_, to, message)| *to == id && filter(message));
        self.network = later;
        let any = !VecDeque::is_empty(&now);
        for (from, _, message) in now {
            self.with_server(id, |server| {
                let received = server.raft.receive(server.now, from, message);
                received.expect("a message of a correct server");
            });
        }
        any
    }

    /// Returns whether a server has no pending work and no messages in transit to it.
    pub(crate) fn is_idle(&self, id: NodeId) -> bool {
        let server = &self.servers[&id];
        let works = |threads: &Threads| !threads.append.is_empty() || !threads.apply.is_empty();
        server.pending_actions.is_empty()
            && !server.threads.as_ref().is_some_and(works)
            && self.network.iter().all(|(_, to, _)| *to != id)
    }

    fn stabilize(&mut self, ids: &[NodeId]) {
        let all: Vec<_> = self.servers.keys().copied().collect();
        let ids = if ids.is_empty() { &all } else { ids };
        for _ in 0..1_000 {
            let ready = ids.iter().filter(|id| self.process_ready(**id)).count();
            let received = ids.iter().filter(|id| self.deliver(**id, |_| true));
            let received = received.count();
            let worked = ids.iter().filter(|id| self.run_queued_work(**id)).count();
            if ready + received + worked == 0 {
                return;
            }
        }
        panic!("there is no end to what happens");
    }

    /// Sends the responses that were waiting for a disk write, as etcd's storage threads do.
    fn send_responses(&mut self, id: NodeId) {
        let server = self.servers.get_mut(&id).expect("a server");
        for action in mem::take(&mut server.pending_actions) {
            match action {
                Action::Send { to, message }
                    if matches!(message.body, Body::Vote { .. } | Body::Appended { .. }) =>
                {
                    self.network.push_back((id, to, message));
                }
                other => server.pending_actions.push_back(other),
            }
        }
    }

    /// Runs all pending work of a server's threads. Returns whether there was any.
    fn run_queued_work(&mut self, id: NodeId) -> bool {
        let mut any = false;
        self.with_server(id, |server| {
            while server.run_queued_work(|threads| &mut threads.append)
                || server.run_queued_work(|threads| &mut threads.apply)
            {
                any = true;
            }
        });
        any
    }

    /// Sends a snapshot of the applied state in a single chunk.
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
        self.with_server(number(&step.arguments[0].name), |server| {
            result = server
                .raft
                .propose(server.now, [Arc::from(command.as_bytes())]);
        });
        let dropped = step.expected.contains("proposal dropped");
        match result {
            Ok(_) => assert!(!dropped, "etcd drops it"),
            // Known deviation: our leader rejects proposals while it is being removed.
            Err(ProposeError::Transferring) if self.changes => {
                self.rejected.insert(command.clone());
            }
            Err(error) => assert!(dropped, "etcd takes it: {error}"),
        }
    }

    fn change(&mut self, step: &Step) {
        self.changes = true;
        let ignored = step.expected.contains("ignoring conf change");
        if step.input.trim().is_empty() {
            // Known deviation: our servers leave a joint membership automatically.
            self.etcd_is_joint &= ignored;
            return;
        }
        if self.etcd_is_joint {
            assert!(ignored, "etcd changes while it is joint");
            return;
        }
        let explicit = step
            .values("transition")
            .is_some_and(|value| value == ["explicit"]);
        self.etcd_is_joint = explicit && !ignored;
        let proposer = number(&step.arguments[0].name);
        let dropped = step.expected.contains("proposal dropped");
        let mut result = Ok(0);
        let mut leaves = false;
        self.with_server(proposer, |server| {
            let target = apply_changes(server.raft.log().membership(), &step.input);
            leaves = !target.voters.contains(&proposer);
            result = server.raft.change_membership(server.now, &target);
        });
        self.has_diverged = self.etcd_is_joint && leaves;
        let result = result.map(|_| ());
        assert_eq!(result.is_err(), ignored || dropped, "{result:?}");
    }
}

/// Returns whether `message` corresponds to the etcd message type `kind`.
fn has_etcd_type(message: &Message, kind: &str) -> bool {
    match kind {
        "MsgApp" => matches!(message.body, Body::Append { .. }),
        other => panic!("unknown message {other}"),
    }
}
