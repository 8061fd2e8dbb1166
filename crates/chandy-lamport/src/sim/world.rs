//! All processes, their programs, and the network between them.

use std::collections::{BTreeMap, VecDeque};
use std::vec::Vec;

use super::check::{self, Violation};
use super::graph::Graph;
use super::program::{self, Item, Program};
use crate::{ChannelEnd, Envelope, Input, Options, Output, Process, Protocol, SnapshotId, Time};

/// The parameters of a run.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Setup {
    /// The processes and channels.
    pub graph: Graph,
    /// The options of all processes.
    pub options: Options,
    /// Number of items that each source emits.
    pub items: u64,
    /// Number of hops of each item.
    pub hops: u8,
    /// Whether channels deliver messages in order.
    pub fifo: bool,
    /// Number of snapshots.
    pub snapshots: u64,
    /// Maximum number of snapshots in progress.
    pub concurrent: usize,
    /// Number of crashes to inject. Each crash restarts all processes.
    pub crashes: u32,
    /// Maximum number of snapshots to abort.
    pub aborts: u32,
    /// Maximum queue length of an output before its process pauses.
    pub output_max: usize,
    /// Whether each snapshot is initiated at one random process instead of at all processes.
    pub anywhere: bool,
}

/// A possible next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// A source emits an item.
    Emit(usize),
    /// A process receives the next message of an input.
    Next(usize, usize),
    /// The network takes the next message of an output.
    Transmit(usize, usize),
    /// The network delivers a message, given by its link and its position in the link's queue.
    Arrive(usize, usize),
    /// A process receives a message from the coordinator.
    Control(usize),
    /// The coordinator starts a snapshot. It asks only the given process if `Setup::anywhere` is
    /// set, and all processes otherwise.
    Snapshot(usize),
    /// The coordinator aborts the oldest snapshot.
    Abort,
    /// Time advances to the next deadline.
    Wait,
    /// All processes crash and restart from the last snapshot.
    Crash,
}

/// One process's part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Part {
    /// The process's state at the cut.
    pub program: Program,
    /// The in-flight messages recorded in the process's channels.
    pub recorded: Vec<(ChannelEnd, Item)>,
    /// The part is complete.
    pub complete: bool,
}

/// A snapshot in progress, as a map from each process index to that process's part.
pub type Recording = BTreeMap<usize, Part>;

/// The state of the simulation: processes, network and coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub(super) setup: Setup,
    pub(super) processes: Vec<Process<Item>>,
    pub(super) programs: Vec<Program>,
    network: Vec<VecDeque<Envelope<Item>>>,
    control: Vec<VecDeque<Input<Item>>>,
    in_progress: BTreeMap<SnapshotId, Recording>,
    last: Option<Recording>,
    now: Time,
    started: u64,
    crashed: u32,
    aborted: u32,
    pub(super) completed: u64,
    finished: Vec<bool>,
}

impl World {
    /// Creates the initial state of a simulation.
    ///
    /// # Panics
    ///
    /// If the protocol does not support the graph.
    #[must_use]
    pub(crate) fn new(setup: Setup) -> Self {
        let processes = 0..setup.graph.processes;
        let mut world = Self {
            programs: processes
                .clone()
                .map(|p| Program::new(&setup.graph, p))
                .collect(),
            network: Vec::new(),
            control: Vec::new(),
            processes: Vec::new(),
            in_progress: BTreeMap::new(),
            last: None,
            now: 0,
            started: 0,
            crashed: 0,
            aborted: 0,
            completed: 0,
            finished: Vec::new(),
            setup,
        };
        world.restart();
        world
    }

