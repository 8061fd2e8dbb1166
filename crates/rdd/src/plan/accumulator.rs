//! Accumulators: values that tasks add to and the program reads.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::Row;
use crate::plan::context::Context;
use crate::storage::block::{BlockError, decode, encode};

/// A shared variable that tasks add to and the driver reads: see [`Context::accumulator`].
///
/// Each task's updates count once, even if it is retried, and so do those of a persisted partition.
/// Updates made in a transformation count again if another job recomputes it.
///
/// After an action has failed, the total has the updates of the tasks that had finished, and of the
/// partitions that it has computed for `persist`.
pub struct Accumulator<T>(Arc<AccumulatorState<T>>);

struct AccumulatorState<T> {
    /// The accumulator's index within its context, in order of construction.
    number: usize,
    merge: Box<MergeFn<T>>,
    value: Mutex<T>,
    /// Set when the accumulator is updated from a thread that is not running a task.
    has_direct_update: AtomicBool,
}

type MergeFn<T> = dyn Fn(&mut T, T) + Send + Sync;

impl Context {
    /// Creates an accumulator that sums integers, starting at 0.
    pub fn counter(&self) -> Accumulator<i64> {
        self.accumulator(0, |sum, amount| *sum += amount)
    }

    /// Creates an accumulator with the initial value `zero`. The result of `merge` must not depend
    /// on the order of updates.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let longest = context.accumulator(String::new(), |longest, word: String| {
    ///     if (word.len(), &word) > (longest.len(), longest) {
    ///         *longest = word;
    ///     }
    /// });
    /// let words = context.parallelize(["to", "be", "or", "not"].map(str::to_owned), 2);
    /// words.with(&longest).foreach(|longest, word| longest.add(word))?;
    /// assert_eq!(longest.value(), "not");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[track_caller]
    pub fn accumulator<T: Row>(
        &self,
        zero: T,
        merge: impl Fn(&mut T, T) + Send + Sync + 'static,
    ) -> Accumulator<T> {
        self.admit(&merge);
        let mut registered = self.accumulators().0.lock();
        let total = Arc::new(AccumulatorState {
            number: registered.len(),
            merge: Box::new(merge),
            value: Mutex::new(zero),
            has_direct_update: AtomicBool::new(false),
        });
        registered.push(Arc::downgrade(&total) as Weak<dyn AnyAccumulator>);
        Accumulator(total)
    }
}

impl<T: Row> Accumulator<T> {
    /// Adds `amount` to the accumulator.
    ///
    /// Inside a task, the update takes effect after the task has succeeded. Elsewhere it takes
    /// effect immediately.
    ///
    /// Do not call this from a thread that a task has spawned. Return the amount to the task
    /// instead. An update from such a thread is counted again on every attempt, and in a worker
    /// process it fails the task.
    pub fn add(&self, mut amount: T) {
        amount.compact(&mut rdd_types::TextArena::new());
        TASK_UPDATES.with_borrow_mut(|task| match task {
            Some(counts) => counts.add(&self.0, amount),
            None => {
                self.0.has_direct_update.store(true, Ordering::Relaxed);
                self.0.add(amount);
            }
        });
    }

    pub(crate) fn number(&self) -> usize {
        self.0.number
    }

    /// Returns the total over all finished jobs.
    ///
    /// With the thread executor, the total also includes the finished tasks of a running job,
    /// unless they read a shuffle and could therefore still be rolled back.
    pub fn value(&self) -> T {
        self.0.value.lock().clone()
    }
}

impl<T> Clone for Accumulator<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Accumulator<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Accumulator")
            .field(&*self.0.value.lock())
            .finish()
    }
}

impl<T> AccumulatorState<T> {
    fn add(&self, amount: T) {
        (self.merge)(&mut self.value.lock(), amount);
    }
}

/// The accumulator updates of one task attempt. They have no effect until they are applied.
#[derive(Default)]
pub struct TaskUpdates(Vec<Box<dyn AnyUpdate>>);

