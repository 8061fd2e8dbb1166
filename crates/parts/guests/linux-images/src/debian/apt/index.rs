//! Chooses between the host's package index and a private one, and keeps the latter current.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::{Apt, host};
use crate::debian::commands::{run, update_failure};
use crate::error::ErrorContext;
use crate::{Error, Result, new_file};

pub(super) const UPDATE: &str = "apt-get update";
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
/// The age at which any use of a private index fetches a new one.
pub(super) const AGE_MAX: Duration = DAY.saturating_mul(7);
/// The file in a private index that identifies the sources from which it was fetched.
const FETCHED_FROM: &str = "fetched-from";

impl Apt {
    /// The private index, unless there is none or the host has updated its own since.
    pub(super) fn private_index(&self) -> Option<PathBuf> {
        let lists = self.private_index_dir();
        let fetched = modified(&lists)?;
        let is_superseded = self
            .host_index()
            .is_some_and(|host| modified(host) > Some(fetched) && has_packages(host));
        (!is_superseded).then_some(lists)
    }

    /// The host's index, if it is for the same sources and architecture.
    fn host_index(&self) -> Option<&'static Path> {
        (self.source.is_none() && self.architecture.is_none()).then(host::index_dir)
    }

    fn current_index(&self) -> Option<PathBuf> {
        self.private_index()
            .or_else(|| self.host_index().map(Path::to_owned))
    }

    /// Replaces a private index that is older than `age_max`. Tries at most once a day, so that an
    /// offline host does not wait for apt in each run.
    pub(super) fn refresh_if_older(&self, age_max: Duration) {
        if self
            .private_index()
            .is_some_and(|lists| !is_younger(&lists, age_max))
        {
            let attempt = self.cache.join("refresh-attempted");
            if !is_younger(&attempt, DAY) && fs::write(&attempt, "\n").is_ok() {
                self.refresh();
            }
        }
    }

    /// Replaces a private index that was fetched from other sources. The check runs apt.
    pub(super) fn refresh_if_sources_changed(&self) {
        if let Some(lists) = self.private_index().filter(|_| !self.has_fetched.get())
            && let Ok(old) = fs::read_to_string(lists.join(FETCHED_FROM))
            && self.sources_fingerprint().is_ok_and(|new| new != old)
        {
            self.refresh();
        }
    }

    fn refresh(&self) {
        let had_fallback = self.has_fallback.replace(true);
        if let Err(error) = self.fetch_index() {
            log::warn!("package: keeping the old index: {error}");
        }
        self.has_fallback.set(had_fallback);
    }

    /// Fetches a private index. A source that fails keeps its old lists, if it has any.
    pub(super) fn fetch_index(&self) -> Result<()> {
        self.has_fetched.set(true);
        match self.cache.file_name().filter(|_| self.source.is_some()) {
            Some(suite) => {
                let suite = suite.display();
                log::info!(target: "progress", "package: downloading the index of Debian {suite}");
            }
            None => log::info!(target: "progress", "package: downloading the package index"),
        }
        let lists = self.private_index_dir();
        let new = lists.with_extension("new");
        let _ = fs::remove_dir_all(&new);
        fs::create_dir_all(new.join("partial")).at(&new)?;
        let mut update = self.command_with("apt-get", Some(&new))?;
        let output = update.args(["update", "-q"]).output();
        let output = output.doing(|| "run apt-get".into())?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        // The exit code decides nothing: it is 0 without a network or on a full disk, and 100 if
        // any one source is gone. apt stores only the lists that it has verified.
        if !has_packages(&new) || output.status.code().is_none() {
            let _ = fs::remove_dir_all(&new);
            let reason = format!("fetched no package index: {}", update_failure(&stderr));
            return Err(Error::program(
                UPDATE,
                self.fetch_failure.get_or_init(|| reason),
            ));
        }
        let is_failure = |line: &&str| line.starts_with("E: ") || line.starts_with("W: Failed");
        if let Some(failure) = stderr.lines().find(is_failure) {
            log::warn!("package: a source was not updated: {failure}");
            if let Some(old) = self.current_index() {
                copy_missing_lists(&old, &new)?;
            }
        }
        fs::write(new.join(FETCHED_FROM), self.sources_fingerprint()?).at(&new)?;
        new_file::sync_below(&new).at(&new)?;
        let _ = fs::remove_dir_all(&lists);
        fs::rename(new, &lists).at(&lists)
    }

    fn sources_fingerprint(&self) -> Result<String> {
        let mut apt = self.command_with("apt-get", None)?;
        run(apt.args(host::LIST_SOURCES)).map(fingerprint)
    }

    /// A fingerprint of the index and apt's settings, which invalidates cached queries.
    pub(super) fn index_state(&self) -> Option<String> {
        let mut hasher = DefaultHasher::new();
        // Invalidates results cached by earlier releases, which included installed packages.
        "index alone".hash(&mut hasher);
        let lists = host::directory_stamps(&self.current_index()?)?;
        for file in lists.into_iter().chain(host::config_stamps()) {
            file.hash(&mut hasher);
        }
        Some(format!("{:016x}", hasher.finish()))
    }

    /// The directory of the private index, for non-root users and containers without package lists.
    /// There is one per source or `APT_CONFIG`, which may select another release.
    fn private_index_dir(&self) -> PathBuf {
        match self
            .source
            .as_ref()
            .map(PathBuf::from)
            .or_else(host::config_file)
        {
            None => self.cache.join("lists"),
            Some(settings) => self.cache.join(format!("lists-{}", fingerprint(settings))),
        }
    }
}

pub(super) fn fingerprint(value: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

pub(super) fn is_younger(path: &Path, age: Duration) -> bool {
    modified(path).is_some_and(|time| time.elapsed().unwrap_or_default() < age)
}

/// Ignores a time in the future, which would make an index the newer one indefinitely.
fn modified(path: &Path) -> Option<SystemTime> {
    let time = path.metadata().ok()?.modified().ok()?;
    let is_plausible = time < SystemTime::now() + Duration::from_secs(60);
    Some(if is_plausible {
        time
    } else {
        SystemTime::UNIX_EPOCH
    })
}

fn names(lists: &Path) -> impl Iterator<Item = String> {
    let entries = lists.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

fn has_packages(lists: &Path) -> bool {
    names(lists).any(|name| name.contains("_Packages"))
}

fn copy_missing_lists(old: &Path, new: &Path) -> Result<()> {
    for name in names(old).filter(|name| name.contains("_Packages") || name.contains("Release")) {
        let (from, to) = (old.join(&name), new.join(name));
        if from.exists() && !to.exists() {
            fs::copy(from, &to).at(&to)?;
        }
    }
    Ok(())
}
