//! Finds the rotated files of a log. They are ordered by name where possible, because copying files
//! changes their modification times.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::age::{NamePosition, RotationTag, parse_rotation_tag, rank_by_age};

/// A rotated file.
#[derive(Debug)]
pub(super) struct RotatedFile {
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    /// The rotation number or date in the file's name, and its position.
    age: RotationTag,
    position: NamePosition,
    /// Whether the files that share this file's naming scheme could be put in order.
    is_ordered: bool,
}

impl RotatedFile {
    /// Returns the command that decompresses the file, if it is compressed.
    pub(super) fn decompressor(&self) -> Option<&'static str> {
        let name = self.path.to_str()?;
        let compressed = COMPRESSED_EXTENSIONS
            .iter()
            .find(|(end, _)| name.ends_with(end));
        compressed.map(|(_, command)| *command)
    }

    /// Returns whether this file is compressed in a format that this crate can read.
    pub(super) fn can_decompress(&self) -> bool {
        let command = self.decompressor();
        cfg!(feature = "unpack")
            && command.is_some_and(|command| SUPPORTED_DECOMPRESSORS.contains(&command))
    }

    pub(super) fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }
}

/// Returns the rotated files of the log at `path`, oldest first. A rotated file's name is the log's
/// name plus a number or date, and optionally a compression extension.
pub(super) fn list_rotated_files(path: &Path) -> io::Result<Vec<RotatedFile>> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut all = Vec::new();
    for (path, metadata) in siblings(path)? {
        let other = path.file_name().unwrap_or_default().to_string_lossy();
        let plain = COMPRESSED_EXTENSIONS
            .iter()
            .find_map(|(end, _)| other.strip_suffix(end));
        if let Some((position, age)) = parse_rotation_tag(&name, plain.unwrap_or(&other)) {
            all.push(RotatedFile {
                path,
                metadata,
                age,
                position,
                is_ordered: true,
            });
        }
    }
    let uncompressed: Vec<OsString> = all
        .iter()
        .filter(|old| old.decompressor().is_none())
        .map(|old| old.path.clone().into_os_string())
        .collect();
    // A compressed file is skipped if the file from which it was made still exists.
    all.retain(|old| {
        old.decompressor().is_none() || !uncompressed.contains(&old.path.with_extension("").into())
    });
    // Group the files by naming scheme, and sort each group separately.
    all.sort_by_key(|old| old.position);
    let log = fs::metadata(path).ok().map(|log| mtime(&log));
    for same in all.chunk_by_mut(|one, other| one.position == other.position) {
        sort(same, log);
    }
    Ok(all)
}

/// Sorts the files of one naming scheme from oldest to newest. If the order is ambiguous, marks
/// them as unordered instead of failing, because they may be another program's logs.
fn sort(all: &mut [RotatedFile], log: Option<(i64, i64)>) {
    let files: Vec<_> = all
        .iter()
        .map(|old| (&old.age, mtime(&old.metadata)))
        .collect();
    let is_suffix = all.first().is_some_and(|old| old.position.is_suffix());
    let Some(mut ranks) = rank_by_age(&files, log, is_suffix) else {
        all.iter_mut().for_each(|old| old.is_ordered = false);
        return;
    };
    // Swap each file into the position given by its rank.
    for at in 0..all.len() {
        while ranks[at] != at {
            let to = ranks[at];
            all.swap(at, to);
            ranks.swap(at, to);
        }
    }
}

/// Lists the other regular files in the directory of `path`. Files that disappear during the scan
/// are skipped.
pub(super) fn siblings(path: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let directory = path
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty());
    let mut all = Vec::new();
    for entry in fs::read_dir(directory.unwrap_or_else(|| Path::new(".")))? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_file() && Some(&*entry.file_name()) != path.file_name() => {
                all.push((entry.path(), metadata));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(all)
}

/// Finds the active log file that `old` was rotated from.
#[cfg(feature = "unpack")]
pub(super) fn find_active_log(old: &Path) -> io::Result<PathBuf> {
    let mut logs = Vec::new();
    for (path, _) in siblings(old)? {
        if list_rotated_files(&path)?
            .iter()
            .any(|other| other.path.file_name() == old.file_name())
        {
            logs.push(path);
        }
    }
    // The active log has the shortest name, because rotation adds a number or date.
    logs.sort_by_key(|path| path.as_os_str().len());
    logs.into_iter().next().ok_or_else(|| {
        let text = "its directory has no log that it was rotated from: pass the log's path";
        io::Error::new(io::ErrorKind::NotFound, text)
    })
}

/// The file that follows the open file in rotation order.
#[derive(Debug)]
pub(super) enum Successor {
    RotatedFile(Box<RotatedFile>),
    /// The current, unrotated log file.
    Log,
    /// The open file is not among the rotated ones, so its successor is unknown.
    Unknown,
}

