//! `Rdd<T>`: a lazy dataset, and how its partitions are computed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use rdd_types::TextArena;

use crate::Row;
use crate::plan::context::Context;
use crate::plan::deep_drop::DeepDrop;
use crate::plan::lineage::{Dependency, Lineage};
use crate::plan::partitioner::PartitionerId;
use crate::plan::persisted_updates::{record_read, record_updates};
use crate::row::compact_all;
use crate::storage::batch::{CowSink, ElementSink, Reader, Sink};
use crate::storage::block_reader::OpenBlock;
use crate::storage::block_writer::BlockWriter;
use crate::storage::disk_block::ChunkedBlock;
use crate::storage::task::{Halt, StorageLevel, TaskContext};

/// A resilient distributed dataset: an immutable, partitioned collection that is defined by its
/// lineage.
///
/// *Transformations* such as [`map`](Self::map) and [`join`](Self::join) lazily define new
/// datasets. *Actions* such as [`collect`](Self::collect) and [`count`](Self::count) run a job.
/// Cloning an `Rdd` copies no elements.
///
/// Operators panic if they are asked for 0 partitions, or combine datasets of different contexts.
///
/// ```
/// let context = rdd::Context::local(2)?;
/// let sales = context.parallelize([(1, 30), (2, 50), (1, 40)], 2);
///
/// // Sum by key into two partitions, and cache the result for the two uses below.
/// let totals = sales.reduce_by_key(2, |a, b| a + b).cache();
/// assert_eq!(totals.count()?, 2);
///
/// let ranking = totals.sorted_by(1, rdd::operators::Order::Descending, |(_, total)| *total)?;
/// assert_eq!(ranking.collect()?, [(1, 70), (2, 50)]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Rdd<T> {
    pub(crate) context: Context,
    pub(crate) lineage: Arc<Lineage>,
    pub(crate) compute: Arc<ComputeFn<T>>,
    /// Set if batches can be passed by reference, so that their memory is reused.
    pub(crate) compute_ref: Option<Arc<ComputeRefFn<T>>>,
    /// Set if elements can be passed one by one. See [`Self::unbatched`].
    pub(crate) compute_each: Option<Arc<ComputeEachFn<T>>>,
    /// Set if the same elements are cheaper in other partitions. See [`Self::unpartitioned`].
    pub(crate) unpartitioned: Option<Arc<dyn Alternative<T>>>,
    /// See [`Self::trusting`].
    pub(crate) trusts_closures: bool,
}

/// A dataset that is built when it is first needed.
pub(crate) trait Alternative<T>: Send + Sync {
    fn dataset(&self) -> &Rdd<T>;
}

impl<T: Row, F: FnOnce() -> Rdd<T> + Send + 'static> Alternative<T>
    for DeepDrop<LazyLock<Rdd<T>, F>>
{
    fn dataset(&self) -> &Rdd<T> {
        self.get()
    }
}

pub(crate) type ComputeFn<T> =
    dyn Fn(usize, &TaskContext<'_>, Sink<'_, T>) -> Result<(), Halt> + Send + Sync;
pub(crate) type ComputeRefFn<T> =
    dyn Fn(usize, &TaskContext<'_>, CowSink<'_, T>) -> Result<(), Halt> + Send + Sync;
pub(crate) type ComputeEachFn<T> =
    dyn Fn(usize, &TaskContext<'_>, ElementSink<'_, T>) -> Result<(), Halt> + Send + Sync;
type ReadPersistedFn<T> = fn(&Rdd<T>, usize, &TaskContext<'_>, CowSink<'_, T>) -> Result<(), Halt>;

impl<T> Clone for Rdd<T> {
    fn clone(&self) -> Self {
        Self {
            context: self.context.clone(),
            lineage: self.lineage.clone(),
            compute: self.compute.clone(),
            compute_ref: self.compute_ref.clone(),
            compute_each: self.compute_each.clone(),
            unpartitioned: self.unpartitioned.clone(),
            trusts_closures: self.trusts_closures,
        }
    }
}

impl<T> std::fmt::Debug for Rdd<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.lineage.to_debug_string())
    }
}

