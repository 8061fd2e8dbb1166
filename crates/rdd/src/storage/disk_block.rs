//! Stores encoded blocks as small chunks, so that neither the writer nor the reader needs a whole
//! block in memory.
//!
//! Each chunk uses the block encoding, with its own header and checksum. All blocks of one task
//! share a file or a buffer.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use tempfile::TempPath;

use crate::Row;
use crate::row::encoding::Decoder;
use crate::storage::batch::{Batcher, Target, prefix_length};
use crate::storage::block::{Block, BlockError, Verified, check, decode, encode};
use crate::storage::task::Halt;

/// The target size of a chunk, measured as the estimated in-memory size of its values.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;

/// The location of a chunk in its file or buffer.
#[derive(Clone, Copy, Debug, Row)]
pub(crate) struct Chunk {
    /// The subdivision of the block (a hash range or key range) that this chunk belongs to. It is 0
    /// unless the shuffle combines or sorts.
    pub(crate) piece: usize,
    pub(crate) count: usize,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// A callback that receives each chunk's piece index, value count and bytes.
pub(crate) type ChunkSink<'a> = &'a mut dyn FnMut(usize, usize, &[u8]) -> io::Result<()>;

/// A shared path. If it is a `TempPath`, dropping the last reference deletes the file.
pub(crate) type SharedPath = Arc<dyn AsRef<Path> + Send + Sync>;

/// Encodes the values of one piece as chunks.
pub(crate) fn encode_chunks<T: Row>(
    piece: usize,
    mut values: &[T],
    sink: ChunkSink<'_>,
) -> io::Result<()> {
    while !values.is_empty() {
        let (chunk, rest) = values.split_at(prefix_length(values, CHUNK_BYTES));
        sink(piece, chunk.len(), &encode(chunk))?;
        values = rest;
    }
    Ok(())
}

/// Decodes a chunk in small batches, so that each batch can reuse the memory that the previous
/// batch freed.
pub(crate) fn decode_in_batches<T: Row>(
    bytes: &[u8],
    damaged: &dyn Fn(BlockError) -> Halt,
    mut target: Target<'_, T>,
) -> Result<(), Halt> {
    if !T::ALLOCATES {
        return target.send(decode(bytes).map_err(damaged)?);
    }
    let Verified { count, payload, .. } = check(bytes).map_err(damaged)?;
    let invalid = || damaged(BlockError::Payload { count });
    let mut input = Decoder::new(payload);
    if !input.may_hold::<T>(count) {
        return Err(invalid());
    }
    let mut out = Batcher::to(target);
    for _ in 0..count {
        out.push(T::decode(&mut input).ok_or_else(invalid)?)?;
    }
    if input.rest.is_empty() {
        out.flush()
    } else {
        Err(invalid())
    }
}

/// The buffer or file that holds a block's chunks.
#[derive(Clone)]
pub(crate) enum Location {
    Memory(Arc<Vec<u8>>),
    File(SharedPath),
}

/// Creates a file that is deleted when its path is dropped.
pub(crate) fn temporary_file(directory: &Path) -> io::Result<(File, TempPath)> {
    let file = tempfile::Builder::new()
        .prefix("rdd-block-")
        .tempfile_in(directory)?;
    Ok(file.into_parts())
}

/// Appends chunks to a buffer, and to a file after [`Self::spill`].
#[derive(Default)]
pub(crate) struct ChunkWriter {
    buffer: Vec<u8>,
    file: Option<(BufWriter<File>, TempPath)>,
    length: u64,
}

impl ChunkWriter {
    pub(crate) fn memory(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn spill(&mut self, directory: &Path) -> io::Result<()> {
        if self.file.is_none() {
            let (mut file, path) = temporary_file(directory)?;
            file.write_all(&std::mem::take(&mut self.buffer))?;
            self.file = Some((BufWriter::with_capacity(CHUNK_BYTES, file), path));
        }
        Ok(())
    }

    pub(crate) fn write(&mut self, piece: usize, count: usize, bytes: &[u8]) -> io::Result<Chunk> {
        match &mut self.file {
            Some((file, _)) => file.write_all(bytes)?,
            None => self.buffer.extend_from_slice(bytes),
        }
        let (offset, length) = (self.length, bytes.len() as u64);
        self.length += length;
        Ok(Chunk {
            piece,
            count,
            offset,
            length,
        })
    }

    pub(crate) fn finish(mut self) -> io::Result<Location> {
        if let Some((mut file, path)) = self.file {
            file.flush()?;
            return Ok(Location::File(Arc::new(path)));
        }
        self.buffer.shrink_to_fit();
        Ok(Location::Memory(Arc::new(self.buffer)))
    }
}

/// A block of encoded chunks.
pub(crate) struct ChunkedBlock {
    pub(crate) location: Location,
    /// The chunks, sorted by `Chunk::piece`.
    pub(crate) chunks: Box<[Chunk]>,
}

impl From<ChunkedBlock> for Block {
    fn from(block: ChunkedBlock) -> Self {
        Self::Values(Arc::new(block))
    }
}

impl Block {
    /// Returns a shared empty block, which can be read as any element type.
    #[cfg(any(feature = "threads", feature = "processes"))]
    pub(crate) fn empty() -> Self {
        use std::sync::LazyLock;

        static EMPTY: LazyLock<Block> = LazyLock::new(|| {
            ChunkedBlock::new(Location::Memory(Arc::default()), Vec::new()).into()
        });
        EMPTY.clone()
    }
}

impl ChunkedBlock {
    pub(crate) fn new(location: Location, mut chunks: Vec<Chunk>) -> Self {
        chunks.sort_by_key(|chunk| chunk.piece);
        Self {
            location,
            chunks: chunks.into(),
        }
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        matches!(self.location, Location::File(_))
    }

    pub(crate) fn chunks_of(&self, piece: usize) -> &[Chunk] {
        let start = |piece| self.chunks.partition_point(|chunk| chunk.piece < piece);
        &self.chunks[start(piece)..start(piece + 1)]
    }

    /// Reads a chunk. The file is reopened each time, because keeping every block's file open could
    /// exhaust the file descriptor limit.
    pub(crate) fn bytes(&self, chunk: &Chunk) -> io::Result<Cow<'_, [u8]>> {
        match &self.location {
            Location::File(path) => {
                read_range((**path).as_ref(), chunk.offset, chunk.length).map(Cow::Owned)
            }
            Location::Memory(buffer) => {
                let index = |at: u64| usize::try_from(at).expect("an offset in memory");
                Ok(buffer[index(chunk.offset)..][..index(chunk.length)].into())
            }
        }
    }

    /// Decodes a chunk. An I/O error is reported as a truncated block.
    pub(crate) fn read<T: Row>(&self, chunk: &Chunk) -> Result<Vec<T>, BlockError> {
        decode(&self.bytes(chunk).unwrap_or_default())
    }

    pub(crate) fn read_all<T: Row>(&self, piece: usize) -> Result<Vec<T>, BlockError> {
        let mut all = Vec::new();
        for chunk in self.chunks_of(piece) {
            all.append(&mut self.read(chunk)?);
        }
        Ok(all)
    }

    pub(crate) fn is_intact(&self) -> bool {
        let intact = |chunk| self.bytes(chunk).is_ok_and(|bytes| check(&bytes).is_ok());
        self.chunks.iter().all(intact)
    }
}

/// Reads up to `length` bytes. Preallocation is capped, because `length` may be corrupt.
pub(crate) fn read_range(path: &Path, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0).min(CHUNK_BYTES));
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}
