//! Restores tasks from a snapshot in parallel, because loading large state is slow.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use chandy_lamport::recovery::plan;
use chandy_lamport::{Manifest, Options, Schedule, Storage};
use parking_lot::Mutex;

use crate::restore::recovery::adapt_snapshot;
use crate::task::Task;
use crate::task::persist::restore;
use crate::{Job, TaskError};

/// Restores the tasks in `local_tasks`, and returns each with its index. Only one thread at a time
/// reads from the storage.
pub(super) fn restore_tasks<S: Storage + Send>(
    job: &Job,
    options: &Options,
    schedule: &Schedule,
    (storage, manifest): (&mut S, &Manifest),
    local_tasks: &[usize],
) -> Result<Vec<(usize, Task)>, TaskError> {
    let manifest = adapt_snapshot(job, storage, manifest)?.manifest;
    let restores = plan(&manifest, schedule, job.key_groups(), &job.parallelism())?;
    let storage = Mutex::new(storage);
    let read = |name: &str| {
        let storage = storage.lock();
        storage.read(name).ok().flatten()
    };
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        while let Some(&task) = local_tasks.get(next.fetch_add(1, Ordering::Relaxed)) {
            let new = restore(job, task, options, &read, &restores[task]);
            // Stop the other threads from restoring further tasks.
            if new.is_err() {
                next.store(local_tasks.len(), Ordering::Relaxed);
            }
            results.push((task, new));
        }
        results
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let mut results: Vec<_> = thread::scope(|scope| {
        let threads = (0..threads.min(local_tasks.len())).map(|_| scope.spawn(work));
        let threads: Vec<_> = threads.collect();
        let results = threads.into_iter().map(thread::ScopedJoinHandle::join);
        results
            .flat_map(|results| results.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    });
    results.sort_by_key(|(task, _)| *task);
    let results = results.into_iter().map(|(task, new)| Ok((task, new?)));
    results.collect()
}

/// Commits and truncates the outputs, once all tasks of the job have accepted the snapshot.
pub(super) fn restore_outputs(tasks: &mut [(usize, Task)]) -> Result<(), TaskError> {
    tasks
        .iter_mut()
        .try_for_each(|(_, task)| task.restore_outputs())
}
