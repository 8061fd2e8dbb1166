//! The two-phase commit of a sink.
//!
//! A sink buffers its output and stores the buffer in the next snapshot as a prepared transaction.
//! When that snapshot completes, the sink writes the transaction to the output. Repeating the
//! commit after a crash is safe, because it writes the same bytes at the same offset.

use std::collections::{BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::mem::take;
use std::path::{self, Component, PathBuf};
use std::sync::Arc;

use chandy_lamport::SnapshotId;

use crate::body::ports::Ports;
use crate::body::push::Push;
use crate::body::{CapturedState, Emitter, RestoredState, TaskInfo};
#[cfg(feature = "files")]
use crate::connectors::files::FileOutput;
use crate::connectors::output_state::{
    Contents, FormerOutput, OutputState, Publication, SinkState,
};
use crate::{Output, Record, RestoreError, Sink, TaskError, Time};

/// A pseudo snapshot ID whose completion signals that the restore has succeeded.
///
/// Restoring a sink only checks its outputs. They are not modified until this ID is reported
/// complete, so all outputs stay intact if any task rejects the snapshot.
pub(crate) const RESTORED: SnapshotId = SnapshotId(0);

/// Opens the output of a subtask.
pub(crate) type OpenOutput = Arc<dyn Fn(u32) -> Box<dyn Output> + Send + Sync>;

pub(crate) struct Transactional<S> {
    pub(crate) sink: S,
    pub(crate) committer: Committer,
}

/// The part of a sink that does not depend on the type of its records.
pub(crate) struct Committer {
    open: OpenOutput,
    ports: Ports,
    tasks: u32,
    output: Box<dyn Output>,
    state: OutputState,
    /// Formatted records since the last snapshot.
    buffer: Vec<u8>,
    prepared: VecDeque<(SnapshotId, Vec<u8>)>,
    /// The outputs of tasks that a scale-down removed. They keep their contents but receive no new
    /// records.
    retired: Vec<OutputState>,
    former: Vec<FormerOutput>,
    resets: Vec<Reset>,
    /// Whether the runtime commits the output itself.
    is_detached: bool,
    has_input_ended: bool,
    /// The first snapshot that was captured after the end of the input.
    final_snapshot: Option<SnapshotId>,
}

/// An output that has passed its checks, and will be reset to its snapshot state on [`RESTORED`].
struct Reset {
    state: OutputState,
    /// The output of a removed task, or `None` to reset this task's own output.
    retired: Option<Box<dyn Output>>,
    /// Whether a rolled-back run has written different bytes where the prepared transactions
    /// belong.
    overwrites: bool,
}

impl Committer {
    pub(crate) fn new(open: OpenOutput, info: &TaskInfo, ports: &Ports) -> Self {
        let output = open(info.subtask);
        Self {
            state: OutputState::empty(info.subtask, output.output_location()),
            open,
            ports: ports.clone(),
            tasks: info.tasks,
            output,
            buffer: Vec::new(),
            prepared: VecDeque::new(),
            retired: Vec::new(),
            former: Vec::new(),
            resets: Vec::new(),
            is_detached: false,
            has_input_ended: false,
            final_snapshot: None,
        }
    }

    fn prepare_transaction(&mut self, id: SnapshotId) {
        if !self.buffer.is_empty() {
            self.prepared.push_back((id, take(&mut self.buffer)));
        }
    }

    fn capture(&mut self, id: SnapshotId) -> Vec<u8> {
        self.prepare_transaction(id);
        let mut own = self.state.clone();
        // The transactions may be large, so they are lent and not copied.
        let lent = self.prepared.iter_mut().map(|(_, bytes)| take(bytes));
        own.prepared.extend(lent);
        if self.has_input_ended {
            self.final_snapshot.get_or_insert(id);
            // The snapshot carries the signal, because another process may commit it.
            if self.output.delays_publication() && !own.is_complete() {
                own.publication = Publication::Due;
            }
        }
        let outputs = self.retired.iter().cloned().chain([own]).collect();
        let mut sink = SinkState {
            snapshot: Some(id.0),
            outputs,
            former: self.former.clone(),
            abandoned: Vec::new(),
        };
        let encoded = sink.to_bytes();
        let own = sink.outputs.pop().expect("the own output comes last");
        let lent = own.prepared.into_iter().skip(self.state.prepared.len());
        for ((_, bytes), lent) in self.prepared.iter_mut().zip(lent) {
            *bytes = lent;
        }
        encoded
    }

    fn commit(&mut self, up_to: SnapshotId) -> Result<(), TaskError> {
        if self.is_detached {
            self.assume_committed(up_to);
            return Ok(());
        }
        for reset in take(&mut self.resets) {
            self.reset(reset)?;
        }
        let committed = self.state.committed;
        // This also commits the transactions of earlier snapshots that were aborted.
        while let Some((_, bytes)) = self.prepared.front().filter(|(id, _)| *id <= up_to) {
            self.state.commit(&mut *self.output, bytes)?;
            self.prepared.pop_front();
        }
        if self.state.committed == committed && self.state.is_complete() {
            return Ok(());
        }
        let is_last = self.final_snapshot.is_some_and(|id| id <= up_to);
        self.state.publish(&mut *self.output, is_last)
    }

    /// Changes the state as the runtime's commit does, without touching the output.
    fn assume_committed(&mut self, up_to: SnapshotId) {
        while let Some((_, bytes)) = self.prepared.front().filter(|(id, _)| *id <= up_to) {
            self.state.advance(bytes);
            self.prepared.pop_front();
        }
        if self.output.delays_publication() && self.state.committed > 0 {
            self.state.publication = Publication::Pending;
        }
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.is_detached = from.detached;
        self.claim_output()?;
        let mut has_own = false;
        let mut known = BTreeSet::new();
        for bytes in &from.commit {
            let sink = SinkState::from_bytes(bytes, self.state.subtask)?;
            let is_rollback = sink.snapshot.is_none();
            self.former.extend(sink.former);
            for mut state in sink.outputs {
                let is_own = state.subtask == self.state.subtask;
                has_own |= is_own;
                known.insert(state.subtask);
                if from.detached
                    || (!is_own && !is_rollback && state.is_complete() && !state.is_empty())
                {
                    take(&mut state.prepared)
                        .iter()
                        .for_each(|bytes| state.advance(bytes));
                    self.adopt_output(state);
                } else if is_own {
                    self.check_own_output(state, is_rollback)?;
                } else {
                    self.check_retired(state, is_rollback)?;
                }
            }
            if !from.detached {
                sink.abandoned
                    .into_iter()
                    .try_for_each(|old| self.check_abandoned(old))?;
            }
        }
        if has_own && !from.detached && !self.ports.has_checked_outputs {
            self.check_later_tasks(&known)?;
        }
        if has_own || from.detached {
            Ok(())
        } else if self.ports.overwrites_outputs && from.commit.is_empty() {
            self.check_and_schedule_reset(self.state.clone(), None, false)
        } else {
            self.init_new_output()
        }
    }

    /// Fails if another task has already claimed this output's location.
    ///
    /// Outputs that cannot be read back are exempt. This accommodates Kafka, which fences a second
    /// producer itself, and whose locations are unique only within one cluster.
    fn claim_output(&mut self) -> Result<(), RestoreError> {
        let Some(location) = self
            .state
            .location
            .as_ref()
            .filter(|at| !self.ports.claim(&resolve_location(at)))
        else {
            return Ok(());
        };
        match self.output.read_back(0, &mut []) {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
            _ => Err(RestoreError::SharedOutput(location.clone())),
        }
    }

    /// Fails if a task has published records that neither the job nor the snapshot knows. That
    /// happens if the storage is a copy from before a scale-up. Each task checks the outputs that
    /// it would inherit, if their locations follow from its own.
    fn check_later_tasks(&self, known: &BTreeSet<u32>) -> Result<(), TaskError> {
        let own = self.output.output_location().unwrap_or_default();
        let subtask = self.state.subtask;
        let directory = own.strip_prefix(&format!("files:{subtask}:"));
        let sink = own.strip_suffix(&format!("-{subtask}"));
        let sink = sink.filter(|sink| sink.starts_with("kafka-sink:"));
        let later = (1..=LATER_TASKS_MAX)
            .filter_map(|turn| subtask.checked_add(self.tasks.checked_mul(turn)?));
        for task in later.filter(|task| !known.contains(task)) {
            let location = match (directory, sink) {
                (Some(directory), _) => format!("files:{task}:{directory}"),
                (None, Some(sink)) => format!("{sink}-{task}"),
                (None, None) => break,
            };
            // The job may have no right to ask for another task.
            match self.output.length_at(&location).unwrap_or(None) {
                Some(length @ 1..) => {
                    return Err(TaskError::from(RestoreError::AbandonedOutput {
                        output: location,
                        length,
                        expected: 0,
                    }));
                }
                // Each task of a Kafka sink leaves a record, so there is no later one.
                None if sink.is_some() => break,
                _ => {}
            }
        }
        Ok(())
    }

    /// Initializes an output that is not recorded in the snapshot.
    fn init_new_output(&mut self) -> Result<(), TaskError> {
        self.output.begin().map_err(TaskError::io(RESUMING))
    }

    fn check_own_output(&mut self, state: OutputState, is_rollback: bool) -> Result<(), TaskError> {
        let has_moved = self.state.location.is_some() && state.location != self.state.location;
        // Check whether the output has moved. Skip this if the snapshot has neither a location nor
        // committed bytes, because an empty output may then simply have missed its first commit.
        if has_moved && (state.location.is_some() || state.committed > 0) {
            if state.is_empty() {
                self.warn_of_unannounced_move(&state);
                return self.init_new_output();
            }
            // Treat the output as new only if it is empty. The default `begin` would truncate an
            // output that was moved along with its contents.
            if self.ports.allows_new_outputs && self.is_output_empty()? {
                self.record_former_output(&state, is_rollback)?;
                return self.init_new_output();
            }
        }
        // Reject an empty output at a new location here. The content comparison below would accept
        // it, because there are no committed bytes to compare.
        if state.location.is_some()
            && state.location != self.state.location
            && state.committed == 0
            && !state.is_empty()
            && self.is_output_empty()?
        {
            return Err(TaskError::from(RestoreError::OutputDiverged {
                operator: self.ports.operator.clone(),
                output: self.output_name(),
            }));
        }
        self.check_and_schedule_reset(state, None, is_rollback || has_moved)
    }

    /// An output without records cannot show whether it has moved, or belongs to another job.
    fn warn_of_unannounced_move(&self, old: &OutputState) {
        let is_expected = self.ports.allows_new_outputs || self.ports.has_checked_outputs;
        if let Some(old) = old.location.as_ref().filter(|_| !is_expected) {
            log::warn!(
                "the snapshot is of a job that writes to {old}, and this one writes to {}: make \
                 sure that it uses its own storage",
                self.output_name()
            );
        }
    }

    fn output_name(&self) -> String {
        let location = self.state.location.clone();
        location.unwrap_or_else(|| self.state.subtask.to_string())
    }

    fn is_output_empty(&mut self) -> Result<bool, TaskError> {
        let Err(error) = self.output.read_back(0, &mut [0]) else {
            return Ok(false);
        };
        match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::NotFound => Ok(true),
            ErrorKind::Unsupported => Ok(self.length_at(&self.output_name())?.unwrap_or(0) == 0),
            _ => Err(TaskError::io(RESUMING)(error)),
        }
    }

    fn length_at(&self, location: &str) -> Result<Option<u64>, TaskError> {
        self.output
            .length_at(location)
            .map_err(|error| match error.kind() {
                ErrorKind::Unsupported => RestoreError::UncheckedOutput(location.into()).into(),
                _ => TaskError::io(format!("checking output {location}"))(error),
            })
    }

    /// Checks that the sink's previous output is complete, and remembers that output for later
    /// rollbacks.
    fn record_former_output(
        &mut self,
        state: &OutputState,
        is_rollback: bool,
    ) -> Result<(), TaskError> {
        let Some(location) = state.location.clone() else {
            if state.prepared.is_empty() {
                return Ok(());
            }
            return Err(RestoreError::UncheckedOutput(state.subtask.to_string()).into());
        };
        if !state.is_complete() {
            let is_accepted = match self.length_at(&location)? {
                Some(length) if length >= state.committed => length >= state.final_length(),
                // The output was emptied or rolled back, so its pending commit can never be
                // completed. This is acceptable only during a rollback, and not if the missing
                // bytes may just be unpublished.
                Some(_) => is_rollback && state.publication == Publication::Done,
                // Reject a missing output, because it may have been archived before its last commit
                // was written.
                None => false,
            };
            if !is_accepted {
                return Err(RestoreError::UncommittedOutput(location).into());
            }
        }
        if self.has_other_records(state, &location) {
            return Err(RestoreError::ChangedOutput(location).into());
        }
        self.former.push(FormerOutput {
            subtask: state.subtask,
            location,
            length: state.final_length(),
        });
        Ok(())
    }

    /// Whether the old output at `location` is known to differ from `state`.
    fn has_other_records(&self, state: &OutputState, location: &str) -> bool {
        let is_file = path::Path::new(location).is_file();
        // A job needs no other kind of output that is complete, whose server may be gone.
        if !is_file && state.is_complete() {
            return false;
        }
        // An empty output is how an operator gives up the old records.
        let Ok(Some(length @ 1..)) = self.output.length_at(location) else {
            return false;
        };
        #[cfg(feature = "files")]
        if is_file && length == state.final_length() {
            let contents = state.compare(&mut FileOutput::new(location.as_ref()));
            return contents.is_ok_and(|contents| contents != Contents::Consistent);
        }
        length != state.final_length()
    }

    /// Fails if a rolled-back run has changed an output that this task will not reset.
    fn check_abandoned(&self, old: FormerOutput) -> Result<(), TaskError> {
        let retired = self.resets.iter().filter(|reset| reset.retired.is_some());
        let mut opened = retired.map(|reset| &reset.state).chain([&self.state]);
        if opened.any(|state| state.location.as_ref() == Some(&old.location)) {
            return Ok(());
        }
        match self.length_at(&old.location)? {
            Some(length) if length != old.length => {
                Err(TaskError::from(RestoreError::AbandonedOutput {
                    output: old.location,
                    length,
                    expected: old.length,
                }))
            }
            _ => Ok(()),
        }
    }

    fn check_retired(&mut self, state: OutputState, is_rollback: bool) -> Result<(), TaskError> {
        let output = (self.open)(state.subtask);
        // Check that the location matches the snapshot, because a single-task program may return
        // the same file for every subtask.
        if state.location.is_some() && output.output_location() == state.location {
            return self.check_and_schedule_reset(state, Some(output), is_rollback);
        }
        Err(TaskError::from(RestoreError::Outputs {
            name: self.ports.operator.clone(),
            job: self.tasks,
            snapshot: state.subtask.saturating_add(1),
        }))
    }

    /// Checks that an output can be resumed, and schedules its reset to `state`. If `compares` is
    /// set, the output's contents are also compared with `state`.
    fn check_and_schedule_reset(
        &mut self,
        state: OutputState,
        mut retired: Option<Box<dyn Output>>,
        compares: bool,
    ) -> Result<(), TaskError> {
        let output = retired.as_mut().unwrap_or(&mut self.output);
        let location = output.output_location();
        // Snapshots from earlier releases have no locations and always look like rollbacks, so do
        // not report them as such.
        let is_rollback = compares && state.location.is_some();
        output
            .check_resumption(&state.commit_points(), is_rollback)
            .map_err(TaskError::io(RESUMING))?;
        let contents = compares.then(|| state.compare(&mut **output)).transpose();
        let contents = contents.map_err(TaskError::io(RESUMING))?;
        if contents == Some(Contents::CommittedDiffer) {
            return Err(TaskError::from(RestoreError::OutputDiverged {
                operator: self.ports.operator.clone(),
                output: location.unwrap_or_else(|| state.subtask.to_string()),
            }));
        }
        // Only a later snapshot can have committed further bytes, even if its manifest is lost.
        if let Some(input) = self.ports.deleting_source.clone()
            && output.read_back(state.final_length(), &mut [0]).is_ok()
        {
            let skipped = Vec::new();
            return Err(RestoreError::DeletedInput { input, skipped }.into());
        }
        // Overwrite only at the original location: elsewhere, the bytes may be another program's.
        let overwrites = contents == Some(Contents::PreparedDiffer) && location == state.location;
        self.resets.push(Reset {
            state,
            retired,
            overwrites,
        });
        Ok(())
    }

    /// Rewrites and truncates an output so that it matches the snapshot exactly.
    fn reset(&mut self, reset: Reset) -> Result<(), TaskError> {
        let Reset {
            mut state,
            mut retired,
            overwrites,
        } = reset;
        let is_last = retired.is_some() || state.publication == Publication::Due;
        let output = retired.as_mut().unwrap_or(&mut self.output);
        if overwrites {
            output
                .truncate(state.committed)
                .map_err(TaskError::io(RESUMING))?;
        }
        for bytes in take(&mut state.prepared) {
            state.commit(&mut **output, &bytes)?;
        }
        output
            .truncate(state.committed)
            .map_err(TaskError::io(RESUMING))?;
        state.publish(&mut **output, is_last)?;
        state.location = output.output_location();
        self.adopt_output(state);
        Ok(())
    }

    fn adopt_output(&mut self, state: OutputState) {
        if state.subtask == self.state.subtask {
            self.state = state;
        } else if !state.is_empty() {
            self.retired.push(state);
        }
    }
}

