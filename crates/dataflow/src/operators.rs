//! Assigns the state in snapshots to operators by name, so that a changed program keeps the state
//! of the operators that it still has.

use std::collections::{BTreeMap, BTreeSet};

use chandy_lamport::{Manifest, Part, Task as TaskId};
use serde::{Deserialize, Serialize};

use crate::message::{from_bytes, to_bytes};
use crate::restore_error::RestoreError;
use crate::sink::is_untouched;
use crate::{Job, TaskError};

/// The description of an operator in the notes of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operator {
    name: String,
    /// The operator's index among the operators with this name.
    number: u32,
    /// The operator that reads the source of its records; a source refers to itself.
    source: u32,
    /// Whether the operator has keyed state.
    keeps: bool,
    /// Whether the operator writes outputs. If one operator of a stream does, another can take over
    /// from it.
    writes: bool,
}

impl Operator {
    /// The next operator of a job, after all those before it.
    pub(crate) fn next(
        before: &[Self],
        name: &str,
        source: usize,
        (keeps, writes): (bool, bool),
    ) -> Self {
        let same = before.iter().filter(|operator| operator.name == name);
        Self {
            name: name.into(),
            number: u32::try_from(same.count()).unwrap_or(u32::MAX),
            source: u32::try_from(source).unwrap_or(u32::MAX),
            keeps,
            writes,
        }
    }

    fn is(&self, other: &Self) -> bool {
        (&self.name, self.number) == (&other.name, other.number)
    }

    /// The operator that reads this operator's source.
    fn source_in<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        all.get(place(self.source))
    }

    fn reads(&self, all: &[Self]) -> bool {
        self.source_in(all).is_some_and(|source| source.is(self))
    }

    fn shares_source(&self, all: &[Self], other: &Self, others: &[Self]) -> bool {
        let sources = self.source_in(all).zip(other.source_in(others));
        sources.is_some_and(|(own, other)| own.is(other))
    }
}

/// The notes of a job's snapshots.
pub(crate) fn notes(job: &Job) -> Vec<u8> {
    to_bytes(&job.described())
}

/// Adapts a snapshot to this job: each part is assigned to the operator that continues with it.
///
/// # Errors
///
/// State that no operator continues with, or that cannot be distributed as the job requires.
pub(crate) fn fit(job: &Job, manifest: &Manifest, notes: &[u8]) -> Result<Manifest, TaskError> {
    let now = job.described();
    let (fitted, same) = if notes.is_empty() {
        check_kinds(now, manifest)?;
        (manifest.clone(), true)
    } else {
        let before: Vec<Operator> = from_bytes(notes)?;
        if before == now {
            (manifest.clone(), true)
        } else {
            check_names(job, &before)?;
            (rename(job, &before, manifest)?, false)
        }
    };
    check_tasks(job, &fitted)?;
    let under_way = |(_, part): &(TaskId, Part)| !part.channels.is_empty();
    let same_tasks = same && fitted.parts.iter().map(|(of, _)| *of).eq(job.ids());
    if !same_tasks && fitted.parts.iter().any(under_way) {
        return Err(RestoreError::UnderWay.into());
    }
    Ok(fitted)
}

/// Without names, operators are identified by their positions: they must at least be of the same
/// kinds.
fn check_kinds(now: &[Operator], manifest: &Manifest) -> Result<(), RestoreError> {
    let mut missing: BTreeSet<_> = (0..now.len()).collect();
    for (task, part) in &manifest.parts {
        let place = place(task.operator);
        let operator = now.get(place).ok_or(RestoreError::Unnamed)?;
        let keeps = operator.keeps || part.state.is_empty();
        if !keeps || operator.writes == part.transactions.is_empty() {
            return Err(RestoreError::Unnamed);
        }
        missing.remove(&place);
    }
    let all = missing.is_empty();
    all.then_some(()).ok_or(RestoreError::Unnamed)
}

