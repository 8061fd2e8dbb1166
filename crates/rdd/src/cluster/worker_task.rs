//! Runs one task in a worker. Its blocks are files, which the executor serves and fetches.

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::{fs, io, slice};

use tempfile::{NamedTempFile, TempPath};

use super::protocol::{Blob, Location, WorkerRequest};
use super::records::{BlockFile, BlockFiles, Report, Stage, Stored};
use super::worker::Worker;
use crate::accumulator::locked;
use crate::block::Block;
use crate::block_file;
use crate::data::{RddId, ShuffleId};
use crate::executor::with_source;
use crate::job::Job;
use crate::output::Output;
use crate::scheduler::StageId;
use crate::task::{FetchError, StorageLevel, TaskEnv, TaskError};

pub(super) fn run(
    worker: &Worker,
    context: u64,
    job: &Job,
    stage: &Stage,
    partition: usize,
) -> Result<Report, String> {
    let env = Env {
        worker,
        context,
        stage,
        written: RefCell::default(),
        copies: RefCell::default(),
        fetch_error: RefCell::default(),
    };
    env.run(job, partition).or_else(|error| {
        if let TaskError::Fetch(lost) = &error
            && let Some(file) = stage
                .inputs
                .get(&(Stored::Shuffle(lost.shuffle.0), lost.map))
        {
            let cause = env
                .fetch_error
                .take()
                .unwrap_or_else(|| with_source(&error));
            return Ok(Report::InputLost {
                executor: file.location.executor.clone(),
                cause,
            });
        }
        Err(with_source(&error))
    })
}

struct Env<'a> {
    worker: &'a Worker,
    context: u64,
    stage: &'a Stage,
    written: RefCell<BlockFiles>,
    /// Copies of persisted partitions that were downloaded for this task.
    copies: RefCell<Vec<TempPath>>,
    fetch_error: RefCell<Option<String>>,
}

impl Env<'_> {
    fn run(&self, job: &Job, partition: usize) -> Result<Report, TaskError> {
        let stage = StageId(self.stage.number);
        let (outputs, counts) = job.run_task(stage, partition, self)?;
        let result = match job.shuffle(stage) {
            Some(shuffle) => {
                self.write((Stored::Shuffle(shuffle.0), partition), &outputs, false)
                    .map_err(TaskError::spill(&self.worker.directory))?;
                Vec::new()
            }
            None => outputs[0].try_bytes().map_err(TaskError::encoding)?,
        };
        Ok(Report::Done {
            files: self.written.take(),
            counts: counts.encode().into(),
            result: result.into(),
        })
    }

    fn write(&self, key: (Stored, usize), outputs: &[Output], has_copy: bool) -> io::Result<()> {
        let (location, path): (Location, PathBuf) =
            self.worker.ask_executor(&WorkerRequest::Create)?;
        let mut file = NamedTempFile::new_in(&self.worker.directory)?;
        let ends = block_file::write(&mut file, outputs)?;
        if has_copy {
            locked(&self.worker.gateway).put(Blob::Copy(location.file), fs::read(&file)?)?;
        }
        file.persist(&path)?;
        locked(&self.worker.files).push(((self.context, key.0), path));
        self.written.borrow_mut().insert(
            key,
            BlockFile {
                location,
                ends,
                has_copy,
                is_lost: false,
            },
        );
        Ok(())
    }

    fn read(&self, file: &BlockFile, index: usize) -> io::Result<Block> {
        let range = block_file::range(&file.ends, index).ok_or(io::ErrorKind::InvalidData)?;
        let request = WorkerRequest::Fetch(file.location.clone(), range);
        let reply: Result<(PathBuf, Range<u64>), String> = self.worker.ask_executor(&request)?;
        let (path, range) = reply.map_err(io::Error::other)?;
        block_file::open(&path, range)
            .ok_or_else(|| io::Error::other("a file is missing or damaged"))
    }

    fn read_copy(&self, file: &BlockFile) -> Option<Block> {
        let bytes = locked(&self.worker.gateway)
            .get(Blob::Copy(file.location.file))
            .ok()?;
        let path = NamedTempFile::new_in(&self.worker.directory)
            .ok()?
            .into_temp_path();
        fs::write(&path, &bytes).ok()?;
        let block = block_file::open(&path, 0..bytes.len() as u64);
        self.copies.borrow_mut().push(path);
        block
    }
}

impl TaskEnv for Env<'_> {
    fn fetch(&self, shuffle: ShuffleId, map: usize, reduce: usize) -> Result<Block, FetchError> {
        let lost = || FetchError {
            shuffle,
            map,
            reduce,
            source: None,
        };
        let file = self.stage.inputs.get(&(Stored::Shuffle(shuffle.0), map));
        self.read(file.ok_or_else(lost)?, reduce).map_err(|error| {
            self.fetch_error.replace(Some(error.to_string()));
            lost()
        })
    }

    fn cached(&self, rdd: RddId, partition: usize) -> Option<Block> {
        let (key, written) = ((Stored::Persisted(rdd.0), partition), self.written.borrow());
        let file = written.get(&key).or_else(|| self.stage.inputs.get(&key))?;
        if file.is_lost {
            return self.read_copy(file);
        }
        match self.read(file, 0) {
            Err(_) if file.has_copy => self.read_copy(file),
            result => result.ok(),
        }
    }

    fn cache(&self, rdd: RddId, partition: usize, level: StorageLevel, values: Output) {
        self.cache_copies(rdd, partition, (level, 1), values);
    }

    /// Ballista may place the next reader anywhere, so every level means a file. A copy at the
    /// gateway survives the loss of any number of executors.
    fn cache_copies(
        &self,
        rdd: RddId,
        partition: usize,
        (_, copies): (StorageLevel, u8),
        values: Output,
    ) {
        let key = (Stored::Persisted(rdd.0), partition);
        // A partition that cannot be written is computed again.
        let _ = self.write(key, slice::from_ref(&values), copies > 1);
    }

    fn table_bytes(&self) -> usize {
        self.stage.buffer_bytes
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.worker.directory.clone())
    }
}
