//! Replicas of persisted partitions, stored as files in other workers' directories. A replica is
//! lost with its worker. It holds the length of the accumulator updates, those, and the block.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::data::RddId;

pub(super) struct Replica {
    /// The accumulator updates that a reader of the partition skips.
    pub(super) updates: Vec<u8>,
    pub(super) block: Vec<u8>,
}

/// Writes `replica` to the directories of up to `copies` other workers.
pub(super) fn write(
    own_directory: &Path,
    (rdd, partition): (RddId, usize),
    copies: usize,
    replica: &Replica,
) -> io::Result<()> {
    let others = peer_dirs(own_directory)?;
    // Starts with the worker after this one and wraps around, so that copies are distributed
    // evenly.
    let next = others.partition_point(|other| worker_number(other) < worker_number(own_directory));
    for directory in others
        .iter()
        .cycle()
        .skip(next)
        .take(copies.min(others.len()))
    {
        let path = path(directory, rdd, partition);
        let temporary = path.with_extension(format!("by-{}", std::process::id()));
        // Rename the file once it is complete, so that readers never see a partial file.
        let mut file = fs::File::create(&temporary)?;
        file.write_all(&replica.updates.len().to_le_bytes())?;
        file.write_all(&replica.updates)?;
        file.write_all(&replica.block)?;
        drop(file);
        fs::rename(&temporary, &path)?;
    }
    Ok(())
}

/// Reads a replica from any worker's directory. Its integrity is checked later, when the block is
/// decoded.
pub(super) fn read(own_directory: &Path, rdd: RddId, partition: usize) -> Option<Replica> {
    let others = peer_dirs(own_directory).unwrap_or_default();
    let mut all = std::iter::once(own_directory).chain(others.iter().map(PathBuf::as_path));
    let bytes = all.find_map(|directory| fs::read(path(directory, rdd, partition)).ok())?;
    let (length, rest) = bytes.split_first_chunk()?;
    let (updates, block) = rest.split_at_checked(usize::from_le_bytes(*length))?;
    Some(Replica {
        updates: updates.into(),
        block: block.into(),
    })
}

fn path(directory: &Path, rdd: RddId, partition: usize) -> PathBuf {
    directory.join(format!("kept-{}-{partition}", rdd.0))
}

/// Returns the directories of the other workers, sorted by worker number.
fn peer_dirs(own_directory: &Path) -> io::Result<Vec<PathBuf>> {
    let all = own_directory.parent().ok_or(io::ErrorKind::NotFound)?;
    let mut directories: Vec<_> = fs::read_dir(all)?
        .flatten()
        .map(|entry| entry.path())
        .collect();
    directories
        .retain(|directory| directory != own_directory && worker_number(directory).is_some());
    directories.sort_unstable_by_key(|directory| worker_number(directory));
    Ok(directories)
}

/// Parses the number at the end of a worker's directory name.
fn worker_number(directory: &Path) -> Option<u32> {
    directory
        .file_name()?
        .to_str()?
        .strip_prefix("worker-")?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_written_to_next_workers() {
        let root = tempfile::tempdir().unwrap();
        let directories = ["worker-0", "worker-1", "worker-2", "worker-10", "other"]
            .map(|name| root.path().join(name));
        directories.iter().try_for_each(fs::create_dir).unwrap();
        let replica = Replica {
            updates: b"updates".into(),
            block: b"block".into(),
        };
        write(&directories[2], (RddId(1), 3), 2, &replica).unwrap();
        let found = read(&directories[1], RddId(1), 3).unwrap();
        assert_eq!(found.updates, replica.updates);
        assert_eq!(found.block, replica.block);
        let has_copy = directories.map(|directory| directory.join("kept-1-3").exists());
        assert_eq!(has_copy, [true, false, false, true, false]);
    }
}