impl TaskUpdates {
    /// Adds the amounts to the accumulators. Executors must call this once per task.
    pub(crate) fn apply(self) {
        self.0.into_iter().for_each(AnyUpdate::apply);
    }

    /// Encodes the updates for the driver: see
    /// [`Job::apply_updates`](crate::internal::runner::Job::apply_updates).
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(
            &self
                .0
                .iter()
                .map(|update| update.encode())
                .collect::<Vec<_>>(),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn copy(&self) -> Self {
        Self(self.0.iter().map(|update| update.copy()).collect())
    }

    /// Lets the task that is running on this thread report these updates of a persisted partition.
    pub(crate) fn add_to_task(self, usage: Usage, counted: &CountedPartitions) {
        let shared = Box::new(PartitionUpdates {
            usage,
            counted: counted.clone(),
            updates: self,
        });
        TASK_UPDATES.with_borrow_mut(|task| {
            if let Some(task) = task {
                task.0.push(shared);
            }
        });
    }

    fn add<T: Row>(&mut self, total: &Arc<AccumulatorState<T>>, amount: T) {
        let updates = self.0.iter_mut().filter_map(|update| {
            let update: &mut dyn Any = &mut **update;
            update.downcast_mut::<Update<T>>()
        });
        match { updates }.find(|update| Arc::ptr_eq(&update.total, total)) {
            Some(update) => (total.merge)(&mut update.amount, amount),
            None => self.0.push(Box::new(Update {
                total: total.clone(),
                amount,
            })),
        }
    }
}

impl std::fmt::Debug for TaskUpdates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Counts of {} accumulators", self.0.len())
    }
}

/// An accumulator's index and the encoded amount to add to it.
type EncodedUpdate = (usize, Vec<u8>);
/// Takes the place of that index for [`PartitionUpdates`].
const OF_PARTITION: usize = usize::MAX;

/// A persisted dataset's number, and one of its partitions.
type PartitionKey = (u64, usize);
/// A stage's number, and one of its partitions.
type TaskKey = (usize, usize);
/// A persisted partition, and a task that has used it.
pub(crate) type Usage = (PartitionKey, TaskKey);

/// For each persisted partition of a job, the task whose report of its updates counts.
#[derive(Clone, Default)]
pub(crate) struct CountedPartitions(Arc<Mutex<BTreeMap<PartitionKey, TaskKey>>>);

impl CountedPartitions {
    /// Only the first task counts. It reports again only if an executor runs the job again.
    fn counts(&self, (partition, task): Usage) -> bool {
        *self.0.lock().entry(partition).or_insert(task) == task
    }

    pub(crate) fn contains(&self, partition: PartitionKey) -> bool {
        self.0.lock().contains_key(&partition)
    }
}

/// The accumulators of a context.
#[derive(Clone, Default)]
pub(crate) struct Accumulators(Arc<Mutex<Vec<Weak<dyn AnyAccumulator>>>>);

impl Accumulators {
    /// Returns whether any accumulator was updated from outside a task's thread since the last
    /// call.
    pub(crate) fn take_direct_updates(&self) -> bool {
        let registered = self.0.lock();
        let totals = registered.iter().filter_map(Weak::upgrade);
        totals.fold(false, |any, total| any | total.take_direct_update())
    }

    /// Returns whether all updates target accumulators of this context. This compares addresses,
    /// because other contexts use the same indexes.
    pub(crate) fn contains_all(&self, counts: &TaskUpdates) -> bool {
        let registered = self.0.lock();
        counts
            .0
            .iter()
            .all(|update| update.is_for_one_of(&registered))
    }

