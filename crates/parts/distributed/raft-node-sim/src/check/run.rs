//! The steps from which scenarios are built. Each fails with a symptom.

use std::sync::Arc;

use raft_node::disk::Disk;
use raft_node::host::{Done, Host, Job, Request, Response, Start};
use raft_node::{Config, Error, GroupId, Health, NodeError, NodeId, backup};

use super::{Check, Open, Program, Random};
use crate::Mistake;
use crate::cluster::{Application, Cluster, MS, SECOND};
use crate::sandbox::Sandbox;

pub(super) const NODES: NodeId = 4;
/// The simulation starts in 2030, so that restored groups get their tokens from the clock.
const UNIX_SECONDS: u32 = 1_900_000_000;
/// How far apart the engines' clocks are, if they differ: a little over a year.
const SKEW_SECONDS: i64 = 33_333_337;
/// How far the monotonic clock of each node jumps with a job, if those clocks differ.
const SECONDS_PER_JOB: [i64; 3] = [0, 60, 86_400];
const QUERIES: usize = 8;

pub(super) type Step<T = ()> = Result<T, String>;

pub(super) struct Replicas {
    start: Arc<Open>,
    sandbox: Arc<Sandbox>,
}

impl Application for Replicas {
    fn start(
        &self,
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
    ) -> Result<Host, NodeError> {
        (self.start)(self.sandbox.path(), start, config, disk, seed)
    }

    fn run(&self, job: Job) -> (Done, u64) {
        (self.sandbox.enter(|| job.run()), 0)
    }
}

/// Queries, and what the first replica has answered.
pub(super) type Answers = Vec<(Request, Result<Response, Error>)>;

pub(super) struct Run<'a> {
    pub(super) check: &'a Check,
    pub(super) cluster: Cluster<Replicas>,
    /// The mistake to report if the current step fails.
    pub(super) suspected: Mistake,
    /// The program whose commands are proposed.
    pub(super) client: &'a Program,
    pub(super) members: Vec<NodeId>,
    group: GroupId,
    random: Random,
}

impl<'a> Run<'a> {
    pub(super) fn new(check: &'a Check, seed: u64, suspected: Mistake) -> Self {
        let skew = if suspected == Mistake::Nondeterminism {
            0
        } else {
            SKEW_SECONDS
        };
        let replicas = (0..).zip(1..=NODES).map(|(place, _)| Replicas {
            start: check.program.start.clone(),
            sandbox: Sandbox::new(i64::from(UNIX_SECONDS) + place * skew)
                .expect("cannot create a temporary directory"),
        });
        let mut cluster = Cluster::new(seed, replicas);
        for node in cluster.nodes.values_mut() {
            node.clock_offset = u64::from(UNIX_SECONDS) * SECOND;
            // A member that lags must load a snapshot.
            (node.config.archive_bytes, node.config.segment_bytes) = (0, 64 << 10);
        }
        if suspected == Mistake::Clock {
            for (node, seconds) in cluster.nodes.values().zip(SECONDS_PER_JOB) {
                node.application.sandbox.speed_up_monotonic_clock(seconds);
            }
        }
        Self {
            check,
            cluster,
            suspected,
            client: &check.program,
            members: vec![1, 2, 3],
            group: 1,
            random: Random {
                state: seed,
                commands: 0,
            },
        }
    }

    pub(super) fn install(&mut self, node: NodeId, program: &Program) {
        self.cluster.node(node).application.start = program.start.clone();
    }

    /// Starts all nodes and the group, and applies the first command.
    pub(super) fn begin(&mut self) -> Step {
        (1..=NODES).for_each(|node| self.cluster.start(node));
        self.create(None)?;
        self.write_singly(1)
    }

    fn create(&mut self, backup: Option<backup::Imported>) -> Step {
        let (group, members) = (self.group, self.cluster.addresses(&self.members));
        let create = |host: &mut Host, token| host.create_group(token, group, &members, backup);
        let token = self.cluster.request(self.members[0], create);
        self.wait(token)?.map_err(|error| error.to_string())?;
        // The other members learn of the group from the first election.
        self.pass(3 * SECOND)
    }

    /// Advances the simulation. A replica must never fail, even if it could repair itself.
    fn step(&mut self, limit: u64) -> Step<bool> {
        let continues = self.cluster.step(limit);
        for id in 1..=NODES {
            let status = self.cluster.status(id, self.group);
            if let Some(status) = status.filter(|it| it.health == Health::Failed) {
                let cause = status.outage.unwrap_or_default();
                // An engine that buffers its writes loses them in a kill, too.
                if cause.contains("told to sync") && self.suspected == Mistake::TornCheckpoint {
                    self.suspected = Mistake::UnsyncedCheckpoint;
                }
                // The rest of the message is advice for operators.
                let cause = match cause.contains("differ") && !cause.contains("saved one") {
                    true => "its digest differs from that of other replicas".to_owned(),
                    false => cause,
                };
                return Err(format!("node {id} has failed: {cause}"));
            }
            if let Some(error) = &self.cluster.node(id).failure {
                return Err(format!("node {id} has stopped: {error}"));
            }
            if self.cluster.node(id).application.sandbox.has_crashed() {
                self.crash(id, false);
                self.cluster.start(id);
            }
        }
        Ok(continues)
    }

    pub(super) fn pass(&mut self, time: u64) -> Step {
        let limit = self.cluster.now + time;
        while self.step(limit)? {}
        Ok(())
    }

    fn wait(&mut self, token: u64) -> Step<Result<Response, Error>> {
        let limit = self.cluster.now + 300 * SECOND;
        loop {
            match self.cluster.responses.remove(&token) {
                Some(result) => return Ok(result),
                None if self.step(limit)? => {}
                None => return Err(format!("a request hangs\n{}", self.cluster.describe())),
            }
        }
    }

