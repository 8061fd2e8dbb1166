//! Actions: operators that run a job and return its result.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use rdd_types::TextArena;

use crate::Row;
use crate::data::Key;
use crate::operators::pair::into_values;
use crate::plan::job::{Job, JobError};
use crate::plan::rdd::Rdd;
use crate::row::compact_all;
use crate::storage::block::Block;
use crate::storage::output::Output;
use crate::storage::task::{Halt, TaskContext};

/// Creates the job that [`Rdd::collect`] runs. Use this to rebuild that job in a worker process.
pub fn collect_job<T: Row>(rdd: &Rdd<T>) -> Job {
    let last = rdd.clone();
    Job::new(
        rdd,
        Box::new(move |p, task| Ok(Output::of(last.collect_partition(p, task)?))),
    )
}

impl<T: Row> Rdd<T> {
    /// Creates a job that applies `f` to each partition and returns the results.
    #[track_caller]
    pub fn job<U: Row>(&self, f: impl Fn(Vec<T>) -> U + Send + Sync + 'static) -> Job {
        self.admit(&f);
        let action = std::any::Any::type_id(&f);
        let rdd = self.clone();
        let result = move |p: usize, task: &TaskContext<'_>| {
            Ok(Output::of(vec![f(rdd.collect_partition(p, task)?)]))
        };
        Job::new(self, Box::new(result)).with_action(action)
    }

    /// Runs `f` on each partition and returns the results.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn run<U: Row>(
        &self,
        f: impl Fn(Vec<T>) -> U + Send + Sync + 'static,
    ) -> Result<Vec<U>, JobError> {
        self.results(&self.job(f))
    }

    /// Returns all elements, partition by partition.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn collect(&self) -> Result<Vec<T>, JobError> {
        self.results(&collect_job(self))
    }

    /// Returns the number of elements, without storing them.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn count(&self) -> Result<u64, JobError> {
        Ok(self
            .unpartitioned()
            .collect_folded(0u64, |count, batch| *count += batch.len() as u64)?
            .into_iter()
            .sum())
    }

    /// Returns whether there are no elements.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn is_empty(&self) -> Result<bool, JobError> {
        Ok(self.take(1)?.is_empty())
    }

    /// Combines all elements with `f`, which must be associative and commutative. Returns `None` if
    /// there are none.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn reduce(
        &self,
        f: impl Fn(T, T) -> T + Send + Sync + Clone + 'static,
    ) -> Result<Option<T>, JobError> {
        self.admit(&f);
        let g = f.clone();
        let step = move |all: &mut Option<T>, batch: Vec<T>| {
            *all = batch.into_iter().fold(all.take(), |all, v| {
                Some(match all {
                    Some(a) => g(a, v),
                    None => v,
                })
            });
        };
        Ok(self
            .collect_folded(None, step)?
            .into_iter()
            .flatten()
            .reduce(f))
    }

    /// Folds each partition into a copy of `zero` with `add`, and merges the results with `merge`
    /// in partition order.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn aggregate<C: Row>(
        &self,
        zero: C,
        add: impl Fn(&mut C, T) + Send + Sync + 'static,
        merge: impl Fn(&mut C, C),
    ) -> Result<C, JobError> {
        let zero = self.context.send(zero);
        self.admit(&add);
        let step =
            move |all: &mut C, batch: Vec<T>| batch.into_iter().for_each(|value| add(all, value));
        let mut parts = self.collect_folded(zero.clone(), step)?.into_iter();
        let mut all = parts.next().unwrap_or(zero);
        parts.for_each(|part| merge(&mut all, part));
        Ok(all)
    }

    /// Like [`Self::aggregate`], but the result has the same type as the elements. `zero` is used
    /// once per partition.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn fold(
        &self,
        zero: T,
        f: impl Fn(T, T) -> T + Send + Sync + Clone + 'static,
    ) -> Result<T, JobError> {
        let g = f.clone();
        self.aggregate(
            zero,
            move |a, b| *a = f(a.clone(), b),
            move |a, b| *a = g(a.clone(), b),
        )
    }

    /// Returns the first `count` elements, in partition order.
    ///
    /// This runs jobs until it has enough elements. The first job reads one partition, and each
    /// later job reads four times as many partitions as have been read so far. A task stops after
    /// at most `count` elements.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn take(&self, count: usize) -> Result<Vec<T>, JobError> {
        // All jobs of this action must read the same shuffle version, or rows could repeat.
        let (count, version) = (self.context.send(count), Arc::default());
        let (mut all, mut scanned) = (Vec::new(), 0);
        while all.len() < count && scanned < self.num_partitions() {
            let next = (scanned + (4 * scanned).max(1)).min(self.num_partitions());
            all.extend(
                self.select_partitions(scanned..next)
                    .take_per_partition(count - all.len(), &version)?,
            );
            scanned = next;
        }
        all.truncate(count);
        Ok(all)
    }

    /// Returns the first `count` elements of each partition.
    fn take_per_partition(
        &self,
        count: usize,
        version: &Arc<OnceLock<u64>>,
    ) -> Result<Vec<T>, JobError> {
        let rdd = self.clone();
        let result = move |p: usize, task: &TaskContext<'_>| {
            let mut first = Vec::new();
            let mut arena = TextArena::new();
            let outcome = rdd.partition(p, task, &mut |mut batch| {
                batch.truncate(count - first.len());
                compact_all(&mut batch, &mut arena);
                first.extend(batch);
                if first.len() == count {
                    Err(Halt::LimitReached)
                } else {
                    Ok(())
                }
            });
            match outcome {
                Ok(()) | Err(Halt::LimitReached) => Ok(Output::of(first)),
                Err(failed) => Err(failed),
            }
        };
        self.results(&Job::new(self, Box::new(result)).with_input_version(version))
    }

    /// Returns the first element.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn first(&self) -> Result<Option<T>, JobError> {
        Ok(self.take(1)?.pop())
    }

    /// Runs `f` on each element inside the tasks. If a task is retried, `f` may run more than once
    /// for an element.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn foreach(&self, f: impl Fn(T) + Send + Sync + 'static) -> Result<(), JobError> {
        self.admit(&f);
        self.collect_folded((), move |(), batch| batch.into_iter().for_each(&f))
            .map(|_| ())
    }

    /// Folds the batches of each partition into one element.
    pub(crate) fn fold_partitions<C: Row>(
        &self,
        zero: C,
        step: impl Fn(&mut C, Vec<T>) + Send + Sync + 'static,
    ) -> Rdd<C> {
        let parent = self.clone();
        self.narrow("mapPartitions", None, move |p, task, sink| {
            sink(vec![parent.fold_partition(p, task, zero.clone(), &step)?])
        })
    }

    fn fold_partition<C: Row>(
        &self,
        partition: usize,
        task: &TaskContext<'_>,
        mut all: C,
        step: &impl Fn(&mut C, Vec<T>),
    ) -> Result<C, Halt> {
        let mut arena = TextArena::new();
        self.partition(partition, task, &mut |mut batch| {
            if C::SHARES_TEXT {
                compact_all(&mut batch, &mut arena);
            }
            step(&mut all, batch);
            Ok(())
        })?;
        all.compact(&mut TextArena::new());
        Ok(all)
    }

    pub(crate) fn collect_folded<C: Row>(
        &self,
        zero: C,
        step: impl Fn(&mut C, Vec<T>) + Send + Sync + 'static,
    ) -> Result<Vec<C>, JobError> {
        self.context.record_code(&step);
        let rdd = self.clone();
        let result = move |p: usize, task: &TaskContext<'_>| {
            Ok(Output::of(vec![rdd.fold_partition(
                p,
                task,
                zero.clone(),
                &step,
            )?]))
        };
        self.results(&Job::new(self, Box::new(result)))
    }

    pub(crate) fn results<U: Row>(&self, job: &Job) -> Result<Vec<U>, JobError> {
        let outputs = job.submit()?;
        let mut all = Vec::new();
        for output in outputs {
            crate::plan::rdd::append(&mut all, into_values(values(output)?));
        }
        Ok(all)
    }
}

