//! The host's configuration of apt.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{env, fs};

use crate::debian::commands::run;
use crate::{cache, new_file, programs};

/// The arguments with which `apt-get` lists its sources. They hide the indexes from apt, which
/// would otherwise spend a second reading them all.
pub(super) const LIST_SOURCES: [&str; 7] = [
    "-oDir::State::lists=/nonexistent",
    "-oDir::State::status=/dev/null",
    "-oDir::Cache::pkgcache=",
    "-oDir::Cache::srcpkgcache=",
    "indextargets",
    "--no-release-info",
    "--format=$(URI)",
];

/// Whether apt has package sources. Other distributions have apt without sources, or an `apt-get`
/// that wraps their own tool. A positive answer is cached, because the query would delay each
/// start.
pub(in crate::debian) fn has_sources() -> bool {
    let Ok(mut apt) = programs::command("apt-get") else {
        return false;
    };
    let mut hasher = DefaultHasher::new();
    (file_stamp(apt.get_program().as_ref()), config_stamps()).hash(&mut hasher);
    let state = hasher.finish().to_le_bytes();
    // `APT_CONFIG` may name sources outside `/etc/apt`.
    let cache = cache::directory().ok().filter(|_| config_file().is_none());
    let cached = cache.map(|dir| dir.join("has-sources"));
    if let Some(file) = &cached
        && fs::read(file).is_ok_and(|known| known == state)
    {
        return true;
    }
    let listed = apt.args(LIST_SOURCES).output();
    let found = listed.is_ok_and(|listed| listed.status.success() && !listed.stdout.is_empty());
    if found && let Some(file) = cached {
        let _ = new_file::publish(&file, &state);
    }
    found
}

pub(super) fn config_stamps() -> Vec<Stamp> {
    static ETC: LazyLock<PathBuf> = LazyLock::new(|| directory("Dir::Etc/d", "/etc/apt"));
    let dirs = ["", "sources.list.d", "preferences.d", "apt.conf.d"];
    let stamps = dirs.map(|dir| directory_stamps(&ETC.join(dir)));
    let named = config_file().and_then(|file| file_stamp(&file));
    stamps
        .into_iter()
        .flatten()
        .flatten()
        .chain(named)
        .collect()
}

/// The additional configuration file named by `APT_CONFIG`.
pub(super) fn config_file() -> Option<PathBuf> {
    env::var_os("APT_CONFIG").map(PathBuf::from)
}

/// Where the host's own index is.
pub(super) fn index_dir() -> &'static Path {
    static LISTS: LazyLock<PathBuf> =
        LazyLock::new(|| directory("Dir::State::lists/d", "/var/lib/apt/lists"));
    &LISTS
}

/// The value of a setting. Only `APT_CONFIG` justifies the delay of asking apt for it.
fn directory(setting: &str, default: &str) -> PathBuf {
    let configured = config_file().and_then(|_| {
        let mut command = programs::command("apt-config").ok()?;
        let output = run(command.args(["shell", "path", setting])).ok()?;
        Some(
            output
                .trim()
                .strip_prefix("path='")?
                .strip_suffix('\'')?
                .into(),
        )
    });
    configured.unwrap_or_else(|| default.into())
}

type Stamp = (PathBuf, u64, SystemTime);

/// The sorted path, size and mtime of each entry; `None` if the directory is unreadable.
pub(super) fn directory_stamps(directory: &Path) -> Option<Vec<Stamp>> {
    let entries = fs::read_dir(directory).ok()?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut stamps: Vec<_> = paths.filter_map(|path| file_stamp(&path)).collect();
    stamps.sort();
    Some(stamps)
}

fn file_stamp(path: &Path) -> Option<Stamp> {
    let metadata = fs::metadata(path).ok()?;
    Some((
        path.to_path_buf(),
        metadata.len(),
        metadata.modified().ok()?,
    ))
}
