//! Keeps a cached package in use while the newer one that the index lists is out of reach.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::index::{fingerprint, is_younger};
use super::unpack::CHECKSUMS;
use super::{Apt, host};
use crate::debian::kernel_packages;
use crate::{Flavour, Result};

const RETRY_INTERVAL: Duration = Duration::from_secs(3600);

impl Apt {
    /// The cached kernel of an exact release such as 6.1.0-60, which archives drop after a while.
    pub(super) fn cached_release(&self, version: &str, flavour: Flavour) -> Option<PathBuf> {
        version.split('.').nth(2)?;
        let entries = self.cache.read_dir().ok()?.flatten();
        let matching = entries.filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let package = name.split_once('_')?.0;
            kernel_packages::newest_image(version, flavour == Flavour::Cloud, package)?;
            entry
                .path()
                .join(CHECKSUMS)
                .exists()
                .then(|| (kernel_packages::version_components(&name), entry.path()))
        });
        matching.max().map(|(_, directory)| directory)
    }

    /// Like [`with_index`](Self::with_index). If the sources fail, prints a notice and returns the
    /// directory that the same `request` gave last time.
    pub(super) fn newest_or_previous(
        &self,
        request: &str,
        get: impl Fn() -> Result<Option<PathBuf>>,
    ) -> Result<Option<PathBuf>> {
        let key = fingerprint((request, host::config_file()));
        let record = self.cache.join(format!("answers/previous-{key}"));
        let failure = record.with_extension("failed");
        let name = fs::read_to_string(&record).unwrap_or_default();
        let previous = Some(self.cache.join(&name)).filter(|dir| dir.join(CHECKSUMS).exists());
        let has_just_failed = previous.is_some()
            && is_younger(&failure, RETRY_INTERVAL)
            && fs::read_to_string(&failure).ok() == self.index_state();
        if !has_just_failed {
            self.has_fallback.set(previous.is_some());
            let newest = self.with_index(get);
            self.has_fallback.set(false);
            // Both records are best effort: without them, a later run merely asks apt again.
            match newest {
                Err(error) if previous.is_some() && self.is_outdated.get() => {
                    log::warn!("package: {error}");
                    let _ = fs::write(failure, self.index_state().unwrap_or_default());
                }
                Ok(Some(newest)) if Some(&newest) != previous.as_ref() => {
                    let name = newest.file_name().unwrap_or_default();
                    let _ = fs::write(record, name.as_encoded_bytes());
                    return Ok(Some(newest));
                }
                // A suite has moved on to a later version.
                Ok(None) if self.source.is_some() => return Ok(previous),
                result => return result,
            }
        }
        log::warn!("package: using the cached {name}, since apt's sources fail");
        Ok(previous)
    }
}
