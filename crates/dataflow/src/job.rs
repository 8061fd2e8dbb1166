//! The job graph, which represents a program as tasks and channels.

mod descriptor;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chandy_lamport::manifest::Task as TaskId;
use chandy_lamport::{Channel, Edge, KeyGroups};
use parking_lot::Mutex;
use schema_codec::SchemaError;

use crate::body::message::Message;
use crate::body::ports::{Outgoing, Ports, Writers};
use crate::body::shares::Shares;
use crate::body::{Body, TaskInfo};
use crate::connectors::listing_check::ListingChecks;
use crate::connectors::transactional::OpenOutput;
use crate::error::restore_error::schema_error_for;
use crate::input::Inputs;
use crate::time::timing::Clock;
use crate::{Backend, TaskError, Time};

pub(crate) use descriptor::{Operator, OperatorName, operator_index};

/// The graph of tasks and channels that [`Program::job`](crate::Program::job) builds.
///
/// Pass it to a runtime: `Continuous` (feature `threads`) on one host, `MicroBatch` (feature
/// `micro-batch`) on a cluster, or [`Local`](crate::Local) in tests. A job can be run repeatedly,
/// and resumes from the latest snapshot in the storage.
#[derive(Clone, Debug)]
pub struct Job {
    groups: KeyGroups,
    backend: Backend,
    vertices: Vec<Vertex>,
    /// The description of each vertex that is stored in snapshots.
    descriptors: Vec<Operator>,
    tasks: Vec<TaskNode>,
    links: Vec<Link>,
    allows_fresh_start: bool,
    discarded_operators: Vec<String>,
    clock: Option<Clock>,
    /// What the tasks of each source share. It is empty outside of a run.
    pub(crate) inputs: Inputs,
    /// The vertices of the sources whose event time reacts to periods without records.
    pub(crate) idling_sources: BTreeSet<usize>,
    pub(crate) listing_checks: ListingChecks,
}

/// Creates the body of a task.
pub(crate) type BodyFactory = Arc<dyn Fn(&TaskInfo, &Ports) -> Box<dyn Body> + Send + Sync>;

/// An operator, or several operators without an exchange between them.
#[derive(Clone)]
pub(crate) struct Vertex {
    pub(crate) name: String,
    pub(crate) tasks: u32,
    pub(crate) inputs: Vec<Input>,
    /// If the vertex has keyed state, the parameters on which its meaning depends.
    pub(crate) state: Option<String>,
    /// If the vertex ends in an exactly-once sink, the function that opens its outputs.
    pub(crate) open_output: Option<OpenOutput>,
    pub(crate) make: BodyFactory,
}

/// Decodes a channel's message from a snapshot.
pub(crate) type Decode = fn(&[u8]) -> Result<Message, SchemaError>;

/// Divides a channel's batch into a number of smaller ones.
pub(crate) type Divide = fn(Message, usize) -> Result<Vec<Message>, TaskError>;

/// An input of a vertex.
#[derive(Clone)]
pub(crate) struct Input {
    pub(crate) from: usize,
    pub(crate) distribution: Distribution,
    pub(crate) is_back_edge: bool,
    /// Whether the sending tasks share one event time, and so become idle only together.
    pub(crate) has_shared_time: bool,
    pub(crate) decode: Decode,
    pub(crate) divide: Divide,
}

/// How the tasks of two vertices are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Distribution {
    Forward,
    All,
}

/// A task's node in the job graph.
#[derive(Clone, Debug)]
pub(crate) struct TaskNode {
    pub(crate) id: TaskId,
    /// The index of the link behind each input channel. `outputs` holds the same for each output
    /// channel.
    pub(crate) inputs: Vec<usize>,
    pub(crate) outputs: Vec<usize>,
    pub(crate) ports: Ports,
}

/// A channel between two tasks.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) from: usize,
    pub(crate) output: Channel,
    pub(crate) to: usize,
    pub(crate) input: Channel,
    pub(crate) is_back_edge: bool,
    pub(crate) decode: Decode,
    #[cfg_attr(not(feature = "processes"), expect(dead_code))]
    pub(crate) divide: Divide,
}

