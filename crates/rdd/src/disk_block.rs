//! Blocks on disk, in small chunks, so that neither writer nor reader holds a whole block.
//!
//! Each chunk is an encoded block of its own. The blocks of one task share a file.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::batch::prefix_length;
use crate::block::{Block, BlockError, check, decode, try_encode};
use crate::data::Data;

/// Estimated memory of a chunk's values.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;

/// The location of a chunk in its file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The piece of the block; 0 unless the shuffle combines.
    pub(crate) piece: usize,
    pub(crate) count: usize,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

/// Receives the piece, the number of values, and the bytes of each chunk.
pub(crate) type ChunkSink<'a> = &'a mut dyn FnMut(usize, usize, &[u8]) -> io::Result<()>;

/// A path that may own a temporary file.
pub(crate) type SharedPath = Arc<dyn AsRef<Path> + Send + Sync>;

/// Encodes the values of one piece as chunks.
pub(crate) fn encode_chunks<T: Data>(
    piece: usize,
    mut values: &[T],
    sink: ChunkSink<'_>,
) -> io::Result<()> {
    while !values.is_empty() {
        let (chunk, rest) = values.split_at(prefix_length(values, CHUNK_BYTES));
        sink(piece, chunk.len(), &try_encode(chunk)?)?;
        values = rest;
    }
    Ok(())
}

/// Appends chunks to a file.
pub(crate) struct ChunkWriter {
    file: BufWriter<File>,
    path: SharedPath,
    length: u64,
}

impl ChunkWriter {
    /// Creates a file that is deleted with the last block in it.
    pub(crate) fn temporary(directory: &Path) -> io::Result<Self> {
        let file = tempfile::Builder::new()
            .prefix("rdd-block-")
            .tempfile_in(directory)?;
        let (file, path) = file.into_parts();
        Ok(Self {
            file: BufWriter::new(file),
            path: Arc::new(path),
            length: 0,
        })
    }

    pub(crate) fn write(&mut self, piece: usize, count: usize, bytes: &[u8]) -> io::Result<Chunk> {
        self.file.write_all(bytes)?;
        let (offset, length) = (self.length, bytes.len() as u64);
        self.length += length;
        Ok(Chunk {
            piece,
            count,
            offset,
            length,
        })
    }

    pub(crate) fn finish(mut self) -> io::Result<SharedPath> {
        self.file.flush()?;
        Ok(self.path)
    }
}

/// A block in a file.
#[derive(Clone)]
pub(crate) struct DiskBlock {
    pub(crate) path: SharedPath,
    pub(crate) chunks: Arc<[Chunk]>,
}

impl From<DiskBlock> for Block {
    fn from(block: DiskBlock) -> Self {
        Self::Values(Arc::new(block))
    }
}

impl DiskBlock {
    pub(crate) fn chunks_of(&self, piece: usize) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter().filter(move |chunk| chunk.piece == piece)
    }

    /// The file is opened for each chunk, since a task may hold more blocks than descriptors.
    pub(crate) fn bytes(&self, chunk: &Chunk) -> io::Result<Vec<u8>> {
        read_range((*self.path).as_ref(), chunk.offset, chunk.length)
    }

    /// Decodes a chunk. A file that cannot be read counts as truncated.
    pub(crate) fn read<T: Data>(&self, chunk: &Chunk) -> Result<Vec<T>, BlockError> {
        decode(&self.bytes(chunk).unwrap_or_default())
    }

    pub(crate) fn read_all<T: Data>(&self, piece: usize) -> Result<Vec<T>, BlockError> {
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

/// Reads up to `length` bytes. A false length allocates at most one chunk too much.
pub(crate) fn read_range(path: &Path, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::with_capacity(usize::try_from(length).unwrap_or(0).min(CHUNK_BYTES));
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}
