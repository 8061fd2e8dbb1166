//! The on-disk cache for packages and kernels.

use std::env;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use durable_files::{Retention, evict};
use rustix::process::geteuid;
use sha2::{Digest, Sha256};

use crate::{Error, Result, new_file};

/// Returns the cache directory, which this user can write and no other user controls.
///
/// In a Cargo build it is `target/guests`. An installed program uses the user's cache directory, or
/// else a private one under the temporary directory.
///
/// # Errors
///
/// If no candidate is usable. The error lists those that were tried.
pub fn directory() -> Result<PathBuf> {
    let mut reasons = Vec::new();
    for (place, is_shared) in candidate_cache_dirs() {
        match create_cache_dir(&place, is_shared) {
            Ok(dir) => return Ok(dir),
            Err(error) => reasons.push(format!("{}: {error}", place.display())),
        }
    }
    Err(Error::missing(
        format!(
            "cannot create a cache directory for Debian's packages ({})",
            reasons.join("; ")
        ),
        "set XDG_CACHE_HOME to a writable directory",
    ))
}

/// Returns the directories that guests must not modify. They cover every cache location that a
/// later run might choose.
#[must_use]
pub fn protected_directories() -> Vec<PathBuf> {
    let target = build_directory();
    let below = |(place, _): (PathBuf, bool)| match Some(&place) == target.as_ref() {
        // In a build directory, protect only these subdirectories. The rest must stay writable,
        // because nested VMs use the cached packages and need to write the lock file.
        true => vec![place.join("guests/private"), place.join("guests/warm")],
        false => vec![place],
    };
    let mut all: Vec<_> = candidate_cache_dirs().into_iter().flat_map(below).collect();
    // Also protect the default locations, because a later run may have neither XDG_CACHE_HOME nor
    // TMPDIR set.
    all.extend(
        home_cache()
            .filter(|dir| dir.is_absolute())
            .map(|dir| dir.join("softmetal")),
    );
    all.push(per_user_directory(Path::new("/tmp")));
    all.sort_unstable();
    all.dedup();
    all
}

fn build_directory() -> Option<PathBuf> {
    let program = env::current_exe().ok()?;
    let mut dirs = program.ancestors();
    Some(dirs.find(|path| path.join("CACHEDIR.TAG").exists())?.into())
}

fn home_cache() -> Option<PathBuf> {
    Some(PathBuf::from(env::var_os("HOME")?).join(".cache"))
}

fn per_user_directory(shared: &Path) -> PathBuf {
    shared.join(format!("softmetal-{}", geteuid().as_raw()))
}

/// The candidate directories in order, each with whether other users share its parent.
fn candidate_cache_dirs() -> Vec<(PathBuf, bool)> {
    let named = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = named.or_else(home_cache).filter(|dir| dir.is_absolute());
    let candidates = [
        build_directory().map(|dir| (dir, false)),
        cache.map(|dir| (dir.join("softmetal"), false)),
        Some((per_user_directory(&env::temp_dir()), true)),
    ];
    candidates.into_iter().flatten().collect()
}

fn create_cache_dir(place: &Path, is_shared: bool) -> io::Result<PathBuf> {
    if is_shared {
        let made = DirBuilder::new().mode(0o700).create(place);
        made.or_else(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Ok(()),
            _ => Err(error),
        })?;
        // Verify the directory's owner. Another user who created it first could otherwise choose
        // the kernel that we boot.
        let found = fs::symlink_metadata(place)?;
        if !found.is_dir() || found.uid() != geteuid().as_raw() {
            return Err(io::Error::other("it is not a directory owned by this user"));
        }
    }
    let dir = place.join("guests");
    fs::create_dir_all(&dir)?;
    File::create(dir.join(LOCK))?;
    Ok(dir)
}

/// Deletes all but the `count` most recently modified files in a directory.
pub fn keep_newest(dir: &Path, count: usize) {
    evict(dir, count as u64, |_, _| Retention::Weight(1));
}

/// Returns the text that `derive` computes for `path`. The result is cached if the path is inside
/// an unpacked kernel package, whose directory name includes the version.
pub(crate) fn cached_or_derive(
    path: &Path,
    derive: impl FnOnce() -> Result<String>,
) -> Result<String> {
    let is_in_package = |cache: &PathBuf| {
        let mut names = path.strip_prefix(cache).into_iter().flatten();
        names.any(|name| name.as_encoded_bytes().starts_with(b"linux-image-"))
    };
    match directory().ok().filter(is_in_package) {
        Some(cache) => {
            let name = short_hash(path.as_os_str().as_encoded_bytes());
            read_or_derive(&cache.join("derived-1").join(name), derive)
        }
        None => derive(),
    }
}

/// Reads the cached text from `file`, or computes and stores it. The file contains a checksum line
/// followed by the text.
fn read_or_derive(file: &Path, derive: impl FnOnce() -> Result<String>) -> Result<String> {
    let stored = fs::read_to_string(file).unwrap_or_default();
    if let Some((sum, text)) = stored.split_once('\n')
        && sum == short_hash(text.as_bytes())
    {
        return Ok(text.to_owned());
    }
    let text = derive()?;
    let stored = format!("{}\n{text}", short_hash(text.as_bytes()));
    // Ignore write errors. Without the cache file, the next run is merely slower.
    let _ = file.parent().map(fs::create_dir_all);
    let _ = new_file::publish(file, stored.as_bytes());
    Ok(text)
}

pub(crate) fn short_hash(bytes: &[u8]) -> String {
    sha256_hex(bytes)[..24].to_owned()
}

pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The lock file that serializes package lookups.
pub(crate) const LOCK: &str = "lock";

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn keep_newest_evicts_oldest_files() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..10 {
            let file = File::create(dir.path().join(number.to_string())).unwrap();
            let used = UNIX_EPOCH + Duration::from_secs((number + 5) % 10);
            file.set_modified(used).unwrap();
        }
        keep_newest(dir.path(), 6);
        let left = fs::read_dir(dir.path()).unwrap().flatten();
        let mut left: Vec<_> = left.map(|entry| entry.file_name()).collect();
        left.sort_unstable();
        assert_eq!(left, ["0", "1", "2", "3", "4", "9"]);
    }

    #[test]
    fn cached_text_is_reused_unless_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("derived/text");
        let get = |text: &str| read_or_derive(&file, || Ok(text.to_owned())).unwrap();
        assert_eq!([get("one\n"), get("two")], ["one\n"; 2]);
        fs::write(&file, fs::read_to_string(&file).unwrap().trim_end()).unwrap();
        assert_eq!(get("two"), "two");
    }

    #[test]
    fn untrusted_cache_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        assert_eq!(create_cache_dir(&own, true).unwrap(), own.join("guests"));
        assert_eq!(create_cache_dir(&own, true).unwrap(), own.join("guests"));
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&own, &link).unwrap();
        assert!(create_cache_dir(&link, true).is_err());
        assert!(create_cache_dir(&own.join("guests").join(LOCK), false).is_err());
    }
}