impl Job {
    pub(crate) fn new(groups: KeyGroups, backend: Backend, vertices: Vec<Vertex>) -> Self {
        let mut job = Self {
            groups,
            backend,
            descriptors: Vec::new(),
            tasks: Vec::new(),
            links: Vec::new(),
            allows_fresh_start: false,
            discarded_operators: Vec::new(),
            clock: None,
            inputs: Inputs::default(),
            idling_sources: BTreeSet::new(),
            listing_checks: ListingChecks::default(),
            vertices,
        };
        let mut sources = Vec::new();
        for (index, vertex) in job.vertices.iter().enumerate() {
            // Find the source that feeds this vertex. Vertices are in topological order, so the
            // source of the upstream vertex is already known.
            let from = vertex.inputs.iter().find(|input| !input.is_back_edge);
            sources.push(from.map_or(index, |input| sources[input.from]));
            let kind = (vertex.state.is_some(), vertex.open_output.is_some());
            let operator = Operator::next(&job.descriptors, &vertex.name, sources[index], kind);
            job.descriptors.push(operator);
        }
        let (mut first_task, writers) = (Vec::new(), Writers::default());
        let sources = job
            .vertices
            .iter()
            .filter(|vertex| vertex.inputs.is_empty());
        let shares = Arc::new(Mutex::new(Shares {
            source_tasks: sources.map(|vertex| vertex.tasks as usize).sum(),
            ..Shares::default()
        }));
        for (vertex, operator) in job.vertices.iter().zip(0..) {
            first_task.push(job.tasks.len());
            job.tasks.extend((0..vertex.tasks).map(|subtask| TaskNode {
                id: TaskId { operator, subtask },
                inputs: Vec::new(),
                outputs: Vec::new(),
                ports: Ports {
                    operator: vertex.name.clone(),
                    task: (operator, subtask),
                    writers: writers.clone(),
                    shares: shares.clone(),
                    ..Ports::default()
                },
            }));
        }
        for to in 0..job.vertices.len() {
            for (index, input) in job.vertices[to].inputs.clone().iter().enumerate() {
                job.connect(&first_task, (to, index), input);
            }
        }
        job
    }

    fn connect(&mut self, first_task: &[usize], to: (usize, usize), input: &Input) {
        let vertex = to.0;
        let count = |vertex: &Vertex| usize::try_from(vertex.tasks).unwrap_or(0);
        let receivers = self.vertices[vertex].tasks;
        for sender in 0..count(&self.vertices[input.from]) {
            let from = first_task[input.from] + sender;
            let channels = match input.distribution {
                Distribution::Forward => 1,
                Distribution::All => receivers,
            };
            let first = self.tasks[from].outputs.len();
            let outputs = &mut self.tasks[from].ports.outputs;
            outputs.push(Outgoing {
                to,
                first,
                channels,
                is_back_edge: input.is_back_edge,
            });
            for receiver in 0..count(&self.vertices[vertex]) {
                if input.distribution == Distribution::Forward && sender != receiver {
                    continue;
                }
                let to = first_task[vertex] + receiver;
                let link = self.links.len();
                self.links.push(Link {
                    from,
                    output: self.tasks[from].outputs.len(),
                    to,
                    input: self.tasks[to].inputs.len(),
                    is_back_edge: input.is_back_edge,
                    decode: input.decode,
                    divide: input.divide,
                });
                self.tasks[from].outputs.push(link);
                self.tasks[to].inputs.push(link);
                if !input.is_back_edge {
                    let is_first = sender == 0 || input.distribution == Distribution::Forward;
                    let ports = &mut self.tasks[to].ports;
                    ports.add_forward_input(input.has_shared_time && !is_first);
                }
            }
        }
    }

    /// Lets the job start from scratch and overwrite its outputs if it cannot resume.
    ///
    /// This applies if none of the job's snapshots can be read, or if there is no snapshot but an
    /// output is not empty. It has no effect if a valid snapshot exists.
    ///
    /// The job changes only the outputs that it opens, so delete those of former tasks and sinks.
    /// It overwrites none if a source [may have deleted](crate::SplitSource::may_delete_splits)
    /// their input.
    #[must_use]
    pub fn allow_fresh_start(mut self) -> Self {
        self.allows_fresh_start = true;
        for node in &mut self.tasks {
            node.ports.overwrites_outputs = true;
        }
        self
    }

    /// Lets a sink resume into an empty output whose [location](crate::Output::output_location)
    /// differs from the location in the snapshot. Use this to start a second deployment from a
    /// savepoint, for example.
    ///
    /// The new output receives the records that follow the snapshot, and the old output is left
    /// unchanged. The job refuses to resume if the old output lacks the snapshot's last commit.
    ///
    /// This option is not needed for the outputs of newly added sinks or tasks.
    #[must_use]
    pub fn allow_new_outputs(mut self) -> Self {
        for node in &mut self.tasks {
            node.ports.allows_new_outputs = true;
        }
        self
    }

    /// Lets a split source with event time read new records after a run that has ended without
    /// [`pause_at_end`](Self::pause_at_end). A window that both runs have records for is then
    /// emitted twice, each time with a part of them.
    #[must_use]
    pub fn allow_repeated_windows(mut self) -> Self {
        for node in &mut self.tasks {
            node.ports.allows_repeated_windows = true;
        }
        self
    }