/// Operators that share a name are distinguished by their order, which is only valid if their
/// number is the same.
fn check_names(job: &Job, before: &[Operator]) -> Result<(), RestoreError> {
    let now = job.described();
    for Operator { name, .. } in now.iter().filter(|now| !job.leaves_out(&now.name)) {
        let count = |all: &[Operator]| all.iter().filter(|other| other.name == *name).count();
        let (job, snapshot) = (count(now), count(before));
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

fn rename(job: &Job, before: &[Operator], manifest: &Manifest) -> Result<Manifest, TaskError> {
    let now = job.described();
    let mut parts: BTreeMap<TaskId, Part> = BTreeMap::new();
    for (task, part) in &manifest.parts {
        let old = before
            .get(place(task.operator))
            .ok_or(TaskError::Snapshot)?;
        let mut part = part.clone();
        let transactions = std::mem::take(&mut part.transactions);
        let same = find(now, |new| {
            new.is(old) && new.reads(now) == old.reads(before)
        });
        let writer =
            find(now, |new| new.writes && new.is(old)).or_else(|| only_writer(now, before, old));
        let (keeps, left_out) = (!part.state.is_empty(), job.leaves_out(&old.name));
        let has_state =
            keeps || !part.channels.is_empty() || (old.reads(before) && !part.cursor.is_empty());
        let lost =
            (same.is_none() && has_state) || (writer.is_none() && !is_untouched(&transactions));
        if lost && !left_out {
            return Err(RestoreError::Operator(old.name.clone()).into());
        }
        if keeps && same.is_some_and(|same| !now[same].keeps) {
            if !left_out {
                return Err(RestoreError::Stateless(old.name.clone()).into());
            }
            part.state.clear();
        }
        let at = |operator: usize| TaskId {
            operator: u32::try_from(operator).unwrap_or(u32::MAX),
            subtask: task.subtask,
        };
        if let Some(writer) = writer {
            parts.entry(at(writer)).or_default().transactions = transactions;
        }
        if let Some(same) = same {
            let place = parts.entry(at(same)).or_default();
            part.transactions = std::mem::take(&mut place.transactions);
            *place = part;
        }
    }
    Ok(Manifest {
        parts: parts.into_iter().collect(),
        ..*manifest
    })
}

/// The position of a source and the end of an output belong to one task each.
fn check_tasks(job: &Job, manifest: &Manifest) -> Result<(), RestoreError> {
    let now = job.described();
    for ((operator, (name, tasks)), of) in (0..).zip(job.operators()).zip(now) {
        let count = |has: &dyn Fn(&Part) -> bool| {
            let parts = manifest.parts.iter();
            let own = parts.filter(|(of, part)| of.operator == operator && has(part));
            own.map(|(of, _)| of.subtask.saturating_add(1)).max()
        };
        let name = || name.to_owned();
        match count(&|part| !part.cursor.is_empty()) {
            Some(snapshot) if of.reads(now) && snapshot != tasks => {
                return Err(RestoreError::SourceTasks {
                    name: name(),
                    job: tasks,
                    snapshot,
                });
            }
            _ => {}
        }
        match count(&|part| !is_untouched(&part.transactions)) {
            Some(snapshot) if snapshot > tasks => {
                return Err(RestoreError::Outputs {
                    name: name(),
                    job: tasks,
                    snapshot,
                });
            }
            _ => {}
        }
    }
    Ok(())
}

/// The operator that continues the output of a stream whose operators were renamed: this is only
/// clear if the stream has one output now, and had one before.
fn only_writer(now: &[Operator], before: &[Operator], old: &Operator) -> Option<usize> {
    let writers = |all: &[Operator]| {
        let mut writers = Vec::new();
        for (place, operator) in all.iter().enumerate() {
            if operator.writes && operator.shares_source(all, old, before) {
                writers.push(place);
            }
        }
        writers
    };
    match (&writers(now)[..], &writers(before)[..]) {
        ([writer], [_]) => Some(*writer),
        _ => None,
    }
}

fn find(all: &[Operator], is: impl Fn(&Operator) -> bool) -> Option<usize> {
    all.iter().position(is)
}

fn place(operator: u32) -> usize {
    usize::try_from(operator).unwrap_or(usize::MAX)
}