impl<T: Row> Rdd<T> {
    /// Returns the dataset's lineage.
    pub fn lineage(&self) -> &Arc<Lineage> {
        &self.lineage
    }

    /// Returns the dataset's context.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the number of partitions.
    pub fn num_partitions(&self) -> usize {
        self.lineage.partitions
    }

    /// Returns the lineage as text. See [`Lineage::to_debug_string`].
    pub fn to_debug_string(&self) -> String {
        self.lineage.to_debug_string()
    }

    /// Sets the name that identifies the dataset in error messages and lineage graphs.
    #[must_use]
    pub fn set_name(self, name: &str) -> Self {
        *self.lineage.name.lock() = Some(name.to_owned());
        self
    }

    /// Keeps computed partitions in memory.
    #[must_use]
    pub fn cache(self) -> Self {
        self.persist(StorageLevel::MemoryOnly)
    }

    /// Stores computed partitions at the given storage level, for reuse by later jobs.
    #[must_use]
    pub fn persist(self, level: StorageLevel) -> Self {
        self.persist_copies(level, 1)
    }

    /// Like [`persist`](Self::persist), but stores each partition on `copies` workers, like Spark's
    /// storage levels that end in `_2`. If a worker is lost, its partitions need not be recomputed
    /// as long as a replica remains.
    ///
    /// The workers of [`Threads`](crate::Threads) share memory, so they share ownership of a single
    /// copy. `Processes` writes replicas to files.
    #[must_use]
    pub fn persist_copies(self, level: StorageLevel, copies: u8) -> Self {
        let number = match level {
            StorageLevel::None => 0,
            StorageLevel::MemoryOnly => 1,
            StorageLevel::MemoryAndDisk => 2,
            StorageLevel::DiskOnly => 3,
        };
        let read: ReadPersistedFn<T> = Self::read_persisted;
        self.lineage.read_persisted.get_or_init(|| Box::new(read));
        self.lineage.level.store(number, Ordering::Relaxed);
        self.lineage.copies.store(copies.max(1), Ordering::Relaxed);
        self
    }

    /// Drops the persisted partitions. They are recomputed when needed.
    pub fn unpersist(&self) {
        self.lineage.level.store(0, Ordering::Relaxed);
        self.context
            .runner()
            .remove_dataset(self.context.id(), self.lineage.id);
    }

    /// Computes one partition into `sink`, or reads it if it is persisted.
    pub(crate) fn partition(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        sink: Sink<'_, T>,
    ) -> Result<(), Halt> {
        match self.persisted_reader() {
            None => (self.compute)(partition, task, sink),
            Some(read) => read(self, partition, task, &mut |batch| sink(batch.into_owned())),
        }
    }

    /// Like [`Self::partition`], but passes batches by reference, which avoids copying persisted
    /// partitions.
    pub(crate) fn partition_ref(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        sink: Reader<'_, T>,
    ) -> Result<(), Halt> {
        self.partition_cow(partition, task, &mut |batch| sink(&batch))
    }

    /// Like [`Self::partition_ref`], but passes a batch by value if that requires no copy.
    pub(crate) fn partition_cow(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        match (self.persisted_reader(), &self.compute_ref) {
            (None, Some(compute_ref)) => compute_ref(partition, task, sink),
            (None, None) => (self.compute)(partition, task, &mut |batch| sink(batch.into())),
            (Some(read), _) => read(self, partition, task, sink),
        }
    }

    /// Returns a function that computes a partition element by element, if there is one.
    ///
    /// This is for elements that allocate. If each is dropped before the next is built, its
    /// allocations come from the allocator's per-thread cache, which a batch overflows.
    pub(crate) fn unbatched(&self) -> Option<&ComputeEachFn<T>> {
        self.compute_each
            .as_deref()
            .filter(|_| self.persisted_reader().is_none())
    }

    /// Like [`Self::partition`], but passes single elements.
    pub(crate) fn partition_each(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        mut f: impl FnMut(T) -> Result<(), Halt>,
    ) -> Result<(), Halt> {
        if T::ALLOCATES
            && let Some(compute) = self.unbatched()
        {
            return compute(partition, task, &mut f);
        }
        self.partition(partition, task, &mut |batch| {
            for value in batch {
                f(value)?;
            }
            Ok(())
        })
    }