impl<T: Record, S: Sink<T>> Push<T> for Transactional<S> {
    fn batch(&mut self, records: Vec<T>, _out: &mut Emitter) -> Result<(), TaskError> {
        let Committer { buffer, output, .. } = &mut self.committer;
        for record in &records {
            let start = buffer.len();
            self.sink.encode(record, buffer);
            if let Err(error) = output.check_record(buffer.get(start..).unwrap_or_default()) {
                let operator = &self.committer.ports.operator;
                let what = format!("checking a record for the sink of \"{operator}\"");
                return Err(TaskError::io(what)(error));
            }
        }
        Ok(())
    }

    fn input_ended(&mut self) {
        self.committer.has_input_ended = true;
    }

    fn watermark(&mut self, _time: Time, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    fn capture(&mut self, id: SnapshotId, into: &mut CapturedState) -> Result<(), TaskError> {
        into.transactions = self.committer.capture(id);
        Ok(())
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.committer.restore(from)
    }

    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError> {
        self.committer.commit(id)
    }

    fn finish(&mut self) -> Result<(), TaskError> {
        let id = SnapshotId(u64::MAX);
        // Replicas also commit in this way while they run.
        self.committer.final_snapshot = self.committer.has_input_ended.then_some(id);
        self.committer.prepare_transaction(id);
        self.committer.commit(id)
    }
}

/// Returns the same text for all spellings of a location that is a path, or is `files:TASK:PATH`.
/// Other locations stay as distinct as they were.
fn resolve_location(location: &str) -> String {
    let rolling = location
        .strip_prefix("files:")
        .and_then(|rest| rest.split_once(':'));
    let (task, path) = rolling.unwrap_or(("", location));
    let mut resolved = PathBuf::new();
    for component in path::absolute(path)
        .unwrap_or_else(|_| path.into())
        .components()
    {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
        // The last components may not exist yet.
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    format!("{task}:{}", resolved.display())
}

/// How many unknown tasks each task looks for.
const LATER_TASKS_MAX: u32 = 16;
const RESUMING: &str = "resuming the output";
