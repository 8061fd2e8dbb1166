//! A micro-batch runtime built on `rdd` (Zaharia et al. 2013, discretized streams).
//!
//! Each batch is one job of `rdd`, and ends with a snapshot. The driver completes that snapshot and
//! commits the output.

mod kept;
mod lineage;
mod retry;
mod task;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use chandy_lamport::manifest::{File, Part};
use chandy_lamport::recovery::{RestorePlan, plan};
use chandy_lamport::state::upgrade_state_file;
use chandy_lamport::{Manifest, Schedule, SnapshotId, Storage};
use rdd::{JobError, Serde};

use super::activity::Activity;
use super::snapshot_metrics::{SnapshotMetrics, keep_recent, publish_state_size};
use super::stopper::{Ended, Stopper, create_savepoint};
use super::watchdog::{call_limit, warn_if_slow};
use crate::body::RestoredState;
use crate::body::ports::Ports;
use crate::connectors::listing_check::{CHECK_INTERVAL, Digests};
use crate::connectors::transactional::RESTORED;
use crate::error::ensure_not_zero;
use crate::input::Told;
use crate::job::Job;
use crate::restore::metadata::JobMetadata;
use crate::restore::recovery;
use crate::time::watermarks::{adapt_watermarks, drop_future_watermarks};
use crate::{RestoreError, TaskError};
use lineage::{Batch, Element, Plan};
use retry::{OUTAGE_MAX, retry};
use task::{SharedStorage, StateFile, TaskState, is_attempt_file, not_shared};

/// The runtime for clusters, which runs a job in micro-batches.
#[derive(Clone, Debug)]
pub struct MicroBatch {
    /// The executor of the tasks.
    pub context: rdd::Context,
    /// The minimum time between the starts of two batches.
    pub interval: Duration,
    /// Maximum number of times that each source is read per batch.
    pub reads_max: usize,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct BatchReport {
    /// How the run ended.
    pub ended: Ended,
    /// The snapshot from which the run resumed.
    pub restored: Option<SnapshotId>,
    /// The time to find and load the snapshot.
    pub restore: Duration,
    /// The time to compute each batch and to make it durable, for the last 4,096 batches.
    pub batches: Vec<Duration>,
    /// Bytes of state written.
    pub bytes: u64,
}

impl MicroBatch {
    /// Runs a job until it finishes or is stopped. The job resumes from the latest snapshot in
    /// `storage`, if there is one.
    ///
    /// Only the driver uses the storage, so all state passes through it in each batch. On a
    /// cluster, use [`run_shared`](Self::run_shared).
    ///
    /// # Errors
    ///
    /// Fails if a task, the storage or the batch executor fails. After the first batch, a source
    /// or a sink that reports a lost connection or a timeout is tried again for five minutes.
    /// Also fails if a function, a source or a sink does not return within ten minutes.
    ///
    /// # Panics
    ///
    /// Panics if the job has a cycle, because a batch would never end.
    pub fn run<S>(
        &self,
        job: &Job,
        storage: &mut S,
        stopper: &Stopper,
    ) -> Result<BatchReport, TaskError>
    where
        S: Storage,
        S::Error: Display,
    {
        self.drive(job, storage, None, stopper)
    }

    /// Like [`run`](Self::run), but the tasks read and write their state in `storage` themselves.
    /// The driver handles only their positions and the output. All clones of `storage` must see the
    /// same files, and so must the storage that the program opens in each worker of a cluster.
    ///
    /// # Errors
    ///
    /// Also fails if the storage is not shared, before it commits any output that depends on it.
    ///
    /// # Panics
    ///
    /// Panics if the job has a cycle, because a batch would never end.
    pub fn run_shared<S>(
        &self,
        job: &Job,
        mut storage: S,
        stopper: &Stopper,
    ) -> Result<BatchReport, TaskError>
    where
        S: Storage + Clone + Send + Sync + 'static,
        S::Error: Display,
    {
        let shared = Box::new(storage.clone());
        self.drive(job, &mut storage, Some(shared), stopper)
    }

