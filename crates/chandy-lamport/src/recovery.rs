//! Finds the latest valid snapshot ([`recover`]), and assigns its parts to tasks ([`plan`]).
//!
//! This example stores the state of one task, and restores it into two:
//!
//! ```
//! use chandy_lamport::manifest::{File, Part, Task};
//! use chandy_lamport::recovery::{plan, recover};
//! use chandy_lamport::{KeyGroups, Keyed, Manifest, MemoryStorage, Schedule, SnapshotId, Storage};
//!
//! let (groups, schedule) = (KeyGroups::new(8).unwrap(), Schedule::every(1_000));
//! let mut storage = MemoryStorage::default();
//! let mut counts = Keyed::<u32, u64>::new(groups, 0..8);
//! (0..100).for_each(|key| counts.insert(key, 1));
//!
//! let (task, id) = (Task { operator: 0, subtask: 0 }, SnapshotId(1));
//! let (name, bytes) = (File::state_name(task, id, 0), counts.to_bytes());
//! storage.put(&name, &bytes)?;
//! let part = Part { groups: 0..8, state: vec![File::of(name, id, &bytes)], ..Part::default() };
//! // In a running job, the `Coordinator` collects the parts and builds the manifest.
//! let manifest = Manifest { id: id.0, key_groups: 8, parts: vec![(task, part)] };
//! storage.put(&Manifest::name(id), &manifest.to_bytes())?;
//!
//! let manifest = recover(&storage, &schedule)?.manifest.expect("a valid snapshot");
//! let mut keys = 0;
//! for task in plan(&manifest, &schedule, groups, &[(0, 2)].into())? {
//!     let mut counts = Keyed::<u32, u64>::new(groups, task.groups);
//!     for file in task.state.iter().flat_map(|part| &part.state) {
//!         counts.restore(&storage.read(&file.name)?.expect("checked by `recover`"))?;
//!     }
//!     keys += counts.len();
//! }
//! assert_eq!(keys, 100);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::manifest::{ID_MAX, ManifestError, Part, Task};
use crate::name::{FileKind, SAVEPOINT_PREFIX};
use crate::rules::Rules;
use crate::{KeyGroups, Manifest, Schedule, SnapshotId, Storage};

/// Why a snapshot was skipped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    /// The snapshot's manifest is damaged.
    #[error("the manifest: {0}")]
    Manifest(#[from] ManifestError),
    /// The snapshot ID in the manifest does not match the manifest's file name.
    #[error("the manifest belongs to snapshot {0}")]
    Misnamed(u64),
    /// A file is missing.
    #[error("file {0} is missing")]
    Missing(String),
    /// A file has the wrong length or checksum.
    #[error("file {0} is damaged")]
    Damaged(String),
}

/// The result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The newest complete snapshot.
    pub manifest: Option<Manifest>,
    /// Newer snapshots that are damaged, the newest first.
    pub skipped: Vec<(SnapshotId, SkipReason)>,
    /// The highest snapshot ID found; new snapshots must have higher ones.
    pub last: SnapshotId,
}

/// Finds the newest snapshot whose manifest and files are all undamaged. Reads each of the
/// snapshot's files once to verify it.
///
/// # Errors
///
/// If the storage fails. An I/O error may be transient, so it does not cause a fallback to an older
/// snapshot.
pub fn recover<S: Storage>(storage: &S, schedule: &Schedule) -> Result<Recovered, S::Error> {
    let names = storage.names()?;
    let mut ids: Vec<_> = names
        .iter()
        .filter_map(|name| Manifest::id_of(name))
        .collect();
    ids.sort_unstable_by(|a, b| b.cmp(a));
    let mut recovered = Recovered {
        // Incomplete snapshots count too, so that their file names are never reused.
        last: highest_snapshot_id(&names),
        ..Recovered::default()
    };
    for id in ids {
        match load(storage, schedule, id)? {
            Ok(manifest) => {
                recovered.manifest = Some(manifest);
                break;
            }
            Err(reason) => recovered.skipped.push((id, reason)),
        }
    }
    Ok(recovered)
}

/// Returns the highest snapshot number in any of these names.
pub(crate) fn highest_snapshot_id(names: &[String]) -> SnapshotId {
    let names = names
        .iter()
        .filter(|name| !name.starts_with(SAVEPOINT_PREFIX));
    let ids = names.filter_map(|name| {
        let numbers = name.split(['-', '.']).filter_map(|part| part.parse().ok());
        // Ignore huge numbers in unrelated file names, which would exhaust the snapshot IDs.
        numbers
            .filter(|number| *number < ID_MAX / 2)
            .max()
            .map(SnapshotId)
    });
    ids.max().unwrap_or_default()
}

