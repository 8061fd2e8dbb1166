//! Runs one task in a cluster worker. Blocks are stored in files, which the executors transfer
//! between hosts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::{fs, io, slice};

use tempfile::{NamedTempFile, TempPath};

use super::protocol::{Blob, Location, WorkerRequest};
use super::records::{BlockFile, Report, Stage, Stored};
use super::worker::Worker;
use crate::data::{RddId, ShuffleId};
use crate::executor::remote::{TaskReport, write_blocks};
use crate::plan::context::ContextId;
use crate::plan::job::Job;
use crate::scheduler::StageId;
use crate::storage::block::Block;
use crate::storage::block_file;
use crate::storage::output::Output;
use crate::storage::task::{FetchError, StorageLevel, TaskEnv, TaskError};

pub(super) fn run(worker: &Worker, job: &Job, stage: &Stage, partition: usize) -> Report {
    let env = Env {
        worker,
        context: job.context(),
        stage,
        persisted: RefCell::default(),
        copies: RefCell::default(),
        fetch_error: RefCell::default(),
    };
    let store = |shuffle: ShuffleId, outputs: &[Output]| {
        let written = env.write(Stored::Shuffle(shuffle.0), outputs, false);
        written.map_err(TaskError::spill(&worker.directory))
    };
    let id = (StageId(stage.number), partition);
    Report {
        outcome: TaskReport::run(job, id, stage.input_version, &env, store),
        persisted: env.persisted.take(),
        fetch_error: env.fetch_error.take(),
    }
}

struct Env<'a> {
    worker: &'a Worker,
    context: ContextId,
    stage: &'a Stage,
    persisted: RefCell<BTreeMap<(u64, usize), BlockFile>>,
    /// Copies of persisted partitions that were downloaded for this task.
    copies: RefCell<Vec<TempPath>>,
    fetch_error: RefCell<Option<String>>,
}

impl Env<'_> {
    /// Writes `outputs` to a new block file. Returns the file and its digest.
    fn write(
        &self,
        stored: Stored,
        outputs: &[Output],
        has_copy: bool,
    ) -> io::Result<(BlockFile, u64)> {
        let (location, path): (Location, PathBuf) =
            self.worker.call_executor(&WorkerRequest::Create)?;
        let mut file = NamedTempFile::new_in(&self.worker.directory)?;
        let (ends, digest) = write_blocks(&mut file, outputs)?;
        if has_copy {
            self.worker
                .gateway
                .lock()
                .put(Blob::Copy(location.file), fs::read(&file)?)?;
        }
        file.persist(&path)?;
        self.worker
            .files
            .lock()
            .push(((self.context, stored), path));
        let file = BlockFile {
            location,
            ends,
            has_copy,
            is_lost: false,
        };
        Ok((file, digest))
    }

    fn read(&self, file: &BlockFile, index: usize) -> io::Result<Block> {
        let range = block_file::range(&file.ends, index).ok_or(io::ErrorKind::InvalidData)?;
        if range.start == range.end {
            return Ok(Block::empty());
        }
        let request = WorkerRequest::Fetch(file.location.clone(), range);
        let reply: Result<(PathBuf, Range<u64>), String> = self.worker.call_executor(&request)?;
        let (path, range) = reply.map_err(io::Error::other)?;
        block_file::open(&path, range)
            .ok_or_else(|| io::Error::other("a file is missing or damaged"))
    }

    fn read_copy(&self, file: &BlockFile) -> Option<Block> {
        let bytes = self
            .worker
            .gateway
            .lock()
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
        let (key, written) = (
            (Stored::Persisted(rdd.0), partition),
            self.persisted.borrow(),
        );
        let file = written
            .get(&(rdd.0, partition))
            .or_else(|| self.stage.inputs.get(&key))?;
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

    /// Writes the partition to a file regardless of the storage level, because the next task that
    /// reads it may run on any executor. Replicas are stored at the gateway.
    fn cache_copies(
        &self,
        rdd: RddId,
        partition: usize,
        (_, copies): (StorageLevel, u8),
        values: Output,
    ) {
        let written = self.write(
            Stored::Persisted(rdd.0),
            slice::from_ref(&values),
            copies > 1,
        );
        // If the write fails, the partition is simply recomputed when it is next needed.
        if let Ok((file, _)) = written {
            self.persisted.borrow_mut().insert((rdd.0, partition), file);
        }
    }

    fn table_bytes(&self) -> usize {
        self.stage.buffer_bytes
    }

    fn spill_folder(&self) -> Option<PathBuf> {
        Some(self.worker.directory.clone())
    }
}