pub(super) fn successor(all: Vec<RotatedFile>, current: &Metadata) -> io::Result<Successor> {
    let index = all
        .iter()
        .position(|old| is_same_inode(&old.metadata, current));
    if let Some(current) = index
        .map(|index| &all[index])
        .filter(|current| !current.is_ordered)
    {
        let other = all
            .iter()
            .find(|old| old.position == current.position && old.path != current.path);
        let (current, other) = (
            current.name(),
            other.map(RotatedFile::name).unwrap_or_default(),
        );
        let text = format!(
            "cannot determine whether {current} or {other} is older: run `touch` on the rotated \
             files from oldest to newest, and then on the log"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut all = all.into_iter();
    Ok(match index {
        Some(index) => {
            let form = all.nth(index).map(|old| old.position);
            let next = all.next().filter(|old| Some(old.position) == form);
            next.map_or(Successor::Log, |old| Successor::RotatedFile(Box::new(old)))
        }
        // The file being read is no longer among the rotated files. It has only just disappeared,
        // so modification times are still reliable and determine the next file. Skip files with a
        // number before the extension, which may belong to other logs.
        None => all
            .find(|old| old.position.is_suffix() && mtime(&old.metadata) > mtime(current))
            .map_or(Successor::Unknown, |old| {
                Successor::RotatedFile(Box::new(old))
            }),
    })
}

pub(super) fn is_same_inode(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

fn mtime(metadata: &Metadata) -> (i64, i64) {
    (metadata.mtime(), metadata.mtime_nsec())
}

/// Extensions of compressed files, and the commands that decompress them.
const COMPRESSED_EXTENSIONS: [(&str, &str); 8] = [
    (".gz", "gunzip"),
    (".xz", "unxz"),
    (".zst", "unzstd"),
    (".bz2", "bunzip2"),
    (".lz4", "unlz4"),
    (".lzma", "unlzma"),
    (".Z", "uncompress"),
    (".zip", "unzip"),
];

/// The commands for the formats that this crate can decompress.
const SUPPORTED_DECOMPRESSORS: [&str; 3] = ["gunzip", "unxz", "unzstd"];

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// Creates the named files next to `app.log`, and returns the rotated files that are detected.
    /// Modification times ascend if `in_order` is set, and are equal otherwise.
    fn rotated_names(names: &[&str], in_order: bool) -> io::Result<Vec<String>> {
        let directory = tempfile::tempdir().unwrap();
        for (name, seconds) in names.iter().chain(&["app.log"]).zip(1..) {
            let file = File::create(directory.path().join(name)).unwrap();
            let seconds = if in_order { seconds } else { 0 };
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
        }
        for other in ["app.log.bak", "app.log.1.idx", "app2.log", "apple-1.log"] {
            fs::write(directory.path().join(other), "").unwrap();
        }
        std::os::unix::fs::symlink("nowhere", directory.path().join("app.log.77")).unwrap();
        let found = list_rotated_files(&directory.path().join("app.log"))?;
        let names = found.iter().map(RotatedFile::name).collect();
        let first = found.first().map(|first| first.metadata.clone());
        if let Some(first) = first {
            successor(found, &first)?;
        }
        Ok(names)
    }

    #[test]
    fn rotated_files_are_ordered_by_name() {
        for names in [
            ["app.log.10.gz", "app.log.9", "app.log.1"],
            [
                "app.log-20251231.xz",
                "app.log-20261219",
                "app.log-20261220",
            ],
            [
                "app.log.2026-12-19",
                "app.log.2026-12-20",
                "app.log.2026-12-20.1",
            ],
            [
                "app.log.2026-12-20_09-05",
                "app.log.2026-12-20_13-00",
                "app.log.2026-12-21_00-00",
            ],
            [
                "app.2026-12-20.log",
                "app.2026-12-21.1.log",
                "app.2026-12-21.2.log.gz",
            ],
            ["app-20251231.log", "app-20261219.log", "app-20261220.log"],
            ["app20251231.log", "app20261219.log", "app20261220.log"],
            [
                "app-31.12.2025.log",
                "app-19.12.2026.log",
                "app-01.01.2027.log",
            ],
            [
                "app.log.12-31-2025",
                "app.log.01-02-2026",
                "app.log.02-01-2026",
            ],
            [
                "app-2025-Dec-31.log",
                "app-2026-Feb-01.log",
                "app-2026-Dec-01.log",
            ],
            [
                "app.log.31Dec2025",
                "app.log.01Feb2026",
                "app.log.01Dec2026",
            ],
            [
                "app-2026-12-20T23-55-00.100.log",
                "app-2026-12-21T00-05-00.020.log.gz",
                "app-2026-12-21T00-05-01.000.log",
            ],
            ["app.log.26-09-30", "app.log.26-10-01", "app.log.26-12-21"],
            [
                "2025-12-31-app.log",
                "2026-01-01-app.log",
                "2026-01-02-app.log",
            ],
            [
                "app.log.1797811200",
                "app.log.1797897600",
                "app.log.1797984000",
            ],
        ] {
            assert_eq!(rotated_names(&names, false).unwrap(), names);
        }
    }

    #[test]
    fn modification_times_determine_direction_of_rotation_numbers() {
        for names in [
            ["app-3.log", "app-2.log", "app-1.log"],
            ["app-9.log", "app-10.log", "app-11.log"],
            ["app.1.log", "app.2.log.gz", "app.3.log"],
            ["app.log.1", "app.log.2", "app.log.3"],
            ["app.log.3", "app.log.2", "app.log.1"],
            ["app_03.log", "app_02.log", "app_01.log"],
        ] {
            assert_eq!(rotated_names(&names, true).unwrap(), names);
        }
        // Simulate files that were copied without preserving their modification times.
        assert_eq!(
            rotated_names(&["app.log.1", "app.log.2"], false).unwrap(),
            ["app.log.2", "app.log.1"]
        );
        let error = rotated_names(&["app-1.log", "app-2.log"], false).expect_err("nothing tells");
        assert!(error.to_string().contains("whether app-1.log or app-2.log"));
    }

    #[test]
    fn compressed_duplicate_is_ignored() {
        let found = rotated_names(&["app.log.2.gz", "app.log.1.gz", "app.log.1"], false).unwrap();
        assert_eq!(found, ["app.log.2.gz", "app.log.1"]);
    }
}