    /// Returns all possible next steps.
    #[must_use]
    pub(crate) fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (process_id, process) in self.processes.iter().enumerate() {
            if self.may_emit(process_id) {
                steps.push(Step::Emit(process_id));
            }
            if self.has_capacity(process_id) {
                let inputs = 0..self.programs[process_id].received.len();
                steps.extend(
                    inputs
                        .filter(|&i| process.is_ready(i))
                        .map(|i| Step::Next(process_id, i)),
                );
            }
            let outputs = 0..self.programs[process_id].sent.len();
            steps.extend(
                outputs
                    .filter(|&o| process.has_output(o))
                    .map(|o| Step::Transmit(process_id, o)),
            );
            if !self.control[process_id].is_empty() {
                steps.push(Step::Control(process_id));
            }
        }
        for (link, queue) in self.network.iter().enumerate() {
            let choices = if self.setup.fifo {
                queue.len().min(1)
            } else {
                queue.len()
            };
            steps.extend((0..choices).map(|index| Step::Arrive(link, index)));
        }
        self.add_faults(&mut steps);
        steps
    }

    fn add_faults(&self, steps: &mut Vec<Step>) {
        if self.started < self.setup.snapshots && self.in_progress.len() < self.setup.concurrent {
            let anywhere = if self.setup.anywhere {
                self.processes.len()
            } else {
                1
            };
            steps.extend((0..anywhere).map(Step::Snapshot));
        }
        if self.aborted < self.setup.aborts && !self.in_progress.is_empty() {
            steps.push(Step::Abort);
        }
        if self.crashed < self.setup.crashes {
            steps.push(Step::Crash);
        }
        if self.deadline().is_some() {
            steps.push(Step::Wait);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.processes
            .iter()
            .filter_map(Process::next_deadline)
            .min()
    }

    /// Executes a step.
    ///
    /// # Errors
    ///
    /// If the step violates an invariant.
    pub(crate) fn step(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Emit(process_id) => {
                let cursor = self.programs[process_id].cursor;
                self.programs[process_id].cursor += 1;
                self.visit(
                    process_id,
                    program::item(process_id, cursor),
                    self.setup.hops,
                )?;
            }
            Step::Next(process_id, input) => self.dispatch(process_id, Input::Next(input))?,
            Step::Transmit(process_id, output) => {
                self.dispatch(process_id, Input::Transmit(output))?;
            }
            Step::Arrive(link, index) => {
                if let Some(wire) = self.network[link].remove(index) {
                    let to = self.setup.graph.links[link].to;
                    let from = self.setup.graph.input_of(link);
                    self.dispatch(to, Input::Arrive { from, wire })?;
                }
            }
            Step::Control(process_id) => {
                if let Some(input) = self.control[process_id].pop_front() {
                    self.dispatch(process_id, input)?;
                }
            }
            Step::Snapshot(process_id) => self.begin_snapshot(process_id),
            Step::Abort => {
                self.aborted += 1;
                if let Some(&id) = self.in_progress.keys().next() {
                    self.abort_snapshot(id);
                }
            }
            Step::Wait => {
                self.now = self.deadline().unwrap_or(self.now);
                for process_id in 0..self.processes.len() {
                    self.dispatch(process_id, Input::Tick)?;
                }
            }
            Step::Crash => {
                self.crashed += 1;
                self.restart();
            }
        }
        self.close_finished_outputs()
    }

    fn may_emit(&self, process_id: usize) -> bool {
        program::emits(&self.setup.graph, process_id)
            && self.programs[process_id].cursor < self.setup.items
            && self.processes[process_id].stopped().is_none()
            && self.has_capacity(process_id)
    }

    fn has_capacity(&self, process_id: usize) -> bool {
        let mut outputs = 0..self.programs[process_id].sent.len();
        // Backpressure is disabled in cyclic graphs, where it could deadlock.
        self.setup.graph.has_cycle()
            || outputs.all(|o| self.processes[process_id].queued_output(o) < self.setup.output_max)
    }

    fn visit(&mut self, process_id: usize, value: u64, hops: u8) -> Result<(), Violation> {
        if let Some((to, message)) = self.programs[process_id].visit(process_id, value, hops) {
            self.dispatch(process_id, Input::Send { to, message })?;
        }
        Ok(())
    }

    fn dispatch(&mut self, process_id: usize, input: Input<Item>) -> Result<(), Violation> {
        self.processes[process_id]
            .step(self.now, input)
            .map_err(Violation::Refused)?;
        let outputs: Vec<_> = self.processes[process_id].outputs().collect();
        for output in outputs {
            self.execute(process_id, output)?;
        }
        Ok(())
    }

    fn execute(&mut self, process_id: usize, output: Output<Item>) -> Result<(), Violation> {
        match output {
            Output::Deliver { from, message } => {
                if !self.programs[process_id].received[from].add(message.number) {
                    return Err(Violation::ReceivedTwice {
                        process: process_id,
                        from,
                    });
                }
                self.visit(process_id, message.value, message.hops)?;
            }
            Output::Transmit { to, wire } => {
                if let Some(link) = self.setup.graph.outputs(process_id).nth(to) {
                    self.network[link].push_back(wire);
                }
            }
            Output::TakeState(id) => {
                let part = Part {
                    program: self.programs[process_id].clone(),
                    recorded: Vec::new(),
                    complete: false,
                };
                if let Some(recording) = self.in_progress.get_mut(&id) {
                    recording.insert(process_id, part);
                }
            }
            Output::Record {
                id,
                place: end,
                message,
            } => {
                if let Some(recording) = self.in_progress.get_mut(&id) {
                    let part = recording
                        .get_mut(&process_id)
                        .ok_or(Violation::NoState(process_id))?;
                    part.recorded.push((end, message));
                }
            }
            Output::Complete(id) => self.complete_part(process_id, id)?,
            Output::Declined(id) => self.abort_snapshot(id),
            Output::Ended(_) => {}
        }
        Ok(())
    }

    fn complete_part(&mut self, process_id: usize, id: SnapshotId) -> Result<(), Violation> {
        let Some(recording) = self.in_progress.get_mut(&id) else {
            return Ok(());
        };
        let part = recording
            .get_mut(&process_id)
            .ok_or(Violation::NoState(process_id))?;
        part.complete = true;
        let complete = recording.values().filter(|part| part.complete).count();
        if complete < self.processes.len() {
            return Ok(());
        }
        check::check_consistency(&self.setup.graph, recording)?;
        if self.setup.fifo {
            check::check_order(&self.setup.graph, recording)?;
        }
        let has_changed =
            |(&process, part): (&usize, &Part)| self.programs[process] != part.program;
        if self.setup.options.protocol == Protocol::StopTheWorld
            && recording.iter().any(has_changed)
        {
            return Err(Violation::NotStopped(id));
        }
        self.last = self.in_progress.remove(&id);
        self.completed += 1;
        for control in &mut self.control {
            control.push_back(Input::Resume(id));
        }
        Ok(())
    }

    fn begin_snapshot(&mut self, process_id: usize) {
        self.started += 1;
        let id = SnapshotId(self.started);
        self.in_progress.insert(id, Recording::new());
        for process in 0..self.processes.len() {
            let is_initiator = process == process_id || !self.setup.anywhere;
            if is_initiator {
                self.control[process].push_back(Input::Initiate(id));
            }
        }
    }

    fn abort_snapshot(&mut self, id: SnapshotId) {
        self.in_progress.remove(&id);
        for control in &mut self.control {
            control.push_back(Input::Abort(id));
        }
    }

    /// Closes the outputs of each process whose inputs have all ended. In an acyclic graph, such a
    /// process has nothing more to send.
    fn close_finished_outputs(&mut self) -> Result<(), Violation> {
        if self.setup.graph.has_cycle() || self.setup.options.protocol == Protocol::LaiYang {
            return Ok(());
        }
        for process_id in 0..self.processes.len() {
            let emitted = !program::emits(&self.setup.graph, process_id)
                || self.programs[process_id].cursor == self.setup.items;
            if emitted && !self.finished[process_id] && self.processes[process_id].all_ended() {
                self.finished[process_id] = true;
                for output in 0..self.programs[process_id].sent.len() {
                    self.dispatch(process_id, Input::Finish(output))?;
                }
            }
        }
        Ok(())
    }

    /// Restarts everything from the last complete snapshot, or from the beginning.
    fn restart(&mut self) {
        let graph = &self.setup.graph;
        let last = self.last.take().unwrap_or_default();
        self.processes.clear();
        for process_id in 0..graph.processes {
            let part = last.get(&process_id);
            let inputs = graph.inputs(process_id).map(|link| graph.links[link].edge);
            let recorded = part.map_or(&[] as &[_], |part| &part.recorded);
            let outputs = graph.outputs(process_id).count();
            let options = self.setup.options.clone();
            let process = Process::restore(options, inputs, outputs, recorded.iter().copied());
            self.processes
                .push(process.expect("the protocol fits the graph"));
            self.programs[process_id] =
                part.map_or_else(|| Program::new(graph, process_id), |p| p.program.clone());
        }
        self.network = std::vec![VecDeque::new(); graph.links.len()];
        self.control = std::vec![VecDeque::new(); graph.processes];
        self.finished = std::vec![false; graph.processes];
        self.in_progress.clear();
        if !last.is_empty() {
            self.last = Some(last);
        }
    }

    /// Checks the final state, when no further step is possible.
    ///
    /// # Errors
    ///
    /// If a snapshot never completed, or the result differs from the result of a run without
    /// failures.
    pub(crate) fn check_final_state(&self) -> Result<(), Violation> {
        if let Some((&id, _)) = self.in_progress.iter().next() {
            return Err(Violation::Unfinished(id));
        }
        let expected = program::oracle(&self.setup.graph, self.setup.items, self.setup.hops);
        for (process, (program, expected)) in self.programs.iter().zip(expected).enumerate() {
            if (program.visits, program.digest) != expected {
                return Err(Violation::WrongResult { process });
            }
        }
        Ok(())
    }
}
