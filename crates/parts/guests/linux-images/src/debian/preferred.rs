//! A kernel version that is wanted but not required.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::apt::Apt;
use super::suites::unavailability_note;
use super::{Files, busybox, kernel_in};
use crate::{Flavour, Net, Result, cache};

/// How long to skip a kernel that was unavailable, so that an offline host does not wait for apt in
/// each run.
const RETRY_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Like [`obtain_version`](super::obtain_version), from the host's own sources. If they lack
/// `version` or its download fails, prints a notice and acts like [`obtain`](super::obtain) for a
/// day, or until `obtain_version` gets it.
///
/// # Errors
///
/// As [`obtain`](super::obtain).
pub fn obtain_preferred(version: &str, flavour: Flavour, net: Option<Net>) -> Result<Files> {
    let cache = cache::directory()?;
    let note = unavailability_note(&cache, version, flavour);
    let apt = Apt::new(cache)?;
    let directory = preferred_or_fallback(
        version,
        &note,
        || apt.newest_kernel_dir(version, flavour),
        || apt.kernel_dir(flavour),
    )?;
    Files::new(kernel_in(&directory)?, busybox(&apt)?, net)
}

/// Returns the result of `wanted`, or that of `fallback` if `wanted` fails or finds nothing. The
/// message about a fallback is saved in the file `note`, and `wanted` is not tried again until that
/// file is older than [`RETRY_INTERVAL`].
fn preferred_or_fallback<T>(
    version: &str,
    note: &Path,
    wanted: impl FnOnce() -> Result<Option<T>>,
    fallback: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let known = fs::read_to_string(note).unwrap_or_default();
    let written = note.metadata().and_then(|file| file.modified());
    if written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < RETRY_INTERVAL)) {
        log::info!("{known}");
        return fallback();
    }
    let reason = match wanted() {
        Ok(Some(found)) => return Ok(found),
        Ok(None) => "apt's sources lack it".to_owned(),
        Err(error) => error.to_string(),
    };
    // If the fallback fails too, write no note, so that the next run retries the preferred kernel.
    let found = fallback()?;
    let message =
        format!("package: using the distribution's kernel instead of {version}: {reason}");
    match message == known {
        true => log::info!("{message}"),
        false => log::warn!("{message}"),
    }
    // Best effort: without the note, the next run merely retries.
    let _ = fs::write(note, message);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    #[test]
    fn fallback_kernel_choice_is_cached_for_a_day() {
        let dir = tempfile::tempdir().unwrap();
        let note = dir.path().join("note");
        let offline = || Error::missing("offline", "");
        let choose =
            |wanted, fallback| preferred_or_fallback("6.12", &note, || wanted, || fallback).ok();
        assert_eq!(choose(Err(offline()), Err(offline())), None);
        for failure in [Ok(None), Err(offline())] {
            assert_eq!(choose(Ok(Some(12)), Ok(1)), Some(12));
            assert_eq!(choose(failure, Ok(1)), Some(1));
            assert_eq!(choose(Ok(Some(12)), Ok(1)), Some(1));
            let file = fs::File::open(&note).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        }
    }
}
