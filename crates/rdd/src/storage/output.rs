//! The type-erased output of a task.
#![cfg_attr(
    not(any(feature = "threads", feature = "processes")),
    expect(
        dead_code,
        reason = "only the executors of this crate store outputs in chunks"
    )
)]

use std::io;
use std::sync::Arc;

use crate::Row;
use crate::row::total_size;
use crate::storage::block::{Block, HEADER_BYTES, encode};
use crate::storage::disk_block::{ChunkSink, ChunkedBlock, encode_chunks};

/// The estimated fixed memory overhead of each stored output.
const HANDLE_BYTES: usize = 256;

/// The output of a task. The values are in memory, or in a temporary file if they exceeded the
/// task's memory budget.
#[derive(Clone)]
pub struct Output {
    contents: Arc<dyn Contents>,
    bytes_shallow: usize,
}

trait Contents: Send + Sync {
    fn block(&self) -> Block;
    fn encode(&self) -> Vec<u8>;
    fn for_each_chunk(&self, sink: ChunkSink<'_>) -> io::Result<()>;
    fn deep_size(&self) -> usize;
    /// Returns the memory used by everything except decoded values, or `None` if the output is
    /// empty.
    fn overhead(&self) -> Option<usize>;
    /// Returns a compact in-memory copy. Returns `None` if the file is damaged, or if the values
    /// are already in memory and copying would not shrink them.
    fn load(&self) -> Option<Output>;
}

/// Creates an output in memory from the pieces of a block.
pub(crate) type AssembleFn<T> = fn(Vec<Vec<T>>) -> Output;

impl Output {
    /// Creates an output from values.
    pub fn of<T: Row>(values: Vec<T>) -> Self {
        Self {
            bytes_shallow: size_of_val(values.as_slice()),
            contents: Arc::new(Values(Arc::new(values))),
        }
    }

    pub(crate) fn single_piece<T: Row>(mut pieces: Vec<Vec<T>>) -> Self {
        Self::of(pieces.remove(0))
    }

    /// Creates an output that is subdivided into pieces. Readers see it as a `Vec<Vec<T>>`.
    pub(crate) fn pieces<T: Row>(pieces: Vec<Vec<T>>) -> Self {
        Self {
            bytes_shallow: pieces.iter().map(Vec::len).sum::<usize>() * size_of::<T>(),
            contents: Arc::new(Pieces(Arc::new(pieces))),
        }
    }

    pub(crate) fn chunked<T: Row>(
        block: ChunkedBlock,
        pieces: usize,
        deep_size: usize,
        assemble: AssembleFn<T>,
    ) -> Self {
        Self {
            bytes_shallow: 0,
            contents: Arc::new(ChunkedOutput {
                block: Arc::new(block),
                pieces,
                deep_size,
                assemble,
            }),
        }
    }

    /// Returns the output as a block of values.
    pub(crate) fn block(&self) -> Block {
        self.contents.block()
    }

    /// Returns the output as an encoded block. If the output was spilled and its file is damaged,
    /// the returned block fails to decode.
    pub fn bytes(&self) -> Vec<u8> {
        self.contents.encode()
    }

    /// Returns the size of the values in memory, excluding data that they point to.
    #[cfg(test)]
    pub(crate) fn bytes_shallow(&self) -> usize {
        self.bytes_shallow
    }

    pub(crate) fn for_each_chunk(&self, sink: ChunkSink<'_>) -> io::Result<()> {
        self.contents.for_each_chunk(sink)
    }

    /// Returns the estimated in-memory size of the values, even if they are currently on disk.
    pub(crate) fn deep_size(&self) -> usize {
        self.contents.deep_size()
    }

    /// Returns the estimated memory footprint in the current representation, or 0 if the output is
    /// empty.
    pub(crate) fn memory(&self) -> usize {
        let values = || {
            if self.block().chunked().is_some() {
                0
            } else {
                self.deep_size()
            }
        };
        self.contents
            .overhead()
            .map_or(0, |bytes| HANDLE_BYTES + bytes + values())
    }

