//! Accumulators: values that tasks add to and the program reads.

use std::any::Any;
use std::cell::RefCell;
use std::slice;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use crate::data::Data;
use crate::plan::context::Context;
use crate::storage::block::{BlockError, decode, encode};
use crate::sync::locked;

/// A total over all tasks of the jobs that add to it. Each task counts once, even if it is retried
/// or recomputed; amounts added by a dataset's operators count again if another job computes them
/// again.
pub struct Accumulator<T>(Arc<Total<T>>);

struct Total<T> {
    /// Numbered by order of construction within a context.
    number: usize,
    join: Box<Join<T>>,
    value: Mutex<T>,
    /// Set when a thread that runs no task adds an amount.
    has_direct_update: AtomicBool,
}

type Join<T> = dyn Fn(&mut T, T) + Send + Sync;

impl Context {
    /// Creates a sum that starts at 0.
    pub fn counter(&self) -> Accumulator<i64> {
        self.accumulator(0, |sum, amount| *sum += amount)
    }

    /// Creates a total that starts as `zero`. `join` must not depend on the order of the amounts.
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
    pub fn accumulator<T: Data>(
        &self,
        zero: T,
        join: impl Fn(&mut T, T) + Send + Sync + 'static,
    ) -> Accumulator<T> {
        let mut known = locked(&self.accumulators().0);
        let total = Arc::new(Total {
            number: known.len(),
            join: Box::new(join),
            value: Mutex::new(zero),
            has_direct_update: AtomicBool::new(false),
        });
        known.push(Arc::downgrade(&total) as Weak<dyn Known>);
        Accumulator(total)
    }
}

impl<T: Data> Accumulator<T> {
    /// Adds an amount. In a closure that a task runs, it counts once the task is done; elsewhere,
    /// at once. A thread that a task starts must return its amounts to the task: adding there
    /// counts for every attempt, and in a worker process it fails the task.
    pub fn add(&self, amount: T) {
        TASK.with_borrow_mut(|task| match task {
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

    /// The total over all finished jobs. On threads it also includes the finished tasks of a
    /// running job that read no shuffle; others may still be rolled back.
    pub fn value(&self) -> T {
        locked(&self.0.value).clone()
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
            .field(&*locked(&self.0.value))
            .finish()
    }
}

impl<T> Total<T> {
    fn add(&self, amount: T) {
        (self.join)(&mut locked(&self.value), amount);
    }
}

/// The amounts added by one attempt, without effect until they are applied.
#[derive(Default)]
pub struct Counts(Vec<Box<dyn Part>>);

impl Counts {
    /// Adds the amounts to the accumulators. Executors must call this once per task.
    pub fn apply(self) {
        self.0.into_iter().for_each(Part::apply);
    }

    /// Encodes the amounts for the process that runs the job: see
    /// [`Job::count`](crate::Job::count).
    pub fn encode(&self) -> Vec<u8> {
        encode(&self.0.iter().map(|part| part.encode()).collect::<Vec<_>>())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn copy(&self) -> Self {
        Self(self.0.iter().map(|part| part.copy()).collect())
    }

    /// Adds the amounts to those of the task that this thread runs.
    pub(crate) fn add_to_task(self) {
        self.0.into_iter().for_each(Part::add_to_task);
    }

    fn add<T: Data>(&mut self, total: &Arc<Total<T>>, amount: T) {
        let parts = self.0.iter_mut().filter_map(|part| {
            let part: &mut dyn Any = &mut **part;
            part.downcast_mut::<Added<T>>()
        });
        match { parts }.find(|part| Arc::ptr_eq(&part.total, total)) {
            Some(part) => (total.join)(&mut part.amount, amount),
            None => self.0.push(Box::new(Added {
                total: total.clone(),
                amount,
            })),
        }
    }
}

impl std::fmt::Debug for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Counts of {} accumulators", self.0.len())
    }
}

/// The number of an accumulator, and an encoded amount for it.
type Encoded = (usize, Vec<u8>);

/// The accumulators of a context.
#[derive(Clone, Default)]
pub(crate) struct Accumulators(Arc<Mutex<Vec<Weak<dyn Known>>>>);

impl Accumulators {
    /// Whether a thread that runs no task has added an amount since the last call.
    pub(crate) fn take_direct_updates(&self) -> bool {
        let known = locked(&self.0);
        let totals = known.iter().filter_map(Weak::upgrade);
        totals.fold(false, |any, total| any | total.take_direct_update())
    }

    /// Whether all amounts are for these accumulators. Other contexts use the same numbers.
    pub(crate) fn contains_all(&self, counts: &Counts) -> bool {
        let known = locked(&self.0);
        counts.0.iter().all(|part| part.is_for_one_of(&known))
    }

    /// Adds the output of [`Counts::encode`]. Amounts for dropped accumulators are ignored.
    pub(crate) fn add(&self, counts: &[u8]) -> Result<(), BlockError> {
        let known = locked(&self.0).clone();
        for (number, amount) in decode::<Encoded>(counts)? {
            let total = known.get(number).ok_or(BlockError::OtherType)?;
            if let Some(total) = total.upgrade() {
                total.add_encoded(&amount)?;
            }
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Added<T> {
    total: Arc<Total<T>>,
    amount: T,
}

trait Part: Any + Send {
    fn apply(self: Box<Self>);
    fn add_to_task(self: Box<Self>);
    fn copy(&self) -> Box<dyn Part>;
    fn is_for_one_of(&self, known: &[Weak<dyn Known>]) -> bool;
    fn encode(&self) -> Encoded;
}

impl<T: Data> Part for Added<T> {
    fn apply(self: Box<Self>) {
        self.total.add(self.amount);
    }

    fn add_to_task(self: Box<Self>) {
        Accumulator(self.total).add(self.amount);
    }

    fn copy(&self) -> Box<dyn Part> {
        Box::new(self.clone())
    }

    fn is_for_one_of(&self, known: &[Weak<dyn Known>]) -> bool {
        let total = known.get(self.total.number);
        total.is_some_and(|total| std::ptr::addr_eq(total.as_ptr(), Arc::as_ptr(&self.total)))
    }

    fn encode(&self) -> Encoded {
        (self.total.number, encode(slice::from_ref(&self.amount)))
    }
}

trait Known: Send + Sync {
    fn take_direct_update(&self) -> bool;
    fn add_encoded(&self, amount: &[u8]) -> Result<(), BlockError>;
}

impl<T: Data> Known for Total<T> {
    fn take_direct_update(&self) -> bool {
        self.has_direct_update.swap(false, Ordering::Relaxed)
    }

    fn add_encoded(&self, amount: &[u8]) -> Result<(), BlockError> {
        decode(amount)?
            .into_iter()
            .for_each(|amount| self.add(amount));
        Ok(())
    }
}

/// Runs `f` as a task: its amounts are returned instead of added.
pub(crate) fn counted<R>(f: impl FnOnce() -> R) -> (R, Counts) {
    let outer = TASK.replace(Some(Counts::default()));
    let result = f();
    (result, TASK.replace(outer).unwrap_or_default())
}

thread_local! {
    static TASK: RefCell<Option<Counts>> = const { RefCell::new(None) };
}