impl<T: Key> Rdd<T> {
    /// Returns the number of occurrences of each element.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn count_by_value(&self) -> Result<HashMap<T, u64>, JobError> {
        let pairs = self
            .map(|value| (value, 1u64))
            .reduce_by_key(self.num_partitions(), |a, b| a + b);
        Ok(pairs.collect()?.into_iter().collect())
    }
}

impl<K: Key, V: Row> Rdd<(K, V)> {
    /// Returns all pairs as a map. If a key has several values, one of them is kept.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn collect_as_map(&self) -> Result<HashMap<K, V>, JobError> {
        Ok(self.collect()?.into_iter().collect())
    }

    /// Returns the number of pairs per key.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn count_by_key(&self) -> Result<HashMap<K, u64>, JobError> {
        self.keys().count_by_value()
    }

    /// Returns the values of one key.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[expect(clippy::needless_pass_by_value, reason = "as in Spark")]
    pub fn lookup(&self, key: K) -> Result<Vec<V>, JobError> {
        self.with(&key)
            .filter(|key, (other, _)| other == key)
            .map(|(_, value)| value)
            .collect()
    }

    /// Combines the values of each key with `f`, and returns a map.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    #[track_caller]
    pub fn reduce_by_key_locally(
        &self,
        f: impl Fn(V, V) -> V + Send + Sync + 'static,
    ) -> Result<HashMap<K, V>, JobError> {
        self.reduce_by_key(self.num_partitions(), f)
            .collect_as_map()
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "dropping the block here leaves its values to one owner"
)]
fn values<T: Row>(block: Block) -> Result<Arc<Vec<T>>, JobError> {
    block.values().map_err(|error| JobError::Executor {
        message: error.to_string(),
    })
}
