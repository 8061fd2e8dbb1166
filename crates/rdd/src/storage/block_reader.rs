//! Reads a block batch by batch, from memory or from its file.

use std::sync::Arc;

use crate::Row;
use crate::storage::batch::{CowSink, Target, in_slices};
use crate::storage::block::{Block, BlockError};
use crate::storage::disk_block::{ChunkedBlock, decode_in_batches};
use crate::storage::task::{Halt, TaskContext};

/// A block that is ready to be read. Values are borrowed, because another attempt may read them
/// again.
pub(crate) enum OpenBlock<T> {
    Chunked(Arc<ChunkedBlock>),
    Values(Arc<Vec<T>>),
}

impl<T: Row> OpenBlock<T> {
    pub(crate) fn new(block: &Block) -> Result<Self, BlockError> {
        if let Block::Values(any) = block
            && let Ok(block) = any.clone().downcast()
        {
            return Ok(Self::Chunked(block));
        }
        block.values().map(Self::Values)
    }

    /// Streams the block's values into `sink`. The block must not be subdivided into pieces.
    pub(crate) fn read(
        &self,
        task: &TaskContext<'_>,
        damaged: &dyn Fn(BlockError) -> Halt,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        match self {
            Self::Chunked(block) => read_chunks(
                block,
                0,
                task,
                damaged,
                Target::Batches(&mut |batch| sink(batch.into())),
            ),
            Self::Values(values) => in_slices(values, task, &mut |batch| sink(batch.into())),
        }
    }
}

pub(crate) fn read_chunks<T: Row>(
    block: &ChunkedBlock,
    piece: usize,
    task: &TaskContext<'_>,
    damaged: &dyn Fn(BlockError) -> Halt,
    mut target: Target<'_, T>,
) -> Result<(), Halt> {
    for chunk in block.chunks_of(piece) {
        task.count_records(chunk.count)?;
        let bytes = block.bytes(chunk).unwrap_or_default();
        decode_in_batches(&bytes, damaged, target.reborrow())?;
    }
    Ok(())
}