    /// Keeps windows, sessions and timers open when the sources end, so that the next run continues
    /// them from the last snapshot. Use this for periodic runs over a growing log. By default, they
    /// all fire at the end of input.
    #[must_use]
    pub fn pause_at_end(mut self) -> Self {
        for node in &mut self.tasks {
            node.ports.pauses_at_end = true;
        }
        self
    }

    /// Lets the job resume without the state that the snapshot holds for `operator`. Use this after
    /// removing the operator or making it stateless. State that the operator still uses is kept.
    #[must_use]
    pub fn discard_state(mut self, operator: &str) -> Self {
        self.discarded_operators.push(operator.into());
        self
    }

    pub(crate) fn with_clock(mut self, clock: Option<Clock>) -> Self {
        for node in &mut self.tasks {
            node.ports.clock.clone_from(&clock);
        }
        Self { clock, ..self }
    }

    pub(crate) fn with_awaited_sources(mut self, awaited: &BTreeMap<usize, String>) -> Self {
        for node in &mut self.tasks {
            node.ports.awaited_by = awaited.get(&(node.id.operator as usize)).cloned();
        }
        self
    }

    pub(crate) fn with_idling_sources(mut self, sources: BTreeSet<usize>) -> Self {
        self.idling_sources = sources;
        self
    }

    pub(crate) fn with_listing_checks(mut self, listing_checks: ListingChecks) -> Self {
        for node in &mut self.tasks {
            node.ports.deleting_source = listing_checks.deleting_source();
        }
        self.listing_checks = listing_checks;
        self
    }

    /// Returns a copy for one run, in which the tasks of each source share a new lister.
    pub(crate) fn for_run(&self) -> Self {
        let sources = (0..).zip(&self.vertices);
        let sources = sources.filter(|(_, vertex)| vertex.inputs.is_empty());
        Self {
            inputs: Inputs::new(sources.map(|(index, vertex)| (index, &vertex.name[..]))),
            ..self.clone()
        }
    }

    /// Returns the latest timestamp that the job's clock permits, or `None` if there is no clock.
    pub(crate) fn max_timestamp(&self) -> Option<Time> {
        self.clock.as_ref().map(Clock::max_timestamp)
    }

    pub(crate) fn starts_fresh(&self) -> bool {
        self.allows_fresh_start
    }

    pub(crate) fn discards_state_of(&self, operator: &str) -> bool {
        self.discarded_operators.iter().any(|name| name == operator)
    }

    /// Returns the operator descriptions that are stored in snapshots, in operator order.
    pub(crate) fn descriptors(&self) -> &[Operator] {
        &self.descriptors
    }

    /// Returns the location of the output of an operator's first task, if it has one.
    pub(crate) fn first_output_location(&self, operator: usize) -> Option<String> {
        let open = self.vertices[operator].open_output.as_ref()?;
        open(0).output_location()
    }

    /// Returns the [`Vertex::state`] of each operator.
    pub(crate) fn parameters(&self) -> impl Iterator<Item = Option<String>> {
        self.vertices.iter().map(|vertex| vertex.state.clone())
    }

    /// Returns the indices of each operator's upstream operators.
    pub(crate) fn upstream(&self) -> impl Iterator<Item = Vec<usize>> {
        let senders = |vertex: &Vertex| vertex.inputs.iter().map(|input| input.from).collect();
        self.vertices.iter().map(senders)
    }

    /// Returns the name and parallelism of each operator, in operator order.
    pub fn operators(&self) -> impl Iterator<Item = (&str, u32)> {
        self.vertices
            .iter()
            .map(|vertex| (&vertex.name[..], vertex.tasks))
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn tasks(&self) -> usize {
        self.tasks.len()
    }

    /// Returns the number of key groups.
    #[must_use]
    pub fn key_groups(&self) -> KeyGroups {
        self.groups
    }

    /// Returns whether the graph has a cycle.
    #[must_use]
    pub fn has_cycle(&self) -> bool {
        self.links.iter().any(|link| link.is_back_edge)
    }

    /// Returns all tasks.
    pub fn ids(&self) -> impl Iterator<Item = TaskId> + '_ {
        self.tasks.iter().map(|node| node.id)
    }

    /// Assigns each task to a process. An operator's tasks are distributed round-robin, so tasks
    /// with the same subtask index share a process.
    #[cfg(feature = "processes")]
    pub(crate) fn assign_processes(&self, processes: usize) -> Vec<usize> {
        let of = |node: &TaskNode| usize::try_from(node.id.subtask).unwrap_or(0) % processes;
        self.tasks.iter().map(of).collect()
    }

