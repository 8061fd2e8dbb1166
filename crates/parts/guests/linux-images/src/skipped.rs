//! Reports files that were skipped while copying a directory into a guest.

use std::fmt::Display;
use std::fs::{FileType, Metadata};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Collects skipped files for a single warning.
#[derive(Debug, Default)]
pub struct SkippedFiles {
    first: Vec<String>,
    count: usize,
}

impl SkippedFiles {
    /// Records that `path` was skipped for `reason`.
    pub fn add(&mut self, path: &Path, reason: impl Display) {
        self.count += 1;
        if self.first.len() < NAMED {
            self.first.push(format!("{} ({reason})", path.display()));
        }
    }

    /// Records a special file, such as a socket.
    pub fn add_special(&mut self, path: &Path, metadata: &Metadata) {
        self.add(path, describe_special_file(metadata.file_type()));
    }

    /// Records `path` if it is a dangling symlink, and returns whether it is.
    pub fn add_if_dangling(&mut self, path: &Path) -> bool {
        let is_dangling = path.is_symlink() && !path.exists();
        if is_dangling {
            self.add(path, "a dangling symlink");
        }
        is_dangling
    }

    /// The warning, if any file was skipped.
    pub fn line(&self) -> Option<String> {
        let more = match self.count - self.first.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let names = self.first.join(", ");
        (self.count > 0).then(|| format!("left out: {names}{more}"))
    }

    /// Logs the warning, if any file was skipped.
    pub fn warn(&self) {
        if let Some(line) = self.line() {
            log::warn!("{line}");
        }
    }
}

fn describe_special_file(file: FileType) -> &'static str {
    match file {
        kind if kind.is_socket() => "a socket",
        kind if kind.is_fifo() => "a named pipe",
        _ => "a device",
    }
}

/// Maximum number of files named in the warning.
const NAMED: usize = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_files_warning_names_three_files_and_counts_the_rest() {
        let mut left = SkippedFiles::default();
        assert_eq!(left.line(), None);
        left.add(Path::new("a"), "a socket");
        assert_eq!(left.line().unwrap(), "left out: a (a socket)");
        for name in ["b", "c", "d", "e"] {
            left.add(Path::new(name), "x");
        }
        assert!(left.line().unwrap().ends_with("c (x) and 2 more"));
    }
}
