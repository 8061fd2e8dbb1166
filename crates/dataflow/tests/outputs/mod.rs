//! Test outputs that stop a run after a given number of bytes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use dataflow::{FileOutput, Output, Poll, Source, Stopper, TaskError};
use tempfile::TempDir;

/// The per-task outputs of a job. By default, they are files in a temporary directory.
#[derive(Clone)]
pub(crate) struct Outputs {
    directory: Arc<TempDir>,
    trigger: Arc<Mutex<StopTrigger>>,
}

/// Stops a run from within a write, so that tests do not have to poll the output length.
#[derive(Default)]
struct StopTrigger {
    lengths: BTreeMap<u32, u64>,
    /// The number of bytes left until the stop, and the stopper to trigger.
    victim: Option<(u64, Stopper)>,
}

pub(crate) struct Watched<O> {
    task: u32,
    output: O,
    trigger: Arc<Mutex<StopTrigger>>,
}

impl Default for Outputs {
    fn default() -> Self {
        Self {
            directory: Arc::new(tempfile::tempdir().expect("a directory")),
            trigger: Arc::default(),
        }
    }
}

impl Outputs {
    pub(crate) fn open(&self, task: u32) -> Watched<FileOutput> {
        let path = self.path(&format!("output-{task}"));
        self.watch(task, FileOutput::new(&path))
    }

    pub(crate) fn watch<O>(&self, task: u32, output: O) -> Watched<O> {
        Watched {
            task,
            output,
            trigger: self.trigger.clone(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Triggers `stopper`, if given, once `bytes` more bytes have been written.
    pub(crate) fn stop_after(&self, bytes: u64, stopper: Option<Stopper>) {
        self.trigger.lock().unwrap().victim = stopper.map(|stopper| (bytes, stopper));
    }

    /// Returns the sorted lines from the output files of the first `tasks` tasks.
    pub(crate) fn lines(&self, tasks: u32) -> Vec<String> {
        let read = |task| fs::read_to_string(self.path(&format!("output-{task}"))).unwrap();
        let texts: Vec<_> = (0..tasks).map(read).collect();
        sorted(
            texts
                .iter()
                .flat_map(|text| text.lines().map(str::to_owned)),
        )
    }
}

pub(crate) fn sorted(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<_> = lines.collect();
    lines.sort_unstable();
    lines
}

impl StopTrigger {
    fn record_write(&mut self, task: u32, end: u64) {
        // Count only new bytes, because a restore repeats earlier writes.
        let length = self.lengths.entry(task).or_default();
        let more = end.saturating_sub(*length);
        *length += more;
        if let Some((left, stopper)) = &mut self.victim {
            *left = left.saturating_sub(more);
            if *left == 0 {
                stopper.stop();
            }
        }
    }
}

impl<O: Output> Output for Watched<O> {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.output.write_at(offset, bytes)?;
        let end = offset + bytes.len() as u64;
        self.trigger.lock().unwrap().record_write(self.task, end);
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.output.truncate(length)
    }
}

/// Collects records from a source until a read returns `wanted`.
pub(crate) fn read_until<S: Source>(
    source: &mut S,
    wanted: Poll,
) -> Result<Vec<S::Item>, TaskError> {
    let mut all = Vec::new();
    loop {
        let mut records = Vec::new();
        let poll = source.read(&mut records, 2)?;
        all.append(&mut records);
        if poll == wanted {
            return Ok(all);
        }
    }
}
