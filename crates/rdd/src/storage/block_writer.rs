//! Builds a task's output blocks within its memory budget.
//!
//! A shuffle encodes values that allocate at once. Their allocations are then freed by the
//! allocating thread while they are still in the CPU cache, and the blocks need far less memory.
//! Other values are encoded only when they spill.

use std::io;
use std::mem::take;
use std::path::PathBuf;

use rdd_types::TextArena;

use crate::Row;
use crate::row::{deep_size, total_size};
use crate::storage::block::{HEADER_BYTES, fill_header};
use crate::storage::disk_block::{Chunk, ChunkWriter, ChunkedBlock, encode_chunks};
use crate::storage::output::{AssembleFn, Output};
use crate::storage::task::{Halt, TaskContext, TaskError};

/// The target size of eagerly encoded chunks. A small memory budget lowers it.
const ENCODED_CHUNK_BYTES: usize = 16 << 10;

/// Loads the memory that the next pushes write. The CPU cannot predict it for hundreds of buckets.
#[inline(always)]
fn prefetch_end<T>(values: &[T]) {
    let end = values.as_ptr_range().end.cast::<u8>();
    branches::prefetch_read_data::<u8, 0>(end.wrapping_add(64));
    if size_of::<T>() > 64 {
        branches::prefetch_read_data::<u8, 0>(end.wrapping_add(128));
    }
}

/// Values that are not encoded. Their texts are together, because they are read together.
struct Values<T> {
    values: Vec<T>,
    arena: TextArena,
}

impl<T> Default for Values<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            arena: TextArena::new(),
        }
    }
}

/// A chunk that is being encoded. Its bytes start with space for the header.
#[derive(Clone)]
struct OpenChunk {
    bytes: Vec<u8>,
    count: usize,
}

/// The finished chunks of a block.
#[derive(Default)]
struct Chunks {
    chunks: Vec<Chunk>,
    /// The memory that the spilled values took.
    spilled_bytes: usize,
}

/// Buffers a task's output, and spills it to disk when it exceeds the memory limit. A block can be
/// subdivided into pieces, and the writer has one *bucket* for each piece of each block.
pub(crate) struct BlockWriter<T> {
    pieces: usize,
    assemble: AssembleFn<T>,
    limit: usize,
    directory: PathBuf,
    /// The unencoded values of each bucket. In output order, they come after the bucket's chunks.
    buckets: Vec<Values<T>>,
    /// The memory of `buckets`.
    bytes: usize,
    /// A chunk for each bucket if the values are encoded at once, or else none.
    open_chunks: Vec<OpenChunk>,
    chunk_bytes: usize,
    writer: ChunkWriter,
    blocks: Vec<Chunks>,
}

impl<T: Row> BlockWriter<T> {
    /// Creates a writer that leaves values unencoded as long as they fit in memory.
    pub(crate) fn new(task: &TaskContext<'_>, blocks: usize) -> Self {
        let (limit, directory) = task.spill_policy();
        let mut writer = Self {
            pieces: 1,
            assemble: Output::single_piece,
            limit,
            directory,
            buckets: Vec::new(),
            bytes: 0,
            open_chunks: Vec::new(),
            chunk_bytes: 0,
            writer: ChunkWriter::default(),
            blocks: Vec::new(),
        };
        writer.grow_to(blocks);
        writer
    }

    pub(crate) fn for_shuffle(
        task: &TaskContext<'_>,
        blocks: usize,
        pieces: usize,
        assemble: AssembleFn<T>,
    ) -> Self {
        let mut writer = Self {
            pieces,
            assemble,
            ..Self::new(task, blocks)
        };
        let buckets = blocks * pieces;
        writer.buckets.resize_with(buckets, Values::default);
        if T::ALLOCATES {
            let bytes = vec![0; HEADER_BYTES];
            writer.open_chunks = vec![OpenChunk { bytes, count: 0 }; buckets];
            writer.chunk_bytes = (writer.limit / 4 / buckets).clamp(256, ENCODED_CHUNK_BYTES);
        }
        writer
    }

    pub(crate) fn with_limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Adds empty blocks until there are `blocks`. The writer must come from [`Self::new`].
    pub(crate) fn grow_to(&mut self, blocks: usize) {
        if blocks > self.blocks.len() {
            self.buckets.resize_with(blocks, Values::default);
            self.blocks.resize_with(blocks, Chunks::default);
        }
    }

