//! Writes and reads the blocks of a shuffle within a task's memory budget.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::batch::in_slices;
use crate::block::{Block, BlockError, try_encode};
use crate::data::Data;
use crate::disk_block::{Chunk, ChunkWriter, DiskBlock, encode_chunks};
use crate::lineage::Shuffle;
use crate::output::{Assemble, Output};
use crate::rdd::{CowSink, Rdd};
use crate::size::{deep_size, total_size};
use crate::task::{FetchError, Halt, TaskContext, TaskError};

/// Collects the values of several blocks, and appends them to a file whenever memory is full.
pub(crate) struct BlockWriter<T> {
    /// One buffer for each piece of each block.
    buckets: Vec<Vec<T>>,
    pieces: usize,
    assemble: Assemble<T>,
    bytes: usize,
    limit: usize,
    directory: PathBuf,
    file: Option<ChunkWriter>,
    /// The chunks of each block, and the estimated memory of their values.
    spilled: Vec<(Vec<Chunk>, usize)>,
}

impl<T: Data> BlockWriter<T> {
    pub(crate) fn new(task: &TaskContext<'_>, blocks: usize) -> Self {
        Self::in_pieces(task, blocks, 1, |mut pieces| Output::of(pieces.remove(0)))
    }

    pub(crate) fn in_pieces(
        task: &TaskContext<'_>,
        blocks: usize,
        pieces: usize,
        assemble: Assemble<T>,
    ) -> Self {
        let (limit, directory) = task.spill_policy();
        Self {
            buckets: vec![Vec::new(); blocks * pieces],
            pieces,
            assemble,
            bytes: 0,
            limit,
            directory,
            file: None,
            spilled: vec![(Vec::new(), 0); blocks],
        }
    }

    /// Adds a value to piece `bucket % pieces` of block `bucket / pieces`.
    #[inline(always)]
    pub(crate) fn push(&mut self, bucket: usize, value: T) -> Result<(), Halt> {
        self.bytes += deep_size(&value);
        self.buckets[bucket].push(value);
        if self.bytes > self.limit {
            self.spill().map_err(TaskError::spill(&self.directory))?;
        }
        Ok(())
    }

    #[cold]
    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(ChunkWriter::temporary(&self.directory)?),
        };
        for (i, bucket) in self.buckets.iter_mut().enumerate() {
            let values = std::mem::take(bucket);
            let (chunks, bytes) = &mut self.spilled[i / self.pieces];
            *bytes += total_size(&values);
            encode_chunks(i % self.pieces, &values, &mut |piece, count, bytes| {
                chunks.push(file.write(piece, count, bytes)?);
                Ok(())
            })?;
        }
        self.bytes = 0;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Vec<Output>, Halt> {
        if self.file.is_some() {
            self.spill().map_err(TaskError::spill(&self.directory))?;
        }
        let mut outputs = Vec::new();
        if let Some(file) = self.file {
            let path = file.finish().map_err(TaskError::spill(&self.directory))?;
            for (chunks, bytes) in self.spilled {
                let block = DiskBlock {
                    path: path.clone(),
                    chunks: chunks.into(),
                };
                outputs.push(Output::spilled(block, self.pieces, bytes, self.assemble));
            }
            return Ok(outputs);
        }
        // A type that cannot be read back must fail with little data too, not only when it spills.
        if let Some(bucket) = self.buckets.iter().find(|bucket| !bucket.is_empty()) {
            try_encode(&bucket[..1]).map_err(TaskError::encoding)?;
        }
        while let Some(start) = self.buckets.len().checked_sub(self.pieces) {
            outputs.push((self.assemble)(self.buckets.split_off(start)));
        }
        outputs.reverse();
        Ok(outputs)
    }
}

impl<T: Data> Rdd<T> {
    /// Creates a shuffle that moves each element to the partition that `target` returns.
    pub(crate) fn exchange(
        &self,
        partitions: usize,
        target: impl Fn(&T) -> usize + Send + Sync + 'static,
    ) -> Arc<Shuffle> {
        let parent = self.clone();
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut writer = BlockWriter::new(task, partitions);
            parent.partition(p, task, &mut |batch| {
                for value in batch {
                    writer.push(target(&value), value)?;
                }
                Ok(())
            })?;
            writer.finish()
        };
        self.context
            .shuffle(self.lineage.clone(), partitions, Box::new(map))
    }
}

impl Shuffle {
    /// Outputs partition `reduce` of a shuffle that [`Rdd::exchange`] created.
    pub(crate) fn read<T: Data>(
        &self,
        reduce: usize,
        task: &TaskContext<'_>,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        for map in 0..self.maps() {
            let block = task.env().fetch(self.id, map, reduce)?;
            let lost = self.lost(map, reduce);
            if let Some(block) = block.on_disk() {
                for chunk in block.chunks_of(0) {
                    task.count_records(chunk.count)?;
                    sink(block.read(chunk).map_err(&lost)?.into())?;
                }
            } else {
                let values = block.values::<T>().map_err(lost)?;
                in_slices(&values, task, &mut |batch| sink(batch.into()))?;
            }
        }
        Ok(())
    }

    /// A block that cannot be read counts as lost, so that it is recomputed.
    pub(crate) fn lost(&self, map: usize, reduce: usize) -> impl Fn(BlockError) -> FetchError {
        move |source| FetchError {
            shuffle: self.id,
            map,
            reduce,
            source: Some(source),
        }
    }
}

/// A block that is ready to be read: a handle of its file, or its values.
pub(crate) enum OpenBlock<T> {
    Disk(DiskBlock),
    Memory(Arc<Vec<T>>),
}

impl<T: Data> OpenBlock<T> {
    pub(crate) fn new(block: &Block) -> Result<Self, BlockError> {
        match block.on_disk() {
            Some(block) => Ok(Self::Disk(block.clone())),
            None => block.values().map(Self::Memory),
        }
    }
}

impl<T> OpenBlock<Vec<T>> {
    pub(crate) fn piece_length(&self, piece: usize) -> usize {
        match self {
            Self::Disk(block) => block.chunks_of(piece).map(|chunk| chunk.count).sum(),
            Self::Memory(pieces) => pieces.get(piece).map_or(0, Vec::len),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_env::TestEnv;

    #[test]
    fn output_is_the_same_in_memory_and_spilled() {
        for (limit, files, shallow) in [(48, 0, 24), (47, 1, 0)] {
            let env = TestEnv::new(limit);
            let task = TaskContext::new(&env, 0);
            let mut writer = BlockWriter::in_pieces(&task, 2, 2, Output::pieces);
            for (bucket, value) in [0, 1, 1, 2, 3, 3].into_iter().zip(0u64..) {
                writer.push(bucket, value).unwrap();
            }
            let output = writer.finish().unwrap().remove(1);
            assert_eq!(
                (
                    env.spill_files(),
                    output.bytes_shallow(),
                    output.deep_size()
                ),
                (files, shallow, 24)
            );
            assert_eq!(
                crate::decode(&output.bytes()),
                Ok(vec![vec![3u64], vec![4, 5]])
            );
            assert_eq!(
                OpenBlock::<Vec<u64>>::new(&output.block())
                    .unwrap()
                    .piece_length(1),
                2
            );
        }
    }
}
