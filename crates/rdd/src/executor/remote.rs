//! The outcome of a task that runs in another process.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use twox_hash::XxHash3_64;

use super::{AccumulatorUpdates, Completion, TaskFailure, TaskOutput, combine_digests};
use crate::data::ShuffleId;
use crate::plan::job::Job;
use crate::scheduler::StageId;
use crate::storage::block::Block;
use crate::storage::block_file;
use crate::storage::output::Output;
use crate::storage::task::{TaskEnv, TaskError};

/// A successful attempt, as its worker reports it. `B` locates the blocks of a map task.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TaskReport<B> {
    output: ReportedOutput<B>,
    updates: ByteBuf,
}

#[derive(Debug, Serialize, Deserialize)]
enum ReportedOutput<B> {
    Shuffle(B, u64),
    Result(ByteBuf),
}

impl<B> TaskReport<B> {
    /// Runs a task. For a map task, `store` writes the output blocks and returns their location and
    /// digest.
    pub(crate) fn run(
        job: &Job,
        (stage, partition): (StageId, usize),
        input_version: u64,
        env: &dyn TaskEnv,
        store: impl FnOnce(ShuffleId, &[Output]) -> Result<(B, u64), TaskError>,
    ) -> Result<Self, TaskFailure> {
        // Reset the flag that records accumulator updates from outside a task's thread. Earlier
        // updates are harmless, because the driver made them too. An update during this task would
        // be lost, so it is an error.
        job.take_direct_updates();
        let (outputs, updates) = job.run_task_on(stage, partition, Some(input_version), env)?;
        if job.take_direct_updates() {
            let message = "another thread than the task's added to an accumulator: return the \
                           amount from that thread, and add it in the closure";
            return Err(TaskFailure::Permanent(message.to_owned()));
        }
        if !job.has_accumulators_of(&updates) {
            let message = "the task added to an accumulator of another context: create it with \
                           the context of the dataset";
            return Err(TaskFailure::Permanent(message.to_owned()));
        }
        let output = if let Some(shuffle) = job.shuffle(stage) {
            let (blocks, digest) = store(shuffle, &outputs)?;
            ReportedOutput::Shuffle(blocks, digest)
        } else {
            ReportedOutput::Result(outputs[0].bytes().into())
        };
        drop(outputs);
        Ok(Self {
            output,
            updates: updates.encode().into(),
        })
    }

    #[cfg(all(unix, feature = "cluster"))]
    pub(crate) fn has_updates(&self) -> bool {
        *self.updates != crate::plan::accumulator::TaskUpdates::default().encode()
    }

    pub(crate) fn into_completion(self, records: u64) -> Completion<B> {
        let output = match self.output {
            ReportedOutput::Shuffle(blocks, digest) => TaskOutput::Shuffle {
                blocks,
                digest: Some(digest),
            },
            ReportedOutput::Result(bytes) => {
                TaskOutput::Result(Block::Bytes(bytes.into_vec().into()))
            }
        };
        Completion {
            output,
            records,
            updates: AccumulatorUpdates::Encoded(self.updates.into_vec()),
        }
    }
}

/// Writes a block file. Returns the end offset of each block and a digest of all blocks.
pub(crate) fn write_blocks(
    file: &mut dyn Write,
    outputs: &[Output],
) -> io::Result<(Vec<u64>, u64)> {
    struct HashingWriter<'a>(&'a mut dyn Write, u64);

    impl Write for HashingWriter<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            // Write everything, because the digest depends on how the data is split into writes.
            self.0.write_all(bytes)?;
            self.1 = XxHash3_64::oneshot_with_seed(self.1, bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            self.0.flush()
        }
    }

    let mut file = HashingWriter(file, 0);
    let ends = block_file::write(&mut file, outputs)?;
    let digest = combine_digests(ends.iter().copied().chain([file.1]));
    Ok((ends, digest))
}