impl Recovered {
    /// Returns the files among `names` that the resumed job can delete. These files belong only to
    /// the job's other snapshots, whether complete or incomplete.
    ///
    /// Files that are not named like this job's snapshot files are never selected. If no snapshot
    /// was recovered, nothing is selected, because the files may belong to another job.
    pub fn obsolete_files<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let Some(manifest) = &self.manifest else {
            return Vec::new();
        };
        let own = Manifest::name(SnapshotId(manifest.id));
        let mut needed: BTreeSet<_> = manifest.files().map(|file| &file.name).collect();
        needed.insert(&own);
        let is_own = |name: &str| match FileKind::parse(name) {
            Some(FileKind::Part(task)) => manifest.part(task).is_some(),
            named => named.is_some(),
        };
        let unneeded = names.iter().filter(|name| !needed.contains(name));
        unneeded
            .map(String::as_str)
            .filter(|name| is_own(name))
            .collect()
    }
}

pub(crate) fn load<S: Storage + ?Sized>(
    storage: &S,
    schedule: &Schedule,
    id: SnapshotId,
) -> Result<Result<Manifest, SkipReason>, S::Error> {
    let name = Manifest::name(id);
    let Some(bytes) = storage.read(&name)? else {
        return Ok(Err(SkipReason::Missing(name)));
    };
    let rules = schedule.rules();
    let manifest = match rules.read_manifest(&bytes) {
        Ok(manifest) if manifest.id != id.0 => return Ok(Err(SkipReason::Misnamed(manifest.id))),
        Ok(manifest) => manifest,
        Err(error) => return Ok(Err(error.into())),
    };
    for file in manifest.files() {
        match storage.read(&file.name)? {
            None => return Ok(Err(SkipReason::Missing(file.name.clone()))),
            Some(bytes) if !rules.is_intact(file, &bytes) => {
                return Ok(Err(SkipReason::Damaged(file.name.clone())));
            }
            Some(_) => {}
        }
    }
    Ok(Ok(manifest))
}

/// The parts of a snapshot that one task restores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan<'a> {
    /// The task to restore.
    pub task: Task,
    /// The key groups that the task now owns.
    pub groups: Range<u32>,
    /// The parts whose key groups overlap the task's. The task loads only its own keys from them.
    pub state: Vec<&'a Part>,
    /// The parts whose recorded messages the task replays. If the number of tasks has changed, the
    /// operator's first task gets all parts, and the messages must be routed again by key.
    pub channels: Vec<&'a Part>,
    /// The read positions from which the task's sources resume.
    pub cursors: Vec<&'a [u8]>,
    /// Prepared sink transactions to commit first. They may have been committed before the crash,
    /// so committing must be idempotent.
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
    /// The operator has no tasks.
    #[error("operator {0} has no tasks")]
    NoTasks(u32),
}

/// Assigns the snapshot's parts to tasks. `operators` maps each operator to its number of tasks,
/// which may differ from the snapshot's.
///
/// # Errors
///
/// If the number of key groups differs, the snapshot has an unknown operator, or an operator has no
/// tasks.
pub fn plan<'a>(
    manifest: &'a Manifest,
    schedule: &Schedule,
    groups: KeyGroups,
    operators: &BTreeMap<u32, u32>,
) -> Result<Vec<RestorePlan<'a>>, PlanError> {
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
            plan.push(plan_task(task, tasks, groups, &parts, schedule));
        }
    }
    Ok(plan)
}

fn plan_task<'a>(
    task: Task,
    tasks: u32,
    groups: KeyGroups,
    parts: &[&'a (Task, Part)],
    schedule: &Schedule,
) -> RestorePlan<'a> {
    let range = groups.range(task.subtask, tasks);
    let is_same_parallelism = parts.len() == usize::try_from(tasks).unwrap_or(usize::MAX);
    let overlaps = |part: &Part| part.groups.start < range.end && range.start < part.groups.end;
    // Source cursors and sink transactions are assigned to the new tasks round-robin.
    let is_assigned = |owner: &Task| owner.subtask % tasks == task.subtask;
    let channels = |owner: &Task| {
        if is_same_parallelism {
            *owner == task
        } else {
            task.subtask == 0
        }
    };
    let all = || parts.iter().map(|(owner, part)| (owner, part));
    let rules = schedule.rules();
    let commit = all().filter(|(owner, part)| is_assigned(owner) && rules.must_commit(part));
    let cursors = all().filter(|(owner, part)| is_assigned(owner) && !part.cursor.is_empty());
    RestorePlan {
        task,
        state: all()
            .filter(|(_, part)| overlaps(part))
            .map(|(_, part)| part)
            .collect(),
        channels: all()
            .filter(|(owner, _)| channels(owner))
            .map(|(_, part)| part)
            .collect(),
        cursors: cursors.map(|(_, part)| &part.cursor[..]).collect(),
        commit: commit.map(|(_, part)| &part.transactions[..]).collect(),
        groups: range,
    }
}