    pub(super) fn submit(&mut self, node: NodeId, request: Request) -> u64 {
        self.cluster.submit(node, self.group, request)
    }

    pub(super) fn call(&mut self, node: NodeId, request: Request) -> Step<Response> {
        let token = self.submit(node, request);
        self.wait(token)?
            .map_err(|it| format!("a request to node {node} has failed: {it}"))
    }

    fn command(&mut self) -> Step<Request> {
        let request = (self.client.command)(&mut self.random);
        self.random.commands += 1;
        request.map_err(|error| format!("a command is refused: {error}"))
    }

    pub(super) fn any_member(&mut self) -> NodeId {
        self.cluster.pick(&self.members)
    }

    /// Proposes a command, and waits for its reply.
    pub(super) fn write(&mut self) -> Step {
        let (node, command) = (self.any_member(), self.command()?);
        let token = self.submit(node, command);
        match self.wait(token)? {
            Err(error) if !is_rejection(&error) => {
                Err(format!("a request to node {node} has failed: {error}"))
            }
            _ => Ok(()),
        }
    }

    /// Proposes commands so that each has a batch of its own on every replica.
    pub(super) fn write_singly(&mut self, count: u64) -> Step {
        (0..count).try_for_each(|_| self.write().and_then(|()| self.pass(150 * MS)))
    }

    /// Proposes commands in quick succession, so that the replicas form different batches. They
    /// may fail because of a crash or a partition, but not be refused.
    pub(super) fn write_quickly(&mut self, count: u64) -> Step {
        let mut tokens = Vec::new();
        for _ in 0..count {
            let (node, command) = (self.any_member(), self.command()?);
            tokens.push(self.submit(node, command));
            let pause = self.cluster.pick(&[0, 3 * MS, 10 * MS]);
            self.pass(pause)?;
        }
        tokens
            .into_iter()
            .try_for_each(|token| match self.wait(token)? {
                Err(error @ (Error::Refused(_) | Error::Failed(_))) if !is_rejection(&error) => {
                    Err(format!("a command has failed: {error}"))
                }
                _ => Ok(()),
            })
    }

    /// Asks one member new queries.
    pub(super) fn ask(&mut self, node: NodeId) -> Step<Answers> {
        let ask = |_| {
            let query = (self.check.query)(&mut self.random);
            let query = query.map_err(|error| format!("a query is refused: {error}"))?;
            let token = self.submit(node, query.clone());
            Ok((query, self.wait(token)?))
        };
        (0..QUERIES).map(ask).collect()
    }

    /// Checks that each member gives these answers.
    pub(super) fn expect(&mut self, answers: &Answers) -> Step {
        for node in self.members.clone() {
            for (query, expected) in answers {
                let token = self.submit(node, query.clone());
                let differs = match (expected, self.wait(token)?) {
                    (Ok(expected), Ok(found)) => (self.check.compare)(expected, &found).err(),
                    (Err(error), _) => Some(error.to_string()),
                    (_, Err(error)) => Some(error.to_string()),
                };
                if let Some(cause) = differs {
                    return Err(format!(
                        "node {node} does not give the same answer: {cause}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Lets the replicas compare their digests, and checks that they answer alike.
    pub(super) fn settle(&mut self) -> Step<Answers> {
        self.pass(25 * SECOND)?;
        let answers = self.ask(self.members[0])?;
        self.expect(&answers).map(|()| answers)
    }

    /// Shuts a node down, which compacts its log, and starts it with `program`.
    pub(super) fn restart_in_order(&mut self, node: NodeId, program: &Program) -> Step {
        self.cluster.host(node).into_iter().for_each(Host::stop);
        while self.cluster.node(node).is_running() {
            self.pass(10 * MS)?;
        }
        self.install(node, program);
        self.cluster.start(node);
        self.pass(3 * SECOND)
    }

    pub(super) fn crash(&mut self, node: NodeId, loses_power: bool) {
        let sandbox = self.cluster.node(node).application.sandbox.clone();
        sandbox.crash();
        match loses_power {
            true => self.cluster.lose_power(node),
            false => self.cluster.kill(node),
        }
        sandbox
            .recover(loses_power)
            .expect("cannot restore the temporary directory");
    }

    /// Kills and restarts a node in the middle of one of its engine's next writes.
    pub(super) fn crash_while_writing(&mut self, node: NodeId) {
        let bound = self.cluster.pick(&[4, 30]);
        let writes = self.cluster.random(bound);
        self.cluster
            .node(node)
            .application
            .sandbox
            .crash_after(Some(writes));
    }

    pub(super) fn cancel_crash(&mut self, node: NodeId) {
        self.cluster
            .node(node)
            .application
            .sandbox
            .crash_after(None);
    }

    /// Backs the group up, and continues with a new group that is restored from the backup.
    pub(super) fn restore_backup(&mut self) -> Step {
        let (node, mut bytes) = (self.members[0], Vec::new());
        let snapshot = self.call(node, Request::snapshot())?.snapshot;
        let written = snapshot
            .expect("the response has one")
            .write_backup(&mut bytes);
        self.group += 1;
        let (disk, id) = (Arc::new(self.cluster.node(node).disk.clone()), self.group);
        let imported = written.and_then(|()| backup::import(disk, id, id, 0, &mut &bytes[..]));
        self.create(Some(imported.map_err(|error| error.to_string())?))
    }
}

/// A command fails if the state machine rejects it, or if its reply cannot be encoded.
fn is_rejection(error: &Error) -> bool {
    matches!(error, Error::Failed(cause) if !cause.starts_with("the command was applied, but"))
}
