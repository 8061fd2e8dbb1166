//! Finds the snapshot from which a job resumes.

use std::fmt::Display;
use std::io;

use chandy_lamport::{
    Manifest, ManifestError, Recovered, Schedule, SnapshotId, Storage, Unusable, recover,
};

use crate::operators::fit;
use crate::restore_error::RestoreError;
use crate::{Job, TaskError};

/// Finds the newest complete snapshot. Does not change the storage.
///
/// # Errors
///
/// An error of the storage, or snapshots of which none can be read.
pub(crate) fn find<S: Storage>(
    job: &Job,
    storage: &S,
    schedule: &Schedule,
) -> Result<Recovered, TaskError>
where
    S::Error: Display,
{
    let recovered = recover(storage, schedule).map_err(failed)?;
    if recovered.skipped.is_empty() || (recovered.manifest.is_none() && job.starts_fresh()) {
        return Ok(recovered);
    }
    for (id, why) in &recovered.skipped {
        if let Unusable::Manifest(ManifestError::Version(version)) = *why {
            return Err(RestoreError::Newer { id: *id, version }.into());
        }
    }
    if recovered.manifest.is_none() {
        return Err(RestoreError::NoneUsable(recovered.skipped).into());
    }
    Ok(recovered)
}

/// A job without a snapshot may replace its outputs if its storage cannot have contained one.
pub(crate) fn begin<S: Storage>(job: &Job, storage: &S) -> Job {
    if storage.is_lasting() {
        job.clone()
    } else {
        job.clone().start_anew()
    }
}

/// Adapts a snapshot to this job.
pub(crate) fn fitted<S: Storage>(
    job: &Job,
    storage: &S,
    manifest: &Manifest,
) -> Result<Manifest, TaskError> {
    let read = storage.read(&Manifest::name(SnapshotId(manifest.id)));
    let bytes = read.ok().flatten().ok_or(TaskError::Snapshot)?;
    let (_, notes) = Manifest::from_bytes_with(&bytes).map_err(|_| TaskError::Snapshot)?;
    fit(job, manifest, &notes)
}

pub(crate) fn failed<E: Display>(error: E) -> TaskError {
    TaskError::io("recovery")(io::Error::other(error.to_string()))
}
