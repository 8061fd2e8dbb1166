//! The old files of a log, ordered by name: modification times change when files are copied.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::age::{Age, NamePosition, age, order};

/// A rotated file.
#[derive(Debug)]
pub(super) struct Old {
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    /// The rotation number or date in the file's name, and its position.
    age: Age,
    place: NamePosition,
    /// Whether the file's rank among files with such names is known.
    is_ordered: bool,
}

impl Old {
    /// The command that decompresses the file, if it is compressed.
    pub(super) fn unpack(&self) -> Option<&'static str> {
        let name = self.path.to_str()?;
        let packed = PACKED.iter().find(|(end, _)| name.ends_with(end));
        packed.map(|(_, unpack)| *unpack)
    }

    /// Whether this file is compressed in a format that this crate can read.
    pub(super) fn can_be_read(&self) -> bool {
        let unpack = self.unpack();
        cfg!(feature = "unpack") && unpack.is_some_and(|unpack| UNPACKED.contains(&unpack))
    }

    pub(super) fn name(&self) -> String {
        let name = self.path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }
}

/// All rotated files, the oldest first: their names only have an additional number or date compared
/// with `path`, and perhaps an extension of compressed files.
pub(super) fn rotated(path: &Path) -> io::Result<Vec<Old>> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut all = Vec::new();
    for (path, metadata) in siblings(path)? {
        let other = path.file_name().unwrap_or_default().to_string_lossy();
        let plain = PACKED.iter().find_map(|(end, _)| other.strip_suffix(end));
        if let Some((place, age)) = age(&name, plain.unwrap_or(&other)) {
            all.push(Old {
                path,
                metadata,
                age,
                place,
                is_ordered: true,
            });
        }
    }
    let unpacked: Vec<OsString> = all
        .iter()
        .filter(|old| old.unpack().is_none())
        .map(|old| old.path.clone().into_os_string())
        .collect();
    // A compressed file is skipped if the file from which it was made still exists.
    all.retain(|old| {
        old.unpack().is_none() || !unpacked.contains(&old.path.with_extension("").into())
    });
    // Each naming scheme has an order of its own.
    all.sort_by_key(|old| old.place);
    let log = fs::metadata(path).ok().map(|log| written(&log));
    for same in all.chunk_by_mut(|one, other| one.place == other.place) {
        sort(same, log);
    }
    Ok(all)
}

/// Sorts files whose names differ in one place, the oldest first, if the order is clear. They may
/// also be logs of other programs.
fn sort(all: &mut [Old], log: Option<(i64, i64)>) {
    let files: Vec<_> = all
        .iter()
        .map(|old| (&old.age, written(&old.metadata)))
        .collect();
    let is_end = all.first().is_some_and(|old| old.place.is_end());
    let Some(mut ranks) = order(&files, log, is_end) else {
        all.iter_mut().for_each(|old| old.is_ordered = false);
        return;
    };
    // Applies a permutation by swaps.
    for at in 0..all.len() {
        while ranks[at] != at {
            let to = ranks[at];
            all.swap(at, to);
            ranks.swap(at, to);
        }
    }
}

