//! Matches snapshot state to operators by name, so that operators keep their state when the program
//! changes.

use std::collections::{BTreeMap, BTreeSet};

use chandy_lamport::Manifest;
use chandy_lamport::manifest::{Part, Task as TaskId};

use crate::connectors::split_source::combine_task_cursors;
use crate::error::restore_error::RestoreError;
use crate::job::{Operator, operator_index};
use crate::restore::metadata::JobMetadata;
use crate::time::watermarks::min_watermark;
use crate::{Job, TaskError};

/// Fails if a parameter that determines the meaning of keyed state has changed since the snapshot.
pub(crate) fn check_parameters(job: &Job, notes: &JobMetadata) -> Result<(), RestoreError> {
    for (new, parameters) in job.descriptors().iter().zip(job.parameters()) {
        let old = find_operator(&notes.operators, |old| old.has_same_name(new));
        let stored = old.and_then(|old| notes.parameters.get(old)?.as_deref());
        RestoreError::compare_parameters(&new.name, stored, parameters.as_deref())?;
    }
    Ok(())
}

/// Adapts a snapshot to `job` by assigning each part to the operator that inherits it.
///
/// # Errors
///
/// Fails if some state has no matching operator, or cannot be redistributed among the job's tasks.
pub(crate) fn adapt_manifest(
    job: &Job,
    manifest: &Manifest,
    notes: &JobMetadata,
) -> Result<Manifest, TaskError> {
    let current = job.descriptors();
    let (mut adapted, same) = if notes.operators.is_empty() {
        check_kinds(current, manifest)?;
        (manifest.clone(), true)
    } else if notes.operators == current {
        (manifest.clone(), true)
    } else {
        check_names(job, &notes.operators)?;
        (remap_operators(job, &notes.operators, manifest)?, false)
    };
    check_parameters(job, notes)?;
    check_sources(job, &adapted)?;
    let in_flight = |(_, part): &(TaskId, Part)| !part.channels.is_empty();
    let has_same_tasks = same && adapted.parts.iter().map(|(of, _)| *of).eq(job.ids());
    // In-flight records are stored by channel index, which is valid only in an identical graph.
    if !has_same_tasks && adapted.parts.iter().any(in_flight) {
        return Err(RestoreError::UnderWay.into());
    }
    // If the snapshot does not list the inputs, assume that any change to the job reordered them.
    if !has_same_tasks || !notes.inputs.is_empty() {
        remap_watermarks(job, notes, &mut adapted)?;
    }
    share_task_cursors(job, &mut adapted);
    Ok(adapted)
}

/// Gives each task of a source that lists splits the cursors of all tasks of the source that it
/// replaces, because the splits are now assigned differently.
fn share_task_cursors(job: &Job, manifest: &mut Manifest) {
    let current = job.descriptors();
    for ((operator, tasks), descriptor) in job.parallelism().into_iter().zip(current) {
        let own = manifest
            .parts
            .iter()
            .filter(|(task, _)| task.operator == operator);
        let mut positions = own
            .map(|(_, part)| &part.cursor[..])
            .filter(|at| !at.is_empty())
            .peekable();
        if !descriptor.lists_splits(current) || positions.peek().is_none() {
            continue;
        }
        let cursor = combine_task_cursors(positions);
        let mut parts = BTreeMap::from_iter(manifest.parts.drain(..));
        parts.retain(|task, _| task.operator != operator || task.subtask < tasks);
        for subtask in 0..tasks {
            let part = parts.entry(TaskId { operator, subtask }).or_default();
            (part.groups, part.cursor) = (job.key_groups().range(subtask, tasks), cursor.clone());
        }
        manifest.parts.extend(parts);
    }
}

/// Resets all input watermarks of an operator to their minimum if its inputs have changed.
///
/// Watermarks are stored by input index. Without this reset, a slow input could inherit the
/// watermark of a fast input, and its records would be dropped as late.
///
/// The tasks behind a fork each follow one sender, so they may differ. All take their common
/// minimum, as their receivers do. A faster task would not send its watermark to them again.
fn remap_watermarks(
    job: &Job,
    stored: &JobMetadata,
    manifest: &mut Manifest,
) -> Result<(), TaskError> {
    let current = JobMetadata::from_job(job);
    let mut slowest_task = BTreeMap::new();
    for (task, part) in &manifest.parts {
        let operator = current.operators.get(operator_index(task.operator));
        if operator.is_some_and(|it| !it.is_stateful && !it.is_source(&current.operators)) {
            let time = min_watermark(&part.cursor)?;
            let slowest = slowest_task.entry(task.operator).or_insert(time);
            *slowest = time.min(*slowest);
        }
    }
    for (task, part) in &mut manifest.parts {
        let operator = current
            .operators
            .get(operator_index(task.operator))
            .ok_or(TaskError::Snapshot)?;
        let name = operator.full_name();
        if operator.is_source(&current.operators) || stored.senders(&name) == current.senders(&name)
        {
            continue;
        }
        if !part.channels.is_empty() {
            return Err(RestoreError::UnderWay.into());
        }
        let slowest = match slowest_task.get(&task.operator) {
            Some(time) => time.to_le_bytes(),
            None => min_watermark(&part.cursor)?.to_le_bytes(),
        };
        part.cursor = slowest.repeat(part.cursor.len() / slowest.len());
    }
    Ok(())
}