    /// Reverses [`TaskUpdates::encode`], except for the amounts of dropped accumulators.
    pub(crate) fn decode(
        &self,
        counts: &[u8],
        counted: &CountedPartitions,
    ) -> Result<TaskUpdates, BlockError> {
        let registered = self.0.lock().clone();
        let mut updates = TaskUpdates::default();
        for (number, amount) in decode::<EncodedUpdate>(counts)? {
            if number == OF_PARTITION {
                for (usage, bytes) in decode::<(Usage, Vec<u8>)>(&amount)? {
                    updates.0.push(Box::new(PartitionUpdates {
                        usage,
                        counted: counted.clone(),
                        updates: self.decode(&bytes, counted)?,
                    }));
                }
                continue;
            }
            let total = registered.get(number).ok_or(BlockError::OtherType)?;
            if let Some(total) = total.upgrade() {
                total.decode_into(&amount, &mut updates)?;
            }
        }
        Ok(updates)
    }
}

#[derive(Clone)]
struct Update<T> {
    total: Arc<AccumulatorState<T>>,
    amount: T,
}

trait AnyUpdate: Any + Send {
    fn apply(self: Box<Self>);
    fn copy(&self) -> Box<dyn AnyUpdate>;
    fn is_for_one_of(&self, registered: &[Weak<dyn AnyAccumulator>]) -> bool;
    fn encode(&self) -> EncodedUpdate;
}

impl<T: Row> AnyUpdate for Update<T> {
    fn apply(self: Box<Self>) {
        self.total.add(self.amount);
    }

    fn copy(&self) -> Box<dyn AnyUpdate> {
        Box::new(self.clone())
    }

    fn is_for_one_of(&self, registered: &[Weak<dyn AnyAccumulator>]) -> bool {
        let total = registered.get(self.total.number);
        total.is_some_and(|total| std::ptr::addr_eq(total.as_ptr(), Arc::as_ptr(&self.total)))
    }

    fn encode(&self) -> EncodedUpdate {
        (self.total.number, encode(slice::from_ref(&self.amount)))
    }
}

/// The updates of a persisted partition, as one of the tasks that have used it reports them.
struct PartitionUpdates {
    usage: Usage,
    counted: CountedPartitions,
    updates: TaskUpdates,
}

impl AnyUpdate for PartitionUpdates {
    fn apply(self: Box<Self>) {
        if self.counted.counts(self.usage) {
            self.updates.apply();
        }
    }

    fn copy(&self) -> Box<dyn AnyUpdate> {
        Box::new(Self {
            usage: self.usage,
            counted: self.counted.clone(),
            updates: self.updates.copy(),
        })
    }

    fn is_for_one_of(&self, registered: &[Weak<dyn AnyAccumulator>]) -> bool {
        let mut updates = self.updates.0.iter();
        updates.all(|update| update.is_for_one_of(registered))
    }

    fn encode(&self) -> EncodedUpdate {
        (OF_PARTITION, encode(&[(self.usage, self.updates.encode())]))
    }
}

trait AnyAccumulator: Send + Sync {
    fn take_direct_update(&self) -> bool;
    fn decode_into(
        self: Arc<Self>,
        amount: &[u8],
        updates: &mut TaskUpdates,
    ) -> Result<(), BlockError>;
}

impl<T: Row> AnyAccumulator for AccumulatorState<T> {
    fn take_direct_update(&self) -> bool {
        self.has_direct_update.swap(false, Ordering::Relaxed)
    }

    fn decode_into(
        self: Arc<Self>,
        amount: &[u8],
        updates: &mut TaskUpdates,
    ) -> Result<(), BlockError> {
        for amount in decode(amount)? {
            updates.add(&self, amount);
        }
        Ok(())
    }
}

/// Runs `f`, and returns its accumulator updates instead of applying them.
pub(crate) fn capture_updates<R>(f: impl FnOnce() -> R) -> (R, TaskUpdates) {
    let outer = TASK_UPDATES.replace(Some(TaskUpdates::default()));
    let result = f();
    (result, TASK_UPDATES.replace(outer).unwrap_or_default())
}

thread_local! {
    static TASK_UPDATES: RefCell<Option<TaskUpdates>> = const { RefCell::new(None) };
}
