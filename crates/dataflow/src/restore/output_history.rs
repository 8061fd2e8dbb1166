//! Assigns outputs to the tasks of a redeployed job.
//!
//! The invariant is that a manifest lists every output that holds records of the job, either in a
//! sink's state or in the manifest's notes.
//!
//! A rollback abandons the runs that followed the restored snapshot. Their manifests stay in
//! storage until the outputs have been restored. An output that appears only in those manifests
//! holds records that will be produced again, so it is emptied as soon as the job contains the sink
//! that wrote it. If that sink now writes to a different location, the restore fails instead,
//! because a job modifies only outputs that the program opens.

use std::collections::BTreeMap;

use chandy_lamport::Manifest;
use chandy_lamport::manifest::Task as TaskId;
use serde::{Deserialize, Serialize};

use crate::connectors::output_state::{FormerOutput, OutputState, SinkState};
use crate::job::OperatorName;
use crate::restore::identity::successor_sink_name;
use crate::restore::metadata::JobMetadata;
use crate::{Job, RestoreError, TaskError};

/// An output that holds records of the job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UsedOutput {
    pub(crate) operator: OperatorName,
    subtask: u32,
    location: Option<String>,
    /// Whether all records in the output come from runs that were rolled back.
    is_abandoned: bool,
}

/// The outputs recorded in a snapshot, keyed by operator name in the current job and by subtask
/// index.
pub(crate) struct OutputHistory {
    states: BTreeMap<(OperatorName, u32), OutputState>,
    used: BTreeMap<(OperatorName, u32), UsedOutput>,
    former: Vec<(OperatorName, FormerOutput)>,
    /// All outputs written by runs that were rolled back. One subtask may have several.
    abandoned: Vec<UsedOutput>,
    /// Whether other runs may have written to the outputs since the snapshot.
    pub(crate) is_rollback: bool,
}

impl OutputHistory {
    pub(crate) fn from_snapshot(
        job: &Job,
        manifest: &Manifest,
        notes: &JobMetadata,
    ) -> Result<Self, TaskError> {
        let (mut states, mut used, mut is_rollback) =
            (BTreeMap::new(), notes.detached.clone(), true);
        let mut former = notes.former.clone();
        let mut successors = BTreeMap::new();
        for (task, part) in manifest
            .parts
            .iter()
            .filter(|(_, part)| !part.transactions.is_empty())
        {
            let sink = SinkState::from_bytes(&part.transactions, task.subtask)?;
            is_rollback = sink.snapshot != Some(manifest.id);
            // The parts are sorted, so an operator's first part has its first output.
            let successor = successors.entry(task.operator).or_insert_with(|| {
                let first = sink.outputs.iter().find(|state| state.subtask == 0);
                let location = first.and_then(|state| state.location.as_deref());
                successor_sink_name(job, notes, task.operator, location)
            });
            let operator = successor.clone().ok_or(TaskError::Snapshot)?;
            former.extend(sink.former.into_iter().map(|old| (operator.clone(), old)));
            for state in sink.outputs {
                if !state.is_empty() {
                    used.push(UsedOutput {
                        operator: operator.clone(),
                        subtask: state.subtask,
                        location: state.location.clone(),
                        is_abandoned: false,
                    });
                }
                states.insert((operator.clone(), state.subtask), state);
            }
        }
        let by_task = |output: UsedOutput| ((output.operator.clone(), output.subtask), output);
        Ok(Self {
            states,
            former,
            abandoned: used
                .iter()
                .filter(|output| output.is_abandoned)
                .cloned()
                .collect(),
            used: used.into_iter().map(by_task).collect(),
            is_rollback,
        })
    }

    /// Adds the outputs in `other`, the history of a snapshot that the rollback discards, and marks
    /// them as abandoned.
    pub(crate) fn abandon(&mut self, other: Self) {
        self.abandoned.extend(other.abandoned);
        for (task, mut output) in other.used {
            output.is_abandoned = true;
            self.abandoned.push(output.clone());
            self.used.entry(task).or_insert(output);
        }
        let moves = other
            .former
            .into_iter()
            .filter(|old| !self.former.contains(old));
        self.abandoned
            .extend(moves.map(|(operator, old)| UsedOutput {
                operator,
                subtask: old.subtask,
                location: Some(old.location),
                is_abandoned: true,
            }));
    }

    /// Returns the outputs that an operator wrote in abandoned runs, excluding outputs that the
    /// restored snapshot also uses.
    fn abandoned_by(&self, operator: &OperatorName) -> impl Iterator<Item = FormerOutput> {
        let own = self
            .abandoned
            .iter()
            .filter(move |output| output.operator == *operator);
        own.filter_map(|output| {
            let is_same =
                |used: &UsedOutput| !used.is_abandoned && used.location == output.location;
            if self.used.values().any(is_same) {
                return None;
            }
            let location = output.location.clone()?;
            let former = self
                .former
                .iter()
                .rfind(|(_, old)| old.location == location);
            Some(FormerOutput {
                subtask: output.subtask,
                location,
                length: former.map_or(0, |(_, old)| old.length),
            })
        })
    }