/// Other files in the same directory. Files that disappear meanwhile are skipped, and so is
/// everything that is not a file.
pub(super) fn siblings(path: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    let mut all = Vec::new();
    for entry in fs::read_dir(folder.unwrap_or_else(|| Path::new(".")))? {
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

/// The log that `old` is an old file of.
#[cfg(feature = "unpack")]
pub(super) fn log_of(old: &Path) -> io::Result<PathBuf> {
    let mut logs = Vec::new();
    for (path, _) in siblings(old)? {
        if rotated(&path)?
            .iter()
            .any(|other| other.path.file_name() == old.file_name())
        {
            logs.push(path);
        }
    }
    // Names of rotated files are longer by a number or a date.
    logs.sort_by_key(|path| path.as_os_str().len());
    logs.into_iter().next().ok_or_else(|| {
        let text = "there is no log beside it that it is an old file of: name that log";
        io::Error::new(io::ErrorKind::NotFound, text)
    })
}

/// The file that was written after the one that is read.
#[derive(Debug)]
pub(super) enum Next {
    Old(Box<Old>),
    /// The current, unrotated log file.
    Log,
    /// Probably the log itself: the current name of the file does not tell.
    Unknown,
}

pub(super) fn successor(all: Vec<Old>, own: &Metadata) -> io::Result<Next> {
    let place = all.iter().position(|old| is_same(&old.metadata, own));
    if let Some(own) = place.map(|place| &all[place]).filter(|own| !own.is_ordered) {
        let other = all
            .iter()
            .find(|old| old.place == own.place && old.path != own.path);
        let (own, other) = (own.name(), other.map(Old::name).unwrap_or_default());
        let text = format!(
            "neither names nor times tell whether {own} or {other} is older: give the old files their \
             times back, as by `touch` in the order in which they were written, and the log the last"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut all = all.into_iter();
    Ok(match place {
        Some(place) => {
            let form = all.nth(place).map(|old| old.place);
            let next = all.next().filter(|old| Some(old.place) == form);
            next.map_or(Next::Log, |old| Next::Old(Box::new(old)))
        }
        // The file being read has just disappeared, so modification times are still reliable. Files
        // with a number before the extension may belong to other logs.
        None => all
            .find(|old| old.place.is_end() && written(&old.metadata) > written(own))
            .map_or(Next::Unknown, |old| Next::Old(Box::new(old))),
    })
}

pub(super) fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

fn written(metadata: &Metadata) -> (i64, i64) {
    (metadata.mtime(), metadata.mtime_nsec())
}

/// Extensions of compressed files, and the commands that decompress them.
const PACKED: [(&str, &str); 8] = [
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
const UNPACKED: [&str; 3] = ["gunzip", "unxz", "unzstd"];

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// The names found next to `app.log`, when files are written in this order, or all at once.
    fn found(names: &[&str], in_order: bool) -> io::Result<Vec<String>> {
        let folder = tempfile::tempdir().unwrap();
        for (name, seconds) in names.iter().chain(&["app.log"]).zip(1..) {
            let file = File::create(folder.path().join(name)).unwrap();
            let seconds = if in_order { seconds } else { 0 };
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
        }
        for other in ["app.log.bak", "app.log.1.idx", "app2.log", "apple-1.log"] {
            fs::write(folder.path().join(other), "").unwrap();
        }
        std::os::unix::fs::symlink("nowhere", folder.path().join("app.log.77")).unwrap();
        let found = rotated(&folder.path().join("app.log"))?;
        let names = found.iter().map(Old::name).collect();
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
            assert_eq!(found(&names, false).unwrap(), names);
        }
    }

    #[test]
    fn mtimes_determine_numbering_direction() {
        for names in [
            ["app-3.log", "app-2.log", "app-1.log"],
            ["app-9.log", "app-10.log", "app-11.log"],
            ["app.1.log", "app.2.log.gz", "app.3.log"],
            ["app.log.1", "app.log.2", "app.log.3"],
            ["app.log.3", "app.log.2", "app.log.1"],
            ["app_03.log", "app_02.log", "app_01.log"],
        ] {
            assert_eq!(found(&names, true).unwrap(), names);
        }
        // Copied without their modification times.
        assert_eq!(
            found(&["app.log.1", "app.log.2"], false).unwrap(),
            ["app.log.2", "app.log.1"]
        );
        let error = found(&["app-1.log", "app-2.log"], false).expect_err("nothing tells");
        assert!(error.to_string().contains("whether app-1.log or app-2.log"));
    }

    #[test]
    fn compressed_duplicate_is_ignored() {
        let found = found(&["app.log.2.gz", "app.log.1.gz", "app.log.1"], false).unwrap();
        assert_eq!(found, ["app.log.2.gz", "app.log.1"]);
    }
}