    /// Runs the batches in the driver. In a worker of a cluster, it runs their tasks instead.
    fn drive<S: Storage<Error: Display>>(
        &self,
        job: &Job,
        storage: &mut S,
        shared: Option<Box<dyn SharedStorage>>,
        stopper: &Stopper,
    ) -> Result<BatchReport, TaskError> {
        assert!(!job.has_cycle(), "MicroBatch does not support cycles");
        ensure_not_zero("MicroBatch::reads_max", self.reads_max)?;
        let plan = Arc::new(Plan::new(
            recovery::prepare_job(job, storage),
            shared,
            stopper.clone(),
        ));
        let mut own_result = None;
        // A worker needs the result to replay the program up to a later job. It gets a plain copy.
        // Each batch compares the fingerprint of the captured plan with the driver's.
        let copy = rdd::internal::drive_unchecked(
            &self.context,
            |context, batch| plan.dataset(context, batch),
            |compute| match own_result.insert(self.run_batches(&plan, storage, compute, stopper)) {
                Ok(report) => Ok((
                    report.ended == Ended::Finished,
                    report.restored.map(|id| id.0),
                    (report.restore, report.batches.clone(), report.bytes),
                )),
                Err(error) => Err(error.message_with_cause()),
            },
        );
        own_result.unwrap_or_else(|| {
            let (is_finished, restored, (restore, batches, bytes)) = copy.map_err(batch_error)?;
            Ok(BatchReport {
                ended: if is_finished {
                    Ended::Finished
                } else {
                    Ended::Stopped
                },
                restored: restored.map(SnapshotId),
                restore,
                batches,
                bytes,
            })
        })
    }

    fn run_batches<S: Storage<Error: Display>>(
        &self,
        plan: &Arc<Plan>,
        storage: &mut S,
        compute: &mut Compute<'_>,
        stopper: &Stopper,
    ) -> Result<BatchReport, TaskError> {
        let started_at = Instant::now();
        let _lock = storage.lock_for_job().map_err(recovery::storage_error)?;
        let mut run = warn_if_slow("its start", || Run::start(plan, storage))?;
        run.report.restore = started_at.elapsed();
        let metrics = SnapshotMetrics::new();
        while !stopper.is_stopped() {
            let (started_at, bytes_before) = (Instant::now(), run.report.bytes);
            // A server that the first batch cannot reach is probably misconfigured.
            let is_first = run.report.batches.is_empty();
            let limit = if is_first { Duration::ZERO } else { OUTAGE_MAX };
            let batch = || run.run_batch(compute, self.reads_max);
            let Some(has_ended) = retry(limit, stopper, batch)? else {
                break;
            };
            let obsolete = warn_if_slow("its storage", || run.write_snapshot())?;
            if retry(OUTAGE_MAX, stopper, || run.commit())?.is_none() {
                break;
            }
            // The previous snapshot is deleted last, so that a crash always leaves a complete one.
            for name in obsolete {
                run.storage.delete(&name).map_err(batch_error)?;
            }
            keep_recent(&mut run.report.batches, started_at.elapsed());
            metrics.completed(started_at.elapsed());
            metrics.bytes.increment(run.report.bytes - bytes_before);
            if has_ended {
                run.report.ended = Ended::Finished;
            }
            if let Some(name) = stopper.savepoint() {
                create_savepoint(run.storage, name, run.last)?;
                break;
            }
            if has_ended {
                break;
            }
            std::thread::sleep(self.interval.saturating_sub(started_at.elapsed()));
        }
        Ok(run.report)
    }
}

/// Runs the tasks of a batch on the workers.
type Compute<'a> = dyn FnMut(Batch) -> Result<Vec<Element>, JobError> + 'a;

/// The driver's state.
struct Run<'a, S> {
    plan: &'a Arc<Plan>,
    job: &'a Job,
    storage: &'a mut S,
    stored: Vec<TaskState>,
    last: SnapshotId,
    notes: JobMetadata,
    /// The files of the last snapshot, which are deleted when the next is complete.
    names: Vec<String>,
    /// When the listings of the driver and the workers were last compared.
    listed_at: Option<Instant>,
    started_at: Instant,
    report: BatchReport,
}

impl<'a, S: Storage<Error: Display>> Run<'a, S> {
    fn start(batches: &'a Arc<Plan>, storage: &'a mut S) -> Result<Self, TaskError> {
        let (job, schedule) = (&batches.job, Schedule::every(1));
        let recovered = recovery::find(job, storage, &schedule)?;
        let mut run = Self {
            plan: batches,
            job,
            storage,
            stored: vec![TaskState::default(); job.tasks()],
            last: recovered.last,
            notes: JobMetadata::from_job(job),
            names: Vec::new(),
            listed_at: None,
            started_at: Instant::now(),
            report: BatchReport {
                ended: Ended::Stopped,
                restored: None,
                restore: Duration::ZERO,
                batches: Vec::new(),
                bytes: 0,
            },
        };
        if let Some(manifest) = &recovered.manifest {
            let id = SnapshotId(manifest.id);
            run.report.restored = Some(id);
            run.names.push(Manifest::name(id));
            let files = manifest.files().map(|file| file.name.clone());
            run.names.extend(files);
            let existing = run.storage.names().map_err(batch_error)?;
            let obsolete = recovered.obsolete_files(&existing);
            run.names.extend(obsolete.into_iter().map(String::from));
            let adapted = recovery::adapt_snapshot(job, run.storage, manifest)?;
            run.notes = adapted.notes;
            let (groups, parallelism) = (job.key_groups(), job.parallelism());
            let restores = plan(&adapted.manifest, &schedule, groups, &parallelism)?;
            for (task, restore) in restores.iter().enumerate() {
                run.stored[task] = run.restored_state(task, restore)?;
            }
        }
        // Load the tasks now, so that an incompatible state or cursor is rejected before any output
        // is truncated. Only the driver sees all sources, so it checks their shares, and its
        // listers learn their splits.
        for (task, stored) in run.stored.iter().enumerate() {
            if recovered.manifest.is_some() || job.is_source(task) {
                batches.task(task).load(stored, &job.inputs)?;
            }
        }
        run.commit()?;
        Ok(run)
    }

