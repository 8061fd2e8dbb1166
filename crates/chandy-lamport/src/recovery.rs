//! Finds the snapshot in a storage from which to resume.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::coordinator::Schedule;
use crate::mutation::broken;
use crate::name::Named;
use crate::{KeyGroups, Manifest, ManifestError, Part, SnapshotId, Storage, Task, savepoint};

/// Why a snapshot was skipped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// The snapshot's manifest is damaged.
    #[error("the manifest: {0}")]
    Manifest(#[from] ManifestError),
    /// The manifest belongs to another snapshot.
    #[error("the manifest belongs to snapshot {0}")]
    Misnamed(u64),
    /// A file is missing.
    #[error("file {0} is missing")]
    Missing(String),
    /// A file differs from the one that was written.
    #[error("file {0} is damaged")]
    Damaged(String),
}

/// The result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The newest complete snapshot.
    pub manifest: Option<Manifest>,
    /// Newer snapshots that are damaged, the newest first.
    pub skipped: Vec<(SnapshotId, Unusable)>,
    /// The highest snapshot ID found; new snapshots must have higher ones.
    pub last: SnapshotId,
}

/// Finds the newest snapshot whose manifest and files are all undamaged. Every file of it is read
/// once.
///
/// # Errors
///
/// An error of the storage. If the storage does not respond, the function does not fall back to an
/// older snapshot.
pub fn recover<S: Storage>(storage: &S, schedule: &Schedule) -> Result<Recovered, S::Error> {
    let names = storage.names()?;
    let mut ids: Vec<_> = names
        .iter()
        .filter_map(|name| Manifest::id_of(name))
        .collect();
    ids.sort_unstable_by(|a, b| b.cmp(a));
    let mut recovered = Recovered {
        last: last_number(&names),
        ..Recovered::default()
    };
    for id in ids {
        match load(storage, schedule, id)? {
            Ok(manifest) => {
                recovered.manifest = Some(manifest);
                break;
            }
            Err(unusable) => recovered.skipped.push((id, unusable)),
        }
    }
    Ok(recovered)
}

/// The highest snapshot number in any of these names.
pub(crate) fn last_number(names: &[String]) -> SnapshotId {
    let names = names
        .iter()
        .filter(|name| !name.starts_with(savepoint::PREFIX));
    let ids = names.filter_map(|name| {
        let numbers = name.split(['-', '.']).filter_map(|part| part.parse().ok());
        // Files of other programs may contain any number. It must leave enough numbers for new
        // snapshots.
        numbers
            .filter(|number| *number < ID_MAX / 2)
            .max()
            .map(SnapshotId)
    });
    ids.max().unwrap_or_default()
}

impl Recovered {
    /// The files that the resumed job can delete: those of its other snapshots, complete or not.
    /// Files whose name [`Manifest::name`], [`File::state_name`](crate::File::state_name) and
    /// [`File::channels_name`](crate::File::channels_name) cannot create belong to other programs,
    /// and if there is no snapshot to resume from, all files may.
    pub fn unneeded<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let Some(manifest) = &self.manifest else {
            return Vec::new();
        };
        let own = Manifest::name(SnapshotId(manifest.id));
        let mut needed: BTreeSet<_> = manifest.files().map(|file| &file.name).collect();
        needed.insert(&own);
        let is_own = |name: &str| match Named::parse(name) {
            Some(Named::Part(task)) => manifest.part(task).is_some(),
            named => named.is_some(),
        };
        let unneeded = names.iter().filter(|name| !needed.contains(name));
        unneeded
            .map(String::as_str)
            .filter(|name| is_own(name))
            .collect()
    }
}

fn load<S: Storage>(
    storage: &S,
    schedule: &Schedule,
    id: SnapshotId,
) -> Result<Result<Manifest, Unusable>, S::Error> {
    let name = Manifest::name(id);
    let Some(bytes) = storage.read(&name)? else {
        return Ok(Err(Unusable::Missing(name)));
    };
    let manifest = if broken!(schedule, LoadTorn) {
        Manifest::parse(&bytes[..bytes.len().saturating_sub(8)]).map(|(manifest, _)| manifest)
    } else {
        Manifest::from_bytes(&bytes)
    };
    let manifest = match manifest {
        Ok(manifest) if manifest.id != id.0 => return Ok(Err(Unusable::Misnamed(manifest.id))),
        Ok(manifest) => manifest,
        Err(error) => return Ok(Err(error.into())),
    };
    for file in manifest.files() {
        match storage.read(&file.name)? {
            None => return Ok(Err(Unusable::Missing(file.name.clone()))),
            Some(bytes) if !file.matches(&bytes) && !broken!(schedule, LoadTorn) => {
                return Ok(Err(Unusable::Damaged(file.name.clone())));
            }
            Some(_) => {}
        }
    }
    Ok(Ok(manifest))
}