    /// Describes, in one line each, what all processes must agree on besides [`Self::operators`].
    /// Other releases compare the lines, so keep their text and order, and add new ones at the end.
    #[cfg(feature = "processes")]
    pub(crate) fn shared_settings(&self, processes: usize) -> Vec<String> {
        let pauses = self.tasks.iter().any(|node| node.ports.pauses_at_end);
        let last = self.assign_processes(processes).into_iter().max();
        let mut lines = vec![
            format!("{} key groups", self.groups.count()),
            format!("tasks in {} processes", last.map_or(0, |last| last + 1)),
            format!("pause_at_end set to {pauses}"),
        ];
        for (vertex, inputs) in self.vertices.iter().zip(self.upstream()) {
            let name = &vertex.name;
            let state = vertex.state.as_deref().unwrap_or("none");
            lines.push(format!(
                "{name:?} with the inputs {inputs:?} and the state {state:?}"
            ));
        }
        lines.push(format!("{} channels", self.links.len()));
        lines
    }

    /// Returns the shares of the source tasks that have been created in this process.
    #[cfg(feature = "processes")]
    pub(crate) fn claims(&self) -> crate::body::shares::Claims {
        self.tasks[0].ports.lock_shares().claims.clone()
    }

    /// Registers the shares of another process, and checks them against those that are known.
    #[cfg(feature = "processes")]
    pub(crate) fn add_claims(&self, claims: crate::body::shares::Claims) -> Result<(), TaskError> {
        for (task, share) in claims {
            let node = self.tasks.iter().find(|node| node.ports.task == task);
            node.ok_or(TaskError::Type)?.ports.claim_share(share)?;
        }
        Ok(())
    }

    /// Returns whether a source lists splits. Only such a source has keyed state.
    #[cfg(feature = "threads")]
    pub(crate) fn has_split_source(&self) -> bool {
        let mut vertices = self.vertices.iter();
        vertices.any(|vertex| vertex.inputs.is_empty() && vertex.state.is_some())
    }

    pub(crate) fn parallelism(&self) -> BTreeMap<u32, u32> {
        (0..)
            .zip(self.vertices.iter().map(|vertex| vertex.tasks))
            .collect()
    }

    pub(crate) fn node(&self, task: usize) -> &TaskNode {
        &self.tasks[task]
    }

    pub(crate) fn links(&self) -> &[Link] {
        &self.links
    }

    /// Decodes a stored message of a link.
    pub(crate) fn decode(&self, link: &Link, bytes: &[u8]) -> Result<Message, TaskError> {
        let receiver = &self.tasks[link.to].ports.operator;
        (link.decode)(bytes).map_err(|error| schema_error_for(receiver, error))
    }

    pub(crate) fn edges(&self, task: usize) -> impl Iterator<Item = Edge> + '_ {
        let edge = |is_back_edge| {
            if is_back_edge {
                Edge::Back
            } else {
                Edge::Forward
            }
        };
        let inputs = self.tasks[task].inputs.iter();
        inputs.map(move |&link| edge(self.links[link].is_back_edge))
    }

    /// Returns whether a task writes an output.
    #[cfg(feature = "micro-batch")]
    pub(crate) fn is_sink(&self, task: usize) -> bool {
        self.descriptors[self.tasks[task].id.operator as usize].is_sink
    }

    /// Returns whether a task reads a source.
    pub(crate) fn is_source(&self, task: usize) -> bool {
        self.forward_inputs(task) == 0
    }

    /// Returns the number of a task's inputs that are not back edges.
    pub(crate) fn forward_inputs(&self, task: usize) -> usize {
        self.tasks[task].ports.forward_inputs
    }

    pub(crate) fn create_body(&self, task: usize) -> Box<dyn Body> {
        self.create_body_with(task, &self.inputs)
    }

    /// Creates the body of a task that gets its listings from `inputs`.
    pub(crate) fn create_body_with(&self, task: usize, inputs: &Inputs) -> Box<dyn Body> {
        let ports = Ports {
            inputs: inputs.clone(),
            ..self.tasks[task].ports.clone()
        };
        self.create_body_at(task, &ports)
    }

    pub(crate) fn create_body_at(&self, task: usize, ports: &Ports) -> Box<dyn Body> {
        let node = &self.tasks[task];
        let operator = usize::try_from(node.id.operator).unwrap_or(usize::MAX);
        let vertex = &self.vertices[operator];
        let info = TaskInfo {
            subtask: node.id.subtask,
            tasks: vertex.tasks,
            inputs: node.inputs.len(),
            groups: self.groups.range(node.id.subtask, vertex.tasks),
            key_groups: self.groups,
            backend: self.backend.clone(),
        };
        (vertex.make)(&info, ports)
    }
}

impl std::fmt::Debug for Vertex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} tasks of {}", self.tasks, self.name)
    }
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}.{} -> {}.{}",
            self.from, self.output, self.to, self.input
        )
    }
}