    fn restored_state(&self, task: usize, from: &RestorePlan<'_>) -> Result<TaskState, TaskError> {
        let (job, mut stored) = (self.job, TaskState::default());
        for part in &from.state {
            if !part.channels.is_empty() {
                return Err(RestoreError::UnderWay.into());
            }
            for file in &part.state {
                stored.state.push(if self.plan.storage.is_some() {
                    StateFile::stored(file, part.groups.clone())?
                } else {
                    let bytes = self.storage.read(&file.name).map_err(batch_error)?;
                    let bytes = bytes.ok_or(TaskError::Snapshot)?.into();
                    let bytes = upgrade_state_file(bytes, job.key_groups(), &part.groups);
                    StateFile::Inline(Arc::new(bytes.into_owned().into()), None)
                });
            }
            if !job.is_source(task) {
                let watermarks = adapt_watermarks(&part.cursor, job.forward_inputs(task))?;
                let watermarks = drop_future_watermarks(watermarks, job.max_timestamp())?;
                stored.cursor.extend(watermarks);
            }
        }
        if job.is_source(task) {
            stored.cursor = from.cursors.first().copied().unwrap_or_default().into();
        }
        stored.transactions = from.commit.concat();
        Ok(stored)
    }

    /// Runs all tasks once. Returns whether this was the last batch. A failure changes no state.
    fn run_batch(
        &mut self,
        compute: &mut Compute<'_>,
        reads_max: usize,
    ) -> Result<bool, TaskError> {
        let is_due = self
            .listed_at
            .is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
        let listings = self.watch(move |plan, activity| list_sources(plan, is_due, activity))?;
        let elements = compute(Batch {
            job: self.plan.fingerprint,
            snapshot: self.last.0 + 1,
            reads_max,
            now: u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            news: self.job.inputs.news(&mut Told::default()),
            tasks: self.stored.clone(),
            listings,
        });
        let mut results = Vec::new();
        for element in elements.map_err(batch_error)? {
            match element {
                Element::Done {
                    task,
                    stored,
                    has_ended,
                    mismatches,
                    news,
                } => {
                    self.job.inputs.receive(news);
                    self.job.listing_checks.check(&mismatches, "a worker")?;
                    results.push((task, stored, has_ended));
                }
                Element::Failed { reason, is_outage } => {
                    let kind = if is_outage {
                        ErrorKind::NotConnected
                    } else {
                        ErrorKind::Other
                    };
                    return Err(TaskError::io(RUNNING)(io::Error::new(kind, reason)));
                }
                Element::Messages { .. } => return Err(TaskError::Misrouted),
            }
        }
        results.sort_by_key(|(task, ..)| *task);
        if !(0..self.job.tasks()).eq(results.iter().map(|(task, ..)| *task)) {
            return Err(batch_error("the executor did not run each task once"));
        }
        let has_ended = results.iter().all(|(.., has_ended)| *has_ended);
        for (task, stored, _) in results {
            self.stored[task].advance(stored);
        }
        if is_due {
            self.listed_at = Some(Instant::now());
        }
        Ok(has_ended)
    }

