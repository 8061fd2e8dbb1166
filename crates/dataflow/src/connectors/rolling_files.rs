//! A sink that publishes complete files in a directory.

mod output;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::{Output, Sink};
use output::{RollingOutput, Settings};

/// A sink that writes a sequence of files for each task, and publishes each file exactly once.
///
/// A file gets its name, `part-TASK-OFFSET`, when it is complete. It never changes afterwards, and
/// readers may move or delete it. The subdirectory `.in-progress` holds the files that still grow,
/// and must stay.
///
/// # Examples
///
/// ```
/// use chandy_lamport::{KeyGroups, Protocol};
/// use dataflow::{Generator, Local, Program, RollingFiles};
///
/// let directory = tempfile::tempdir()?;
/// let files = RollingFiles::new(directory.path(), |n: &u64, line| {
///     line.extend(format!("{n}\n").bytes());
/// });
/// let program = Program::new(KeyGroups::new(16).unwrap());
/// program
///     .source("numbers", 1, 64, |_| Generator::new(0, 1, 3, |n| n))
///     .write_to(files.suffix(".txt"));
/// Local::new(Protocol::Aligned, 1).run(&program.job())?;
/// let file = directory.path().join("part-0-00000000000000000000.txt");
/// assert_eq!(std::fs::read_to_string(file)?, "0\n1\n2\n");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct RollingFiles<F> {
    settings: Settings,
    format: F,
}

impl<F> RollingFiles<F> {
    /// Creates a sink that writes to `directory`, and creates it if necessary. `format` appends a
    /// record's bytes, including any line ending.
    pub fn new<T>(directory: &Path, format: F) -> Self
    where
        F: Fn(&T, &mut Vec<u8>),
    {
        Self {
            settings: Settings::new(directory),
            format,
        }
    }

    /// Sets the end of the files' names, such as `.csv`.
    ///
    /// # Panics
    ///
    /// Panics if the suffix contains a slash.
    #[must_use]
    pub fn suffix(mut self, suffix: &str) -> Self {
        assert!(!suffix.contains('/'), "the suffix {suffix} has a slash");
        self.settings.suffix = suffix.into();
        self
    }

    /// Publishes a file at the first commit that brings it to `bytes`. The default is 128 MiB.
    #[must_use]
    pub fn roll_at_size(mut self, bytes: u64) -> Self {
        self.settings.size = bytes;
        self
    }

    /// Publishes a file that has records once `interval` has passed since the task's previous file.
    /// The default is one minute.
    #[must_use]
    pub fn roll_after(mut self, interval: Duration) -> Self {
        self.settings.interval = interval;
        self
    }
}

impl<T, F: Fn(&T, &mut Vec<u8>) + Clone + Send + Sync + 'static> Sink<T> for RollingFiles<F> {
    fn open(&self, task: u32) -> Box<dyn Output> {
        Box::new(RollingOutput::new(self.settings.clone(), task))
    }

    fn encode(&self, record: &T, bytes: &mut Vec<u8>) {
        (self.format)(record, bytes);
    }
}

impl<F> fmt::Debug for RollingFiles<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rolling files with {:?}", self.settings)
    }
}
