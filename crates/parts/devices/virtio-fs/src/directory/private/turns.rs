//! Lets the write-backs on one share take turns, and finishes those that were interrupted.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;

use super::error::{Result, WriteBackError};
use super::journal::{Journal, Phase};
use super::keep::keep;
use super::share::{Share, join};
use super::staging::{Staging, TURN, is_staging_name, is_temporary_name, try_lock};
use super::steps::Steps;

/// A run that holds its turn for ten minutes is probably stopped.
pub(super) const WAIT_FOR_WRITING: Duration = Duration::from_secs(600);
/// A run that is starting has no staged changes, so it stops waiting for the lock sooner.
pub(super) const WAIT_FOR_STARTING: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLLS_PER_PROGRESS: u128 = 100;

/// The right to change a share. The kernel passes it on if this process is killed.
pub(super) struct Turn {
    path: PathBuf,
    _lock: File,
}

impl Turn {
    /// Waits for the turn in `directory`, and fails with `EBUSY` if that takes too long.
    pub(super) fn take(
        share: &Share<'_>,
        directory: &Path,
        wait_max: Duration,
        progress: &mut dyn FnMut(),
    ) -> Result<Self> {
        let path = directory.join(TURN);
        for poll in 0..wait_max.as_millis() / POLL_INTERVAL.as_millis() {
            if let Some(lock) = try_lock(share, &path)? {
                share.close_directories();
                return Ok(Self { path, _lock: lock });
            }
            if poll % POLLS_PER_PROGRESS == 0 {
                progress();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(Errno::BUSY)
    }

    pub(super) fn release(self, share: &Share<'_>) {
        // The next run can use a file that remains.
        let _ = share.remove_file(&self.path);
    }
}

/// Whether a write-back has temporary files in `directory`. Its run may still be alive.
pub(super) fn has_temporary_files(share: &Share<'_>, directory: &Path) -> bool {
    let names = share.list(directory).unwrap_or_default();
    names.iter().any(|name| is_temporary_name(name))
}

/// Returns a directory above `root` in which a write-back is running, or was interrupted.
pub(super) fn find_turn_above(root: &File) -> Option<PathBuf> {
    let status = |path: &Path| statat(root, path, AtFlags::SYMLINK_NOFOLLOW).ok();
    let mut path = PathBuf::from("..");
    let mut inner = status(Path::new("."))?;
    loop {
        let outer = status(&path)?;
        if (outer.st_dev, outer.st_ino) == (inner.st_dev, inner.st_ino) {
            return None;
        }
        if status(&path.join(TURN)).is_some() {
            return Some(path);
        }
        inner = outer;
        path.push("..");
    }
}

/// Completes or undoes the write-backs that ended runs have left in `directory`, and adds a warning
/// for each. The caller must have the turn.
pub(super) fn recover(
    share: &Share<'_>,
    directory: &Path,
    warnings: &mut Vec<String>,
    progress: &mut dyn FnMut(),
) -> Result<(), WriteBackError> {
    let names = share.list(directory).unwrap_or_default();
    for name in names.iter().filter(|name| is_staging_name(name)) {
        let path = join(directory, name);
        match Staging::adopt(share, path.clone()) {
            Ok(Some(staging)) => finish(share, staging, warnings, progress)
                .map_err(|error| WriteBackError::Unfinished(path, error.into()))?,
            Ok(None) | Err(Errno::NOENT) => {}
            // Version 0.1.2 has no journal.
            Err(Errno::NOTEMPTY) if share.exists(&path.join("names")) == Ok(true) => {
                warnings.push(format!(
                    "{path:?} is from an unfinished write-back of an earlier version: recover the \
                     files that its file \"names\" lists, then remove it"
                ));
            }
            // Its run has just created the owner's file, or it is not ours at all.
            Err(Errno::NOTEMPTY | Errno::NOTDIR) => {}
            Err(error) => warnings.push(format!(
                "cannot tell whether the write-back in {path:?} is unfinished: {error}: if its run \
                 has ended, let its user run again"
            )),
        }
    }
    Ok(())
}

fn finish(
    share: &Share<'_>,
    staging: Staging,
    warnings: &mut Vec<String>,
    progress: &mut dyn FnMut(),
) -> Result<()> {
    let Some((journal, mut phase)) = Journal::read(share, &staging.path)? else {
        return staging.remove(share, progress);
    };
    let mut steps = Steps {
        share,
        staging: &staging.path,
        journal: &journal,
        phase: &mut phase,
        progress,
    };
    if *steps.phase == Phase::Committed {
        warnings.extend(steps.complete().iter().map(WriteBackError::to_string));
        warnings.push("an earlier run's write-back was interrupted, and is now complete".into());
    } else {
        let changed = steps.undo()?;
        let extent = if changed.is_empty() { "" } else { "partly " };
        let changed = changed.into_iter().map(WriteBackError::NotUndone);
        warnings.extend(changed.map(|error| error.to_string()));
        let kept = keep(share, &staging.path, &journal, progress)?;
        warnings.push(format!(
            "an earlier run's write-back was interrupted, and is now {extent}undone: its \
             changes are in {kept:?}"
        ));
    }
    phase.end(share, &staging.path)?;
    staging.remove(share, progress)
}