    /// Assigns outputs to sink tasks by rewriting the sink states in `manifest`, which must already
    /// be adapted to `job`. Returns the job's metadata, which lists the outputs that remain
    /// unassigned.
    pub(crate) fn assign(
        mut self,
        job: &Job,
        manifest: &mut Manifest,
    ) -> Result<JobMetadata, RestoreError> {
        let mut sinks: BTreeMap<TaskId, SinkState> = BTreeMap::new();
        for ((operator, tasks), descriptor) in job.parallelism().into_iter().zip(job.descriptors())
        {
            let Some(name) = descriptor.sink_name() else {
                continue;
            };
            // Every sink task gets a state, even an empty one, to distinguish a restore from a
            // fresh start.
            let task = |subtask| TaskId {
                operator,
                subtask: subtask % tasks,
            };
            sinks.extend((0..tasks).map(|subtask| (task(subtask), SinkState::default())));
            for (_, old) in self.former.iter().filter(|(writer, _)| *writer == name) {
                let sink = sinks.entry(task(old.subtask)).or_default();
                sink.former.push(old.clone());
            }
            for old in self.abandoned_by(&name) {
                let sink = sinks.entry(task(old.subtask)).or_default();
                sink.abandoned.push(old);
            }
            for state in self.take_outputs(&name, tasks)? {
                let sink = sinks.entry(task(state.subtask)).or_default();
                sink.outputs.push(state);
            }
            self.former.retain(|(writer, _)| *writer != name);
            self.abandoned.retain(|output| output.operator != name);
        }
        self.states.retain(|_, state| !state.is_empty());
        for ((operator, subtask), state) in self.states {
            if !job.discards_state_of(&operator.0) {
                let is_in_job = job.operators().any(|(name, _)| name == operator.0);
                return Err(if is_in_job {
                    RestoreError::Sink(operator.0)
                } else {
                    RestoreError::Operator(operator.0)
                });
            }
            // Remember the removed sink's output, because the sink may be added back later with a
            // different location.
            let length = state.final_length();
            if let Some(location) = state.location {
                self.former.push((
                    operator,
                    FormerOutput {
                        subtask,
                        location,
                        length,
                    },
                ));
            }
        }
        let mut parts = BTreeMap::from_iter(manifest.parts.drain(..));
        parts
            .values_mut()
            .for_each(|part| part.transactions.clear());
        let snapshot = (!self.is_rollback).then_some(manifest.id);
        for (task, sink) in sinks {
            parts.entry(task).or_default().transactions = SinkState { snapshot, ..sink }.to_bytes();
        }
        manifest.parts.extend(parts);
        let mut detached = self.abandoned;
        detached.sort_unstable();
        detached.dedup();
        // Append these outputs last, because a restore takes each subtask's last entry as its
        // current output.
        detached.extend(self.used.into_values());
        Ok(JobMetadata {
            detached,
            former: self.former,
            ..JobMetadata::from_job(job)
        })
    }

    /// Removes and returns the outputs that `operator` must restore when it runs with `tasks`
    /// tasks.
    fn take_outputs(
        &mut self,
        operator: &OperatorName,
        tasks: u32,
    ) -> Result<Vec<OutputState>, RestoreError> {
        let mut keys = Vec::from_iter(self.states.keys().chain(self.used.keys()).cloned());
        keys.retain(|(name, _)| name == operator);
        keys.sort_unstable();
        keys.dedup();
        let mut states = Vec::new();
        // Check the highest subtask first, so that an error reports the required parallelism.
        for key in keys.iter().rev() {
            let (subtask, is_active) = (key.1, key.1 < tasks);
            let stored = self
                .states
                .remove(key)
                .filter(|state| is_active || !state.is_empty());
            let is_stored = stored.is_some();
            let abandoned = self.used.get(key).filter(|output| output.is_abandoned);
            let emptied =
                abandoned.map(|output| OutputState::empty(subtask, output.location.clone()));
            let Some(state) = stored.or(emptied) else {
                continue;
            };
            self.used.remove(key);
            // Keep an output if it has a location, because only the location can prove that the
            // program opens the same output as before.
            if state.location.is_some() || (is_active && is_stored) {
                states.push(state);
            } else if !is_active {
                return Err(RestoreError::Outputs {
                    name: operator.0.clone(),
                    job: tasks,
                    snapshot: subtask.saturating_add(1),
                });
            }
        }
        Ok(states)
    }
}
