//! Lists the rotated files of a log, in the order that the program has stated.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use checked_unpack::Compression;

/// The names and the order of a log's rotated files, for
/// [`Lines::rotated_as`](super::Lines::rotated_as).
///
/// Each variant holds a path with one `*` in its file name. It is relative to the log's directory,
/// as in `old/app.log.*`. A compressed file also has an extension such as `.gz`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// `*` is a number, and the file with 1 is the newest, as in logrotate's `app.log.*`.
    CountsDown(String),
    /// `*` is a number that grows, or a numeric date that begins with the year, as in `app.log-*`
    /// for `app.log-2026-12-20`.
    CountsUp(String),
    /// `*` is any text, and the file that was modified last is the newest. Copies of the files must
    /// keep their times.
    ByModificationTime(String),
}

impl Rotation {
    fn pattern(&self) -> &Path {
        let (Self::CountsDown(pattern)
        | Self::CountsUp(pattern)
        | Self::ByModificationTime(pattern)) = self;
        Path::new(pattern)
    }

    /// Returns a key that is larger for newer files, or `None` if the name is of no rotated file.
    fn rank(&self, name: &str, metadata: &Metadata) -> Option<Vec<i128>> {
        let pattern = self.pattern().file_name()?.to_str()?;
        let (prefix, suffix) = pattern.split_once('*')?;
        let tag = name.strip_prefix(prefix)?.strip_suffix(suffix)?;
        match self {
            Self::CountsDown(_) => Some(vec![-i128::from(tag.parse::<u32>().ok()?)]),
            Self::CountsUp(_) => {
                let numbers = tag.split(|letter: char| !letter.is_ascii_digit());
                numbers.map(|number| number.parse().ok()).collect()
            }
            Self::ByModificationTime(_) => Some(vec![modified_at(metadata)]),
        }
    }
}

#[derive(Debug)]
pub(super) struct RotatedFile {
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
    rank: Vec<i128>,
}

/// The rotated files of a log.
#[derive(Debug)]
pub(super) struct RotatedFiles {
    /// The oldest is first.
    pub(super) files: Vec<RotatedFile>,
    counts_down: bool,
    /// Whether the program has stated the order. If not, it is that of logrotate.
    is_stated: bool,
}

impl RotatedFiles {
    pub(super) fn list(log: &Path, stated: Option<&Rotation>) -> io::Result<Self> {
        let name = log.file_name().unwrap_or_default().display();
        let default = Rotation::CountsDown(format!("{name}.*"));
        let rotation = stated.unwrap_or(&default);
        let mut files = Vec::new();
        for (path, metadata) in other_files(log, &directory_of(log, stated))? {
            let is_compressed = Compression::of_name(&path).is_some() || is_unsupported(&path);
            // While the original exists, its compressed copy may be incomplete.
            if is_compressed && path.with_extension("").exists() {
                continue;
            }
            let name = if is_compressed {
                path.file_stem()
            } else {
                path.file_name()
            };
            let name = name.unwrap_or_default().to_string_lossy();
            if let Some(rank) = rotation.rank(&name, &metadata) {
                files.push(RotatedFile {
                    path,
                    metadata,
                    rank,
                });
            }
        }
        files.sort_by(|one, other| one.rank.cmp(&other.rank));
        Ok(Self {
            files,
            counts_down: matches!(rotation, Rotation::CountsDown(_)),
            is_stated: stated.is_some(),
        })
    }

    /// Fails unless it is certain which files come before and after the one at `index`. `previous`
    /// is the file that was read before it.
    pub(super) fn check_order(&self, index: usize, previous: Option<&Metadata>) -> io::Result<()> {
        let current = &self.files[index];
        for (other_index, other) in self.files.iter().enumerate() {
            let by_time = modified_at(&other.metadata).cmp(&modified_at(&current.metadata));
            // A late writer may have modified the previous file last.
            let is_previous = previous.is_some_and(|file| is_same_inode(file, &other.metadata));
            let is_known = self.is_stated || is_previous && other_index < index;
            // Other programs give logrotate's names in the opposite order.
            let is_doubtful = !is_known && by_time == index.cmp(&other_index);
            if other_index != index && (is_doubtful || other.rank == current.rank) {
                return Err(io::Error::other(format!(
                    "the names and the modification times do not say whether {} is older or \
                     newer. State the order with Lines::rotated_as, or move one of the files away",
                    other.path.display()
                )));
            }
        }
        Ok(())
    }

    /// Returns whether the numbers show that the file after the one at `index` is gone.
    pub(super) fn has_gap_after(&self, index: usize) -> bool {
        // The log itself has the number 0.
        let next = self.files.get(index + 1).map_or(0, |next| next.rank[0]);
        self.counts_down && next - self.files[index].rank[0] > 1
    }
}

/// Returns the directory of the rotated files. It is empty for the current directory.
pub(super) fn directory_of(log: &Path, stated: Option<&Rotation>) -> PathBuf {
    let relative = stated.and_then(|rotation| rotation.pattern().parent());
    log.with_file_name(relative.unwrap_or_else(|| Path::new("")))
}

/// Returns a value that changes with each rotation, or `None` if there is none at present.
pub(super) fn directory_time(log: &Path, stated: Option<&Rotation>) -> Option<SystemTime> {
    /// A second change within a tick of the file system's clock may leave the time unchanged.
    const TICK_MAX: Duration = Duration::from_millis(50);

    let directory = Path::new(".").join(directory_of(log, stated));
    let time = directory.metadata().ok()?.modified().ok()?;
    let is_recent = time.elapsed().is_ok_and(|age| age < TICK_MAX);
    (!is_recent).then_some(time)
}

/// Returns whether a rotated file was made by copying the log, or `None` if that is unknown.
pub(super) fn is_copy(file: &Metadata, log: &Path) -> Option<bool> {
    Some(file.created().ok()? > log.metadata().ok()?.created().ok()?)
}

/// Returns whether a file has the extension of a compression that cannot be read.
pub(super) fn is_unsupported(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    matches!(extension, Some("bz2" | "lz4" | "lzma" | "Z" | "zip"))
}

/// Lists the regular files in `directory`, except `log`. Files that disappear during the scan are
/// skipped.
pub(super) fn other_files(log: &Path, directory: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let entries = match fs::read_dir(Path::new(".").join(directory)) {
        // The first rotation may create the directory.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut all = Vec::new();
    for entry in entries {
        let entry = entry?;
        let path = directory.join(entry.file_name());
        match entry.metadata() {
            Ok(metadata) if metadata.is_file() && path != log => all.push((path, metadata)),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(all)
}

pub(super) fn is_same_inode(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Returns the time of a file's last modification, in nanoseconds.
pub(super) fn modified_at(metadata: &Metadata) -> i128 {
    i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec())
}
