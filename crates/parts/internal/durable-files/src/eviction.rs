//! Bounds the size of a cache directory.

use std::cmp::Reverse;
use std::fs::{self, Metadata};
use std::path::Path;

/// How [`evict`] treats one entry of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// The entry is kept, and does not count toward the limit.
    Keep,
    /// The entry counts toward the limit with this weight, for example its length.
    Weight(u64),
    /// The entry is deleted, whether or not the limit is exceeded.
    Remove,
}

/// Deletes the least recently modified files of `dir`, until the weights of the others total at
/// most `limit`. A cache marks a file as used by setting its modification time.
///
/// Errors are ignored, because other processes may evict the same files.
pub fn evict(dir: &Path, limit: u64, retention: impl Fn(&Path, &Metadata) -> Retention) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
        .collect();
    files.sort_by_cached_key(|(path, metadata)| Reverse((metadata.modified().ok(), path.clone())));
    let mut total = 0_u64;
    for (path, metadata) in files {
        let is_evicted = match retention(&path, &metadata) {
            Retention::Keep => false,
            Retention::Weight(weight) => {
                total = total.saturating_add(weight);
                total > limit
            }
            Retention::Remove => true,
        };
        if is_evicted {
            let _ = fs::remove_file(path);
        }
    }
}
