//! Operators whose closures iterate over a whole partition.

use std::fmt;
use std::sync::Arc;

use crate::Row;
use crate::operators::pair::into_values;
use crate::plan::rdd::Rdd;
use crate::storage::batch::{Batcher, batch_length};
use crate::storage::block_reader::OpenBlock;
use crate::storage::block_writer::BlockWriter;
use crate::storage::disk_block::ChunkedBlock;
use crate::storage::task::{Halt, TaskContext};

/// An iterator over the rows of one partition. Those beyond the memory budget wait on disk.
pub struct Rows<T> {
    loaded: std::vec::IntoIter<T>,
    spilled: Option<Arc<ChunkedBlock>>,
    next_chunk: usize,
}

impl<T: Row> Rows<T> {
    fn of(rdd: &Rdd<T>, partition: usize, task: &TaskContext<'_>) -> Result<Self, Halt> {
        let mut writer = BlockWriter::new(task, 1);
        rdd.partition_each(partition, task, |row| writer.push(0, row))?;
        let block = OpenBlock::new(&writer.finish()?[0].block())?;
        let mut rows = Self {
            loaded: Vec::new().into_iter(),
            spilled: None,
            next_chunk: 0,
        };
        match block {
            OpenBlock::Values(values) => rows.loaded = into_values(values).into_iter(),
            OpenBlock::Chunked(block) => rows.spilled = Some(block),
        }
        Ok(rows)
    }

    /// Panics if the file is damaged, so that the task runs again.
    #[cold]
    fn load_next(&mut self) -> Option<T> {
        let block = self.spilled.as_ref()?;
        let rows = block.read(block.chunks.get(self.next_chunk)?);
        self.loaded = rows.expect("a spilled partition is intact").into_iter();
        self.next_chunk += 1;
        self.loaded.next()
    }
}

impl<T: Row> Iterator for Rows<T> {
    type Item = T;

    #[inline]
    fn next(&mut self) -> Option<T> {
        self.loaded.next().or_else(|| self.load_next())
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let chunks = self
            .spilled
            .iter()
            .flat_map(|it| &it.chunks[self.next_chunk..]);
        let length = self.loaded.len() + chunks.map(|chunk| chunk.count).sum::<usize>();
        (length, Some(length))
    }
}

impl<T: Row> ExactSizeIterator for Rows<T> {}

impl<T> fmt::Debug for Rows<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").finish_non_exhaustive()
    }
}

impl<T: Row> Rdd<T> {
    /// Applies `f` to an iterator over each partition. Neither that nor the result has to fit in
    /// memory.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let running_sums = context.parallelize(1..=4u64, 2).map_partitions(|rows| {
    ///     rows.scan(0, |sum, row| {
    ///         *sum += row;
    ///         Some(*sum)
    ///     })
    /// });
    /// assert_eq!(running_sums.collect()?, [1, 3, 3, 7]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[track_caller]
    pub fn map_partitions<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(Rows<T>) -> I + Send + Sync + 'static,
    ) -> Rdd<U> {
        self.admit(&f);
        self.map_rows("mapPartitions", move |_, rows| f(rows))
    }

    /// Like [`Self::map_partitions`], but `f` also gets the index of the partition.
    #[track_caller]
    pub fn map_partitions_with_index<U: Row, I: IntoIterator<Item = U>>(
        &self,
        f: impl Fn(usize, Rows<T>) -> I + Send + Sync + 'static,
    ) -> Rdd<U> {
        self.admit(&f);
        self.map_rows("mapPartitionsWithIndex", f)
    }

    pub(crate) fn map_rows<U: Row, I: IntoIterator<Item = U>>(
        &self,
        operator: &'static str,
        f: impl Fn(usize, Rows<T>) -> I + Send + Sync + 'static,
    ) -> Rdd<U> {
        let parent = self.clone();
        self.narrow(operator, None, move |p, task, sink| {
            let mut out = Batcher::new(batch_length::<U>(), sink);
            for value in f(p, Rows::of(&parent, p, task)?) {
                out.push(value)?;
            }
            out.flush()
        })
    }
}