/// Checks a snapshot that has no operator names. Operators are then matched by position, so each
/// must be of the same kind as before.
fn check_kinds(current: &[Operator], manifest: &Manifest) -> Result<(), RestoreError> {
    let mut missing: BTreeSet<_> = (0..current.len()).collect();
    for (task, part) in &manifest.parts {
        let index = operator_index(task.operator);
        let operator = current.get(index).ok_or(RestoreError::Unnamed)?;
        let is_stateful = operator.is_stateful || part.state.is_empty();
        if !is_stateful || operator.is_sink == part.transactions.is_empty() {
            return Err(RestoreError::Unnamed);
        }
        missing.remove(&index);
    }
    let all = missing.is_empty();
    all.then_some(()).ok_or(RestoreError::Unnamed)
}

/// Checks that the number of operators with each name is unchanged, because only then can operators
/// that share a name be paired.
fn check_names(job: &Job, before: &[Operator]) -> Result<(), RestoreError> {
    let current = job.descriptors();
    for Operator { name, .. } in current
        .iter()
        .filter(|current| !job.discards_state_of(&current.name))
    {
        let count = |all: &[Operator]| all.iter().filter(|other| other.name == *name).count();
        let (job, snapshot) = (count(current), count(before));
        if snapshot > 0 && job != snapshot {
            let name = name.clone();
            return Err(RestoreError::Ambiguous {
                name,
                job,
                snapshot,
            });
        }
    }
    Ok(())
}

/// Renumbers the parts of `manifest` for `job`, by matching the operators in `before` to the job's
/// operators by name.
fn remap_operators(
    job: &Job,
    before: &[Operator],
    manifest: &Manifest,
) -> Result<Manifest, TaskError> {
    let current = job.descriptors();
    let mut parts: BTreeMap<TaskId, Part> = BTreeMap::new();
    for (task, part) in &manifest.parts {
        let old = before
            .get(operator_index(task.operator))
            .ok_or(TaskError::Snapshot)?;
        let mut part = part.clone();
        let same = find_operator(current, |new| {
            new.has_same_name(old) && new.is_source(current) == old.is_source(before)
        });
        let (is_stateful, is_discarded) =
            (!part.state.is_empty(), job.discards_state_of(&old.name));
        let has_state = is_stateful
            || !part.channels.is_empty()
            || (old.is_source(before) && !part.cursor.is_empty());
        if same.is_none() && has_state && !is_discarded {
            return Err(RestoreError::Operator(old.name.clone()).into());
        }
        if is_stateful && same.is_some_and(|same| !current[same].is_stateful) {
            if !is_discarded {
                return Err(RestoreError::Stateless(old.name.clone()).into());
            }
            part.state.clear();
        }
        let at = |operator: usize| TaskId {
            operator: u32::try_from(operator).unwrap_or(u32::MAX),
            subtask: task.subtask,
        };
        parts.extend(same.map(|same| (at(same), part)));
    }
    Ok(Manifest {
        parts: parts.into_iter().collect(),
        ..*manifest
    })
}

/// Checks that the parallelism of each source is unchanged. A cursor belongs to a single task, so
/// sources cannot be rescaled. Those that list splits store no cursor for their tasks.
fn check_sources(job: &Job, manifest: &Manifest) -> Result<(), RestoreError> {
    let current = job.descriptors();
    for ((operator, (name, tasks)), descriptor) in (0..).zip(job.operators()).zip(current) {
        let parts = manifest.parts.iter();
        let own = parts.filter(|(task, part)| task.operator == operator && !part.cursor.is_empty());
        if let Some(snapshot) = own.map(|(task, _)| task.subtask.saturating_add(1)).max()
            && descriptor.is_source(current)
            && !descriptor.is_stateful
            && snapshot != tasks
        {
            return Err(RestoreError::SourceTasks {
                name: name.into(),
                job: tasks,
                snapshot,
            });
        }
    }
    Ok(())
}

fn find_operator(all: &[Operator], predicate: impl Fn(&Operator) -> bool) -> Option<usize> {
    all.iter().position(predicate)
}