    fn persisted_reader(&self) -> Option<ReadPersistedFn<T>> {
        if self.lineage.level() == StorageLevel::None {
            return None;
        }
        self.lineage.read_persisted.get()?.downcast_ref().copied()
    }

    fn read_persisted(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        sink: CowSink<'_, T>,
    ) -> Result<(), Halt> {
        self.get_or_compute(partition, task)?
            .read(task, &Halt::from, sink)
    }

    /// Returns a partition of a persisted dataset, and computes it first if necessary.
    fn get_or_compute(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
    ) -> Result<OpenBlock<T>, Halt> {
        let level = self.lineage.level();
        // Verify the file before reading it: after some elements have been emitted, it is too late
        // to recompute the partition.
        if let Some(block) = task.env().cached(self.lineage.id, partition)
            && block.chunked().is_none_or(ChunkedBlock::is_intact)
            && let Ok(block) = OpenBlock::new(&block)
        {
            record_read((self.lineage.id, partition));
            return Ok(block);
        }
        let mut writer = BlockWriter::new(task, 1);
        record_updates((self.lineage.id, partition), &mut || {
            (self.compute)(partition, task, &mut |batch| {
                for value in batch {
                    writer.push(0, value)?;
                }
                Ok(())
            })
        })?;
        let output = writer.finish()?.remove(0);
        let block = OpenBlock::new(&output.block())?;
        let copies = self.lineage.copies.load(Ordering::Relaxed);
        task.env()
            .cache_copies(self.lineage.id, partition, (level, copies), output);
        Ok(block)
    }

    /// Returns all elements of one partition.
    pub(crate) fn collect_partition(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
    ) -> Result<Vec<T>, Halt> {
        let mut all = Vec::new();
        let mut arena = TextArena::new();
        self.partition(partition, task, &mut |mut batch| {
            compact_all(&mut batch, &mut arena);
            append(&mut all, batch);
            Ok(())
        })?;
        Ok(all)
    }

    /// Returns the dataset for an operator that does not use the partitioner. It has the same
    /// elements and as many partitions.
    pub(crate) fn unpartitioned(&self) -> &Self {
        match &self.unpartitioned {
            Some(other) if self.lineage.level() == StorageLevel::None => other.dataset(),
            _ => self,
        }
    }

    /// Sets what [`Self::unpartitioned`] returns. `build` runs when that is first needed.
    pub(crate) fn or_unpartitioned(
        mut self,
        build: impl FnOnce() -> Self + Send + 'static,
    ) -> Self {
        self.unpartitioned = Some(Arc::new(DeepDrop::new(LazyLock::new(build))));
        self
    }

    /// Applies an operator that keeps the partitioner, to this dataset and to its alternative.
    pub(crate) fn with_alternative<U: Row>(
        &self,
        operator: impl Fn(&Self) -> Rdd<U> + Send + 'static,
    ) -> Rdd<U> {
        let result = operator(self);
        if self.unpartitioned.is_none() {
            return result;
        }
        let parent = self.clone();
        result.or_unpartitioned(move || operator(parent.unpartitioned()))
    }

    /// Creates a dataset that is computed from this one, partition by partition.
    pub(crate) fn narrow<U: Row>(
        &self,
        operator: &'static str,
        partitioner: Option<PartitionerId>,
        compute: impl Fn(usize, &TaskContext<'_>, Sink<'_, U>) -> Result<(), Halt>
        + Send
        + Sync
        + 'static,
    ) -> Rdd<U> {
        let dependencies = vec![Dependency::Narrow(self.lineage.clone())];
        self.context.rdd(
            operator,
            self.num_partitions(),
            dependencies,
            partitioner,
            compute,
        )
    }
}

/// Appends a batch, without copying if `all` is empty.
pub(crate) fn append<T>(all: &mut Vec<T>, batch: Vec<T>) {
    if all.is_empty() && all.capacity() < batch.len() {
        *all = batch;
    } else {
        all.extend(batch);
    }
}
