//! A cache for files that a run executes implicitly, such as snapshots. Only the owning user may
//! modify them.
//!
//! A published file is never written again, only replaced or unlinked. A reader therefore needs no
//! lock, and its descriptor or mapping survives eviction. Nothing is synced: each format has
//! checksums, and its reader removes a damaged file.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use durable_files::{Retention, evict};
use tempfile::NamedTempFile;

/// The prefix of entries that are still being written.
pub(crate) const UNPUBLISHED: &str = ".new-";
/// The age at which an unpublished entry is assumed to have been left by a killed run.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// The directory that contains every private cache. It is created if it is missing.
pub(crate) fn root() -> io::Result<PathBuf> {
    let parent = linux_guests::cache::directory().map_err(io::Error::other)?;
    private_directory(parent.join("private"))
}

/// One directory of files, of which the least recently used are evicted.
#[derive(Clone, Debug)]
pub(crate) struct PrivateCache {
    dir: PathBuf,
    bytes_max: u64,
    is_read_only: bool,
}

impl PrivateCache {
    /// Opens the directory `kind` in [`root`]. Call it before the process is confined.
    pub(crate) fn open(kind: &str, bytes_max: u64, is_read_only: bool) -> io::Result<Self> {
        Ok(Self {
            dir: private_directory(root()?.join(kind))?,
            bytes_max,
            is_read_only,
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens an entry for reading, and marks it as recently used. An entry that other users can
    /// modify is treated as missing.
    pub(crate) fn get(&self, name: &str) -> Option<File> {
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(self.dir.join(name))
            .ok()?;
        let metadata = file.metadata().ok()?;
        if !metadata.is_file() || !is_private_to_user(&metadata) {
            return None;
        }
        if !self.is_read_only {
            // Update the modification time, which eviction uses. Ignore errors, because they only
            // make the eviction order less accurate.
            let _ = file.set_modified(SystemTime::now());
        }
        Some(file)
    }

    /// Creates a temporary file to pass to [`publish`](Self::publish). The file is deleted if it is
    /// dropped without being published.
    pub(crate) fn create(&self) -> io::Result<NamedTempFile> {
        if self.is_read_only {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }
        NamedTempFile::with_prefix_in(UNPUBLISHED, &self.dir)
    }

    /// Adds or replaces an entry atomically, and evicts others that exceed the limit.
    pub(crate) fn publish(&self, file: NamedTempFile, name: &str) -> io::Result<File> {
        let file = file.persist(self.dir.join(name))?;
        if !self.is_read_only {
            self.evict(name);
        }
        Ok(file)
    }

    /// Removes a damaged entry.
    pub(crate) fn remove(&self, name: &str) {
        if !self.is_read_only {
            // Ignore errors, because another run may already have removed the entry.
            let _ = fs::remove_file(self.dir.join(name));
        }
    }

    /// Evicts entries until the cache fits its size limit. The entry `kept` is never evicted, even
    /// if it alone exceeds the limit.
    fn evict(&self, kept: &str) {
        let kept = self.dir.join(kept);
        let kept_bytes = kept.metadata().map_or(0, |metadata| metadata.len());
        let limit = self.bytes_max.saturating_sub(kept_bytes);
        evict(&self.dir, limit, |path, metadata| {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            let age = metadata
                .modified()
                .ok()
                .and_then(|used| used.elapsed().ok());
            match name.starts_with(UNPUBLISHED.as_bytes()) {
                true if age > Some(ABANDONED_AFTER) => Retention::Remove,
                false if path != kept => Retention::Weight(metadata.len()),
                _ => Retention::Keep,
            }
        });
    }
}

fn private_directory(path: PathBuf) -> io::Result<PathBuf> {
    let created = DirBuilder::new().mode(0o700).create(&path);
    let metadata = path.symlink_metadata();
    let metadata = metadata.map_err(|error| created.err().unwrap_or(error))?;
    if metadata.is_dir() && is_private_to_user(&metadata) {
        return Ok(path);
    }
    Err(io::Error::other(format!(
        "{} is not a directory that only this user can access: remove it",
        path.display()
    )))
}

fn is_private_to_user(metadata: &Metadata) -> bool {
    const GROUP_AND_OTHERS: u32 = 0o077;
    metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & GROUP_AND_OTHERS == 0
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::Write;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::UNIX_EPOCH;

    use super::*;

    fn cache_in(parent: &Path) -> PrivateCache {
        PrivateCache {
            dir: private_directory(parent.join("cache")).unwrap(),
            bytes_max: 2,
            is_read_only: false,
        }
    }

    fn add(cache: &PrivateCache, name: &str, used: u64) {
        let mut file = cache.create().unwrap();
        file.write_all(name.as_bytes()).unwrap();
        let file = cache.publish(file, name).unwrap();
        let used = UNIX_EPOCH + Duration::from_secs(used);
        file.set_modified(used).unwrap();
    }

    #[test]
    fn evicts_least_recently_used_and_abandoned_files() {
        let parent = tempfile::tempdir().unwrap();
        let cache = cache_in(parent.path());
        let [abandoned, pending] = [(); 2].map(|()| cache.create().unwrap());
        abandoned.as_file().set_modified(UNIX_EPOCH).unwrap();
        add(&cache, "a", 1);
        add(&cache, "b", 2);
        let reader = cache.get("a").unwrap();
        add(&cache, "c", 3);
        let exists = |name| cache.dir().join(name).exists();
        assert_eq!(["a", "b", "c"].map(exists), [true, false, true]);
        assert!(pending.path().exists() && !abandoned.path().exists());
        add(&cache, "large", 4);
        assert_eq!(["a", "c", "large"].map(exists), [false, false, true]);
        assert_eq!(io::read_to_string(reader).unwrap(), "a");
    }

    #[test]
    fn symlinks_and_group_writable_entries_are_rejected() {
        let parent = tempfile::tempdir().unwrap();
        let cache = cache_in(parent.path());
        add(&cache, "a", 1);
        symlink("a", cache.dir().join("link")).unwrap();
        assert!(cache.get("a").is_some() && cache.get("link").is_none());
        fs::set_permissions(cache.dir().join("a"), Permissions::from_mode(0o620)).unwrap();
        assert!(cache.get("a").is_none());
        symlink(cache.dir(), parent.path().join("link")).unwrap();
        assert!(private_directory(parent.path().join("link")).is_err());
        fs::set_permissions(cache.dir(), Permissions::from_mode(0o770)).unwrap();
        assert!(private_directory(cache.dir).is_err());
    }
}
