//! Finds the snapshot from which a job resumes.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;

use chandy_lamport::manifest::{File, ManifestError};
use chandy_lamport::recovery::{Recovered, SkipReason};
use chandy_lamport::{Manifest, Schedule, SnapshotId, Storage, recover};

use crate::error::restore_error::RestoreError;
use crate::restore::identity::renumber_namesakes;
use crate::restore::metadata::JobMetadata;
use crate::restore::output_history::OutputHistory;
use crate::restore::state_assignment::adapt_manifest;
use crate::{Job, TaskError};

/// Finds the newest complete snapshot. Does not change the storage.
///
/// # Errors
///
/// Fails if the storage fails, or if snapshots exist but none of them can be read.
pub(crate) fn find<S: Storage>(
    job: &Job,
    storage: &S,
    schedule: &Schedule,
) -> Result<Recovered, TaskError>
where
    S::Error: Display,
{
    let recovered = recover(storage, schedule).map_err(storage_error)?;
    if recovered.skipped.is_empty() {
        return Ok(recovered);
    }
    if recovered.manifest.is_none() && job.starts_fresh() {
        log::warn!(
            "no snapshot can be read, so the job starts from scratch. Delete the outputs of tasks \
             and sinks that it no longer has, because their records are written again"
        );
        return Ok(recovered);
    }
    // Falling back past a snapshot of a newer release would silently undo that release's progress.
    for (id, reason) in &recovered.skipped {
        if let SkipReason::Manifest(ManifestError::Version(version)) = *reason {
            return Err(RestoreError::Newer { id: *id, version }.into());
        }
    }
    if recovered.manifest.is_none() {
        return Err(RestoreError::NoneUsable(recovered.skipped).into());
    }
    // A rollback would cut records out of the outputs that cannot be read again.
    if let Some(input) = job.listing_checks.deleting_source() {
        let skipped = recovered.skipped;
        return Err(RestoreError::DeletedInput { input, skipped }.into());
    }
    for (id, reason) in &recovered.skipped {
        log::warn!(
            "snapshot {} is skipped ({reason}). The job resumes from an older one, so if \
             you had restored a savepoint, restore it again",
            id.0
        );
    }
    Ok(recovered)
}

/// Returns a copy of the job for one run. It allows a fresh start if the storage is volatile, as
/// that cannot hold snapshots of earlier processes.
pub(crate) fn prepare_job<S: Storage>(job: &Job, storage: &S) -> Job {
    if storage.is_lasting() {
        job.for_run()
    } else {
        job.for_run().allow_fresh_start()
    }
}

/// A snapshot, adapted to the job that resumes from it.
pub(crate) struct AdaptedSnapshot {
    pub(crate) manifest: Manifest,
    /// The metadata to store in the job's next snapshots.
    pub(crate) notes: JobMetadata,
    /// Whether the job resumes from a savepoint, or from a snapshot that is not the newest.
    #[cfg_attr(not(feature = "threads"), expect(dead_code))]
    pub(crate) is_rollback: bool,
}

pub(crate) fn adapt_snapshot<S: Storage>(
    job: &Job,
    storage: &S,
    manifest: &Manifest,
) -> Result<AdaptedSnapshot, TaskError> {
    let unreadable = |_| storage_error("the storage cannot list or read its manifests");
    let read = |id| {
        let bytes = storage.read(&Manifest::name(id)).map_err(unreadable)?;
        let parsed = bytes.and_then(|bytes| Manifest::from_bytes_with_notes(&bytes).ok());
        let Some((manifest, notes)) = parsed else {
            return Ok::<_, TaskError>(None);
        };
        let mut notes = JobMetadata::from_bytes(&notes)?;
        renumber_namesakes(job, &mut notes);
        Ok(Some((manifest, notes)))
    };
    let own = SnapshotId(manifest.id);
    let (_, notes) = read(own)?.ok_or(TaskError::Snapshot)?;
    let mut adapted = adapt_manifest(job, manifest, &notes)?;

    let mut outputs = OutputHistory::from_snapshot(job, manifest, &notes)?;
    let names = storage.names().map_err(unreadable)?;
    let ids = BTreeSet::from_iter(names.iter().filter_map(|name| Manifest::id_of(name)));
    // Resuming from an older snapshot because a newer one is damaged also counts as a rollback.
    outputs.is_rollback |= ids.last() > Some(&own);
    let is_rollback = outputs.is_rollback;
    let mut latest_taken = None;
    for id in ids.into_iter().rev().filter(|id| is_rollback && *id != own) {
        // Skip snapshots that lack operator names, because their outputs cannot be matched to
        // sinks.
        if let Some((other, notes)) = read(id)?
            && !notes.operators.is_empty()
        {
            let history = OutputHistory::from_snapshot(job, &other, &notes)?;
            // A restored savepoint does not show how far the job has read.
            if !history.is_rollback {
                latest_taken.get_or_insert(other);
            }
            outputs.abandon(history);
        }
    }
    let discards_progress = latest_taken.is_some_and(|latest| !has_same_state(&latest, manifest));
    if discards_progress && let Some(input) = job.listing_checks.deleting_source() {
        let skipped = Vec::new();
        return Err(RestoreError::DeletedInput { input, skipped }.into());
    }
    let notes = outputs.assign(job, &mut adapted)?;
    Ok(AdaptedSnapshot {
        manifest: adapted,
        notes,
        is_rollback,
    })
}

/// A savepoint's files are copies under other names, so this compares their checksums.
fn has_same_state(first: &Manifest, second: &Manifest) -> bool {
    let checksum = |file: &File| file.checksum;
    first.files().map(checksum).eq(second.files().map(checksum))
}

pub(crate) fn storage_error<E: Display>(error: E) -> TaskError {
    TaskError::io("recovery")(io::Error::other(error.to_string()))
}
