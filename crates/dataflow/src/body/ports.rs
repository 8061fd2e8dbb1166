//! What the operators of a task know about the job around them.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use chandy_lamport::Channel;
use parking_lot::{Mutex, MutexGuard};

use crate::body::shares::Shares;
use crate::input::{Inputs, SharedInput};
use crate::time::timing::Clock;
use crate::{InputShare, RestoreError, TaskError};

/// The channel layout of a task. It is passed to the function that creates the task's operators.
#[derive(Clone, Debug, Default)]
pub struct Ports {
    /// The name of the task's operator, for errors.
    pub(crate) operator: String,
    /// The number of inputs that are not back edges.
    pub(crate) forward_inputs: usize,
    /// Divides those inputs into the groups that become idle only together.
    pub(crate) input_groups: Vec<Range<Channel>>,
    pub(crate) outputs: Vec<Outgoing>,
    /// Whether a job without a snapshot may overwrite existing outputs.
    pub(crate) overwrites_outputs: bool,
    /// Whether a sink may resume into a new, empty output. See `Job::allow_new_outputs`.
    pub(crate) allows_new_outputs: bool,
    /// See `Job::allow_repeated_windows`.
    pub(crate) allows_repeated_windows: bool,
    /// A source of the job that may delete its input, so that no record can be produced again.
    pub(crate) deleting_source: Option<String>,
    /// Whether the run has restored this sink before, as `MicroBatch` does for each commit.
    pub(crate) has_checked_outputs: bool,
    /// Whether windows and timers stay open when the sources end.
    pub(crate) pauses_at_end: bool,
    /// The job's clock, against which the lag of watermarks is measured.
    pub(crate) clock: Option<Clock>,
    /// An operator that emits nothing before this task's source ends.
    pub(crate) awaited_by: Option<String>,
    /// The operator index and subtask index of this task.
    pub(crate) task: (u32, u32),
    pub(crate) writers: Writers,
    pub(crate) shares: Arc<Mutex<Shares>>,
    pub(crate) inputs: Inputs,
}

/// Maps each output location to the task that writes to it. Covers only the job's tasks in this
/// process.
pub(crate) type Writers = Arc<Mutex<BTreeMap<String, (u32, u32)>>>;

/// The consecutive output channels that lead from a task to one downstream operator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outgoing {
    /// The operator's index in the program, and the index of its input.
    pub(crate) to: (usize, usize),
    pub(crate) first: Channel,
    pub(crate) channels: u32,
    pub(crate) is_back_edge: bool,
}

impl Ports {
    /// Registers this task as the writer of the output at `location`. Returns `false` if another
    /// task has already claimed it.
    pub(crate) fn claim(&self, location: &str) -> bool {
        let mut writers = self.writers.lock();
        *writers.entry(location.into()).or_insert(self.task) == self.task
    }

    /// Adds an input that is no back edge, either to the last group or to a new one.
    pub(crate) fn add_forward_input(&mut self, joins_last_group: bool) {
        let input = self.forward_inputs;
        self.forward_inputs += 1;
        match self.input_groups.last_mut().filter(|_| joins_last_group) {
            Some(group) => group.end += 1,
            None => self.input_groups.push(input..input + 1),
        }
    }

    pub(crate) fn subtask(&self) -> u32 {
        self.task.1
    }

    /// Returns what this task shares with the other tasks of its source. Returns `None` if a
    /// custom runtime has created the task by itself.
    pub(crate) fn shared_input(&self) -> Option<&Arc<SharedInput>> {
        self.inputs.of(self.task.0)
    }

    /// Notes whether this task's source never ends, and fails if an operator waits for that end. A
    /// pause is accepted, because a later run can end the source.
    pub(crate) fn declare_unbounded(&self, is_unbounded: bool) -> Result<(), TaskError> {
        if let Some(input) = self.shared_input() {
            input.progress().is_endless |= is_unbounded;
        }
        let Some(operator) = self.awaited_by.clone().filter(|_| is_unbounded) else {
            return Ok(());
        };
        let input = self.operator.clone();
        Err(self.refuse_source(RestoreError::NeverFires { operator, input }))
    }

    /// Registers the share that this task's source reads, and checks it against those of the other
    /// tasks in this process.
    pub(crate) fn claim_share(&self, share: Option<InputShare>) -> Result<(), TaskError> {
        let mut shares = self.lock_shares();
        shares.claims.insert(self.task, share);
        shares.check().map_err(|text| self.refuse_source(text))
    }

    pub(crate) fn lock_shares(&self) -> MutexGuard<'_, Shares> {
        self.shares.lock()
    }

    /// Returns the error for a source that the program has set up wrongly.
    fn refuse_source(&self, cause: impl Into<Box<dyn Error + Send + Sync>>) -> TaskError {
        let cause = io::Error::new(io::ErrorKind::InvalidInput, cause);
        TaskError::io(format!("starting source \"{}\"", self.operator))(cause)
    }

    /// Returns the channels that lead to the given input of an operator, as
    /// `(first channel, count)`.
    pub(crate) fn channels_to(&self, vertex: usize, input: usize) -> (Channel, u32) {
        self.find_channels(|output| output.to == (vertex, input))
    }

    /// Returns the channels that lead back to the task's own operator, as `(first channel, count)`.
    pub(crate) fn back_edge_channels(&self) -> (Channel, u32) {
        self.find_channels(|output| output.is_back_edge)
    }

    /// Returns the channels that lead back to the task's own operator, if it is in a cycle.
    pub(crate) fn back_edges(&self) -> Option<Range<Channel>> {
        let output = self.outputs.iter().find(|output| output.is_back_edge)?;
        Some(output.first..output.first + output.channels as usize)
    }

    /// Returns `(first channel, count)` for the first downstream operator that matches `predicate`.
    fn find_channels(&self, predicate: impl Fn(&Outgoing) -> bool) -> (Channel, u32) {
        let found = self.outputs.iter().find(|output| predicate(output));
        found.map_or((0, 1), |output| (output.first, output.channels))
    }
}