    /// Makes the state of the tasks durable. Returns the files that are no longer needed.
    fn write_snapshot(&mut self) -> Result<Vec<String>, TaskError> {
        self.last = SnapshotId(self.last.0 + 1);
        let (id, mut parts) = (self.last, Vec::new());
        let (groups, parallelism) = (self.job.key_groups(), self.job.parallelism());
        let mut attempt_files = BTreeSet::new();
        if self.plan.storage.is_some() {
            let names = self.storage.names().map_err(batch_error)?;
            attempt_files.extend(names.into_iter().filter(|name| is_attempt_file(name)));
        }
        for (task, stored) in self.job.ids().zip(&mut self.stored) {
            let mut part = Part {
                groups: groups.range(task.subtask, parallelism[&task.operator]),
                cursor: stored.cursor.clone(),
                transactions: stored.transactions.clone(),
                ..Part::default()
            };
            for (number, file) in (0..).zip(&mut stored.state) {
                let file = match file {
                    StateFile::Inline(_, Some(file)) => File::clone(file),
                    StateFile::Inline(bytes, written) => {
                        let name = File::state_name(task, id, number);
                        self.storage.put(&name, bytes).map_err(batch_error)?;
                        let file = File::of(name, id, bytes);
                        *written = Some(Serde::new(&file).map_err(batch_error)?);
                        file
                    }
                    StateFile::Stored(file, _) if attempt_files.remove(&file.name) => {
                        File::clone(file)
                    }
                    StateFile::Stored(file, _) => return Err(not_shared("the driver", &file.name)),
                };
                if file.since == id.0 {
                    self.report.bytes += file.length;
                }
                part.state.push(file);
            }
            publish_state_size(self.job, task, &part);
            parts.push((task, part));
        }
        let manifest = Manifest {
            id: id.0,
            key_groups: groups.count(),
            parts,
        };
        let mut names = vec![Manifest::name(id)];
        names.extend(manifest.files().map(|file| file.name.clone()));
        let bytes = manifest.to_bytes_with_notes(&self.notes.to_bytes());
        self.storage.put(&names[0], &bytes).map_err(batch_error)?;
        let mut obsolete = std::mem::replace(&mut self.names, names);
        // Only the files of earlier snapshots and of unused attempts remain in the set.
        obsolete.retain(|name| !attempt_files.contains(name));
        obsolete.extend(attempt_files);
        // An increment builds on files of the previous snapshot.
        let needed = BTreeSet::from_iter(&self.names);
        obsolete.retain(|name| !needed.contains(name));
        Ok(obsolete)
    }

    fn commit(&mut self) -> Result<(), TaskError> {
        let sinks = (0..self.job.tasks()).filter(|task| self.job.is_sink(*task));
        let sinks = Vec::from_iter(sinks.map(|task| (task, self.stored[task].clone())));
        let id = self.last;
        let is_first = self.listed_at.is_none();
        let committed =
            self.watch(move |plan, activity| commit_sinks(plan, &sinks, id, is_first, activity))?;
        for (task, transactions) in committed {
            self.stored[task].transactions = transactions;
        }
        Ok(())
    }

    /// Runs calls of sources or sinks in the driver, and fails if one of them hangs.
    fn watch<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Plan, &Activity) -> Result<R, TaskError> + Send + 'static,
    ) -> Result<R, TaskError> {
        let plan = self.plan.clone();
        let limit = || call_limit(&self.plan.stopper);
        self.plan
            .watch("driver", limit, move |activity| work(&plan, activity))?
    }
}

/// Lists the splits of all sources. If `compares` is set, returns the digests for the workers.
fn list_sources(plan: &Plan, compares: bool, activity: &Activity) -> Result<Digests, TaskError> {
    let job = &plan.job;
    let mut digests = Digests::new();
    for (task, id) in job.ids().enumerate() {
        if !job.is_source(task) || id.subtask > 0 {
            continue;
        }
        plan.task(task).call(activity, || {
            if compares {
                digests.extend(job.listing_checks.digest_of(id.operator)?);
            }
            job.inputs.list_source(id.operator)
        })?;
    }
    Ok(digests)
}

/// Checks all outputs, and then updates each output to match its sink's stored state. Returns the
/// new state of each sink.
fn commit_sinks(
    plan: &Plan,
    sinks: &[(usize, TaskState)],
    id: SnapshotId,
    is_first: bool,
    activity: &Activity,
) -> Result<Vec<(usize, Vec<u8>)>, TaskError> {
    let mut bodies = Vec::new();
    for (task, stored) in sinks {
        // A sink without stored transactions starts with an empty output.
        let restored = RestoredState {
            commit: stored.pending_transactions(),
            ..RestoredState::default()
        };
        let ports = Ports {
            // The task may also have a source, whose lister must not see this empty state.
            inputs: plan.job.inputs.remote(),
            has_checked_outputs: !is_first,
            ..plan.job.node(*task).ports.clone()
        };
        let body = plan.task(*task).call(activity, || {
            let mut body = plan.job.create_body_at(*task, &ports);
            body.restore(&restored).map(|()| body)
        })?;
        bodies.push((*task, body));
    }
    let mut committed = Vec::new();
    for (task, mut body) in bodies {
        plan.task(task)
            .call(activity, || body.completed(RESTORED))?;
        committed.push((task, body.capture(id)?.transactions));
    }
    Ok(committed)
}

fn batch_error<E: Display>(error: E) -> TaskError {
    TaskError::io(RUNNING)(io::Error::other(error.to_string()))
}

const RUNNING: &str = "running a batch";