    /// Adds a value to piece `bucket % pieces` of block `bucket / pieces`.
    #[inline(always)]
    pub(crate) fn push(&mut self, bucket: usize, mut value: T) -> Result<(), Halt> {
        if T::ALLOCATES
            && let Some(chunk) = self.open_chunks.get_mut(bucket)
        {
            value.encode(&mut chunk.bytes);
            prefetch_end(&chunk.bytes);
            chunk.count += 1;
            // The count bounds a chunk of values that take no bytes.
            if chunk.bytes.len().max(chunk.count) >= self.chunk_bytes {
                self.end_chunk(bucket)
                    .map_err(TaskError::spill(&self.directory))?;
            }
            return Ok(());
        }
        let bucket = &mut self.buckets[bucket];
        value.compact(&mut bucket.arena);
        self.bytes += deep_size(&value);
        bucket.values.push(value);
        prefetch_end(&bucket.values);
        if self.bytes > self.limit {
            self.spill().map_err(TaskError::spill(&self.directory))?;
        }
        Ok(())
    }

    #[inline(never)]
    fn end_chunk(&mut self, bucket: usize) -> io::Result<()> {
        let OpenChunk { bytes, count } = &mut self.open_chunks[bucket];
        if *count == 0 {
            return Ok(());
        }
        fill_header(bytes, *count);
        let chunk = self
            .writer
            .write(bucket % self.pieces, take(count), bytes)?;
        self.blocks[bucket / self.pieces].chunks.push(chunk);
        bytes.truncate(HEADER_BYTES);
        if bytes.capacity() > 4 * self.chunk_bytes {
            *bytes = vec![0; HEADER_BYTES];
        }
        // Half of the limit is reserved for open chunks.
        if self.writer.memory() > self.limit / 2 {
            self.writer.spill(&self.directory)?;
        }
        Ok(())
    }

    #[cold]
    fn spill(&mut self) -> io::Result<()> {
        self.writer.spill(&self.directory)?;
        for (index, bucket) in self.buckets.iter_mut().enumerate() {
            let values = take(bucket).values;
            let block = &mut self.blocks[index / self.pieces];
            block.spilled_bytes += total_size(&values);
            encode_chunks(index % self.pieces, &values, &mut |piece, count, bytes| {
                block.chunks.push(self.writer.write(piece, count, bytes)?);
                Ok(())
            })?;
        }
        self.bytes = 0;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Vec<Output>, Halt> {
        let empty = (self.assemble)(vec![Vec::new(); self.pieces]);
        let mut outputs = vec![empty; self.blocks.len()];
        if self.writer.is_on_disk() || !self.open_chunks.is_empty() {
            self.finish_chunks(&mut outputs)
                .map_err(TaskError::spill(&self.directory))?;
            return Ok(outputs);
        }
        for (output, pieces) in outputs.iter_mut().zip(self.buckets.chunks_mut(self.pieces)) {
            if pieces.iter().any(|piece| !piece.values.is_empty()) {
                *output = (self.assemble)(pieces.iter_mut().map(|it| take(it).values).collect());
            }
        }
        Ok(outputs)
    }

    fn finish_chunks(&mut self, outputs: &mut [Output]) -> io::Result<()> {
        if self.open_chunks.is_empty() {
            self.spill()?;
        }
        (0..self.open_chunks.len()).try_for_each(|bucket| self.end_chunk(bucket))?;
        let location = take(&mut self.writer).finish()?;
        for (output, block) in outputs.iter_mut().zip(take(&mut self.blocks)) {
            if !block.chunks.is_empty() {
                let chunked = ChunkedBlock::new(location.clone(), block.chunks);
                *output = Output::chunked(chunked, self.pieces, block.spilled_bytes, self.assemble);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::test_env::TestEnv;

    #[test]
    fn output_is_the_same_in_memory_and_spilled() {
        for (limit, files, shallow) in [(48, 0, 24), (47, 1, 0)] {
            let env = TestEnv::new(limit);
            let task = TaskContext::new(&env, 0);
            let mut writer = BlockWriter::for_shuffle(&task, 2, 2, Output::pieces);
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
                crate::storage::block::decode(&output.bytes()),
                Ok(vec![vec![3u64], vec![4, 5]])
            );
        }
    }
}