/// The data with which a task starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restore<'a> {
    /// The task to restore.
    pub task: Task,
    /// The key groups that the task now owns.
    pub groups: Range<u32>,
    /// The parts with state of the task's key groups: the task uses the keys that belong to it.
    pub state: Vec<&'a Part>,
    /// The parts whose recorded messages the task replays. If the number of tasks has changed,
    /// messages are routed again by their keys: the first task of an operator gets all of them.
    pub channels: Vec<&'a Part>,
    /// The cursors at which the task's sources continue.
    pub cursors: Vec<&'a [u8]>,
    /// The output that the task must commit before anything else, even if it was committed before.
    pub commit: Vec<&'a [u8]>,
}

/// Why a snapshot does not match a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The snapshot contains state of an operator that the job does not have.
    #[error("the snapshot has state of operator {0}, which the job does not have")]
    Operator(u32),
    /// The number of key groups differs.
    #[error("the snapshot has {snapshot} key groups, the job has {job}")]
    KeyGroups {
        /// The number of key groups in the snapshot.
        snapshot: u32,
        /// The number of key groups in the job.
        job: u32,
    },
    /// An operator with no tasks.
    #[error("operator {0} has no tasks")]
    NoTasks(u32),
}

/// Distributes the snapshot's data to the tasks, for the current number of tasks of each operator.
///
/// # Errors
///
/// A job to which the snapshot does not belong.
pub fn plan<'a>(
    manifest: &'a Manifest,
    schedule: &Schedule,
    groups: KeyGroups,
    operators: &BTreeMap<u32, u32>,
) -> Result<Vec<Restore<'a>>, PlanError> {
    if manifest.key_groups != groups.count() {
        return Err(PlanError::KeyGroups {
            snapshot: manifest.key_groups,
            job: groups.count(),
        });
    }
    if let Some((task, _)) = manifest
        .parts
        .iter()
        .find(|(task, _)| !operators.contains_key(&task.operator))
    {
        return Err(PlanError::Operator(task.operator));
    }
    let mut plan = Vec::new();
    for (&operator, &tasks) in operators {
        if tasks == 0 {
            return Err(PlanError::NoTasks(operator));
        }
        let parts = manifest
            .parts
            .iter()
            .filter(|(task, _)| task.operator == operator);
        let parts: Vec<_> = parts.collect();
        for subtask in 0..tasks {
            let task = Task { operator, subtask };
            plan.push(restore(task, tasks, groups, &parts, schedule));
        }
    }
    Ok(plan)
}

fn restore<'a>(
    task: Task,
    tasks: u32,
    groups: KeyGroups,
    parts: &[&'a (Task, Part)],
    schedule: &Schedule,
) -> Restore<'a> {
    let range = groups.range(task.subtask, tasks);
    let same = parts.len() == usize::try_from(tasks).unwrap_or(usize::MAX);
    let overlaps = |part: &Part| part.groups.start < range.end && range.start < part.groups.end;
    // Sources and sinks are distributed round-robin.
    let mine = |of: &Task| of.subtask % tasks == task.subtask;
    let channels = |of: &Task| if same { *of == task } else { task.subtask == 0 };
    let all = || parts.iter().map(|(of, part)| (of, part));
    let commit = all().filter(|(of, part)| mine(of) && !part.transactions.is_empty());
    let cursors = all().filter(|(of, part)| mine(of) && !part.cursor.is_empty());
    let forget = broken!(schedule, ForgetCommit);
    Restore {
        task,
        state: all()
            .filter(|(_, part)| overlaps(part))
            .map(|(_, part)| part)
            .collect(),
        channels: all()
            .filter(|(of, _)| channels(of))
            .map(|(_, part)| part)
            .collect(),
        cursors: cursors.map(|(_, part)| &part.cursor[..]).collect(),
        commit: commit
            .filter(|_| !forget)
            .map(|(_, part)| &part.transactions[..])
            .collect(),
        groups: range,
    }
}

/// Exclusive upper bound for snapshot IDs.
pub(crate) const ID_MAX: u64 = 1 << 62;