    /// Returns an in-memory copy whose elements have no spare capacity. If the output cannot be
    /// read, it is returned unchanged.
    pub(crate) fn compacted(&self) -> Self {
        self.contents.load().unwrap_or_else(|| self.clone())
    }
}

impl std::fmt::Debug for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Output")
            .field("bytes_shallow", &self.bytes_shallow)
            .finish_non_exhaustive()
    }
}

/// Returns the size of a vector's header plus its spare capacity. The spare capacity is capped,
/// because untouched pages are not resident.
fn vector_overhead<T>(values: &Vec<T>) -> usize {
    let spare = (values.capacity() - values.len()) * size_of::<T>();
    size_of::<Vec<T>>() + spare.min(16 << 10)
}

struct Values<T>(Arc<Vec<T>>);

impl<T: Row> Contents for Values<T> {
    fn block(&self) -> Block {
        Block::Values(self.0.clone())
    }

    fn encode(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn for_each_chunk(&self, sink: ChunkSink<'_>) -> io::Result<()> {
        encode_chunks(0, &self.0, sink)
    }

    fn deep_size(&self) -> usize {
        total_size(&self.0)
    }

    fn overhead(&self) -> Option<usize> {
        (!self.0.is_empty()).then(|| vector_overhead(&self.0))
    }

    fn load(&self) -> Option<Output> {
        T::ALLOCATES.then(|| Output::of(self.0.to_vec()))
    }
}

struct Pieces<T>(Arc<Vec<Vec<T>>>);

impl<T: Row> Contents for Pieces<T> {
    fn block(&self) -> Block {
        Block::Values(self.0.clone())
    }

    fn encode(&self) -> Vec<u8> {
        encode(&self.0)
    }

    fn for_each_chunk(&self, sink: ChunkSink<'_>) -> io::Result<()> {
        for (piece, values) in self.0.iter().enumerate() {
            encode_chunks(piece, values, sink)?;
        }
        Ok(())
    }

    fn deep_size(&self) -> usize {
        self.0.iter().map(|piece| total_size(piece)).sum()
    }

    fn overhead(&self) -> Option<usize> {
        let has_values = self.0.iter().any(|piece| !piece.is_empty());
        has_values.then(|| self.0.iter().map(vector_overhead).sum())
    }

    fn load(&self) -> Option<Output> {
        T::ALLOCATES.then(|| Output::pieces(self.0.to_vec()))
    }
}

struct ChunkedOutput<T> {
    block: Arc<ChunkedBlock>,
    pieces: usize,
    deep_size: usize,
    assemble: AssembleFn<T>,
}

impl<T: Row> Contents for ChunkedOutput<T> {
    fn block(&self) -> Block {
        Block::Values(self.block.clone())
    }

    fn encode(&self) -> Vec<u8> {
        match self.load() {
            Some(output) => output.bytes(),
            // Return an invalid block, so that the reader reports a fetch failure and the output is
            // recomputed.
            None => vec![0; HEADER_BYTES],
        }
    }

    fn for_each_chunk(&self, sink: ChunkSink<'_>) -> io::Result<()> {
        for chunk in self.block.chunks.iter() {
            sink(chunk.piece, chunk.count, &self.block.bytes(chunk)?)?;
        }
        Ok(())
    }

    fn deep_size(&self) -> usize {
        self.deep_size
    }

    fn overhead(&self) -> Option<usize> {
        let chunks = &*self.block.chunks;
        let in_memory = chunks.iter().filter(|_| !self.block.is_on_disk());
        let encoded = usize::try_from(in_memory.map(|chunk| chunk.length).sum::<u64>());
        Some(size_of_val(chunks) + encoded.expect("bytes in memory"))
    }

    fn load(&self) -> Option<Output> {
        let mut pieces = Vec::new();
        for piece in 0..self.pieces {
            pieces.push(self.block.read_all(piece).ok()?);
        }
        Some((self.assemble)(pieces))
    }
}
