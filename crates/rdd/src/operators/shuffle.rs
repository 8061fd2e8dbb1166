//! The map side of shuffles that only move elements, and the reduce-side readers for all shuffles.

use std::borrow::Cow;
use std::sync::Arc;

use crate::Row;
use crate::plan::lineage::{Dependency, Shuffle};
use crate::plan::rdd::Rdd;
use crate::row::prefetch;
use crate::storage::batch::{CowSink, ElementSink, Target, for_each_owned, in_slices};
use crate::storage::block::BlockError;
use crate::storage::block_reader::{OpenBlock, read_chunks};
use crate::storage::block_writer::BlockWriter;
use crate::storage::output::{AssembleFn, Output};
use crate::storage::task::{FetchError, Halt, TaskContext};

impl<T: Row> Rdd<T> {
    /// Shuffles all elements into one partition, in their order.
    pub(crate) fn gather(&self) -> Self {
        let shuffle = self.exchange(1, |_| 0);
        let dependencies = vec![Dependency::Wide(shuffle.clone())];
        self.context
            .stored_rdd("gather", 1, dependencies, None, move |p, task, sink| {
                shuffle.read(p, task, sink)
            })
    }

    /// Creates a shuffle that moves each element to the partition that `target` returns.
    pub(crate) fn exchange(
        &self,
        partitions: usize,
        target: impl Fn(&T) -> usize + Send + Sync + 'static,
    ) -> Arc<Shuffle> {
        self.exchange_in_pieces(partitions, 1, Output::single_piece, target)
    }

    /// Like [`Self::exchange`], but subdivides each block into `pieces` parts that can be read
    /// separately. `target` returns `partition * pieces + piece`.
    pub(crate) fn exchange_in_pieces(
        &self,
        partitions: usize,
        pieces: usize,
        assemble: AssembleFn<T>,
        target: impl Fn(&T) -> usize + Send + Sync + 'static,
    ) -> Arc<Shuffle> {
        let parent = self.clone();
        let map = move |p: usize, task: &TaskContext<'_>| {
            let mut writer = BlockWriter::for_shuffle(task, partitions, pieces, assemble);
            parent.partition_each(p, task, |value| writer.push(target(&value), value))?;
            writer.finish()
        };
        self.context
            .shuffle(self.lineage.clone(), partitions, Box::new(map))
    }
}

impl Shuffle {
    /// Streams partition `reduce` into `sink`. The shuffle must have been created by
    /// [`Rdd::exchange`].
    pub(crate) fn read<T: Row>(
        &self,
        reduce: usize,
        task: &TaskContext<'_>,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        for map in 0..self.maps() {
            let block = task.env().fetch(self.id, map, reduce)?;
            let fetch_failure = self.fetch_failure(map, reduce);
            OpenBlock::new(&block)
                .map_err(&fetch_failure)?
                .read(task, &fetch_failure, sink)?;
        }
        Ok(())
    }

    /// Returns a function that turns a block error into a fetch failure, so that the unreadable
    /// block is recomputed.
    pub(crate) fn fetch_failure(&self, map: usize, reduce: usize) -> impl Fn(BlockError) -> Halt {
        move |source| {
            Halt::from(FetchError {
                shuffle: self.id,
                map,
                reduce,
                source: Some(source),
            })
        }
    }
}

/// Reads a reduce partition one piece at a time. A piece is a subdivision of each block by hash or
/// key range, as assembled by [`Output::pieces`].
pub(crate) struct PieceReader<'a, T> {
    shuffle: &'a Shuffle,
    reduce: usize,
    /// The block of each map task.
    blocks: Vec<OpenBlock<Vec<T>>>,
}

impl<'a, T: Row> PieceReader<'a, T> {
    pub(crate) fn open(
        shuffle: &'a Shuffle,
        reduce: usize,
        task: &TaskContext<'_>,
    ) -> Result<Self, Halt> {
        let mut blocks = Vec::new();
        for map in 0..shuffle.maps() {
            let block = task.env().fetch(shuffle.id, map, reduce)?;
            blocks.push(OpenBlock::new(&block).map_err(shuffle.fetch_failure(map, reduce))?);
        }
        Ok(Self {
            shuffle,
            reduce,
            blocks,
        })
    }

    /// Returns the number of values in `piece`, for each map task's block.
    pub(crate) fn lengths(&self, piece: usize) -> impl Iterator<Item = usize> {
        self.blocks.iter().map(move |block| match block {
            OpenBlock::Chunked(block) => {
                block.chunks_of(piece).iter().map(|chunk| chunk.count).sum()
            }
            OpenBlock::Values(pieces) => pieces.get(piece).map_or(0, Vec::len),
        })
    }

    pub(crate) fn length(&self, piece: usize) -> usize {
        self.lengths(piece).sum()
    }

    /// Returns the encoded chunks of `piece`. Returns `None` if a block is not encoded, a chunk is
    /// unreadable, or the total size exceeds `limit` bytes.
    pub(crate) fn encoded(&self, piece: usize, limit: usize) -> Option<Vec<Cow<'_, [u8]>>> {
        let (mut chunks, mut remaining) = (Vec::new(), limit as u64);
        for block in &self.blocks {
            let OpenBlock::Chunked(block) = block else {
                return None;
            };
            for chunk in block.chunks_of(piece) {
                remaining = remaining.checked_sub(chunk.length)?;
                chunks.push((block, chunk));
            }
        }
        chunks
            .into_iter()
            .map(|(block, chunk)| block.bytes(chunk).ok())
            .collect()
    }

    /// Like [`Self::read`], but passes single elements, which must allocate.
    pub(crate) fn read_each(
        &self,
        piece: usize,
        task: &TaskContext<'_>,
        sink: ElementSink<'_, T>,
    ) -> Result<(), Halt> {
        if self
            .blocks
            .iter()
            .any(|block| matches!(block, OpenBlock::Values(_)))
        {
            return self.read(piece, task, &mut |batch| for_each_owned(batch, &mut *sink));
        }
        for (map, block) in self.blocks.iter().enumerate() {
            if let OpenBlock::Chunked(block) = block {
                let damaged = self.shuffle.fetch_failure(map, self.reduce);
                read_chunks(block, piece, task, &damaged, Target::Elements(&mut *sink))?;
            }
        }
        Ok(())
    }

    pub(crate) fn read(
        &self,
        piece: usize,
        task: &TaskContext<'_>,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        for (map, block) in self.blocks.iter().enumerate() {
            match block {
                OpenBlock::Chunked(block) => {
                    read_chunks(
                        block,
                        piece,
                        task,
                        &self.shuffle.fetch_failure(map, self.reduce),
                        Target::Batches(&mut |batch| sink(batch.into())),
                    )?;
                }
                OpenBlock::Values(pieces) => {
                    let values = pieces.get(piece).map_or(&[][..], Vec::as_slice);
                    in_slices(values, task, &mut |batch| {
                        if T::ALLOCATES {
                            prefetch(batch.iter());
                        }
                        sink(batch.into())
                    })?;
                }
            }
        }
        Ok(())
    }
}
