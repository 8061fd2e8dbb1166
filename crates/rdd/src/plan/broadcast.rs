//! Broadcast variables: read-only values that are sent to each worker once.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::Row;
use crate::plan::context::{Context, ContextId};

/// A read-only value shared by all tasks, created by [`Context::broadcast_value`]. It dereferences
/// to the value.
pub struct Broadcast<T> {
    value: Arc<T>,
    /// The context that sent the value.
    pub(crate) sender: ContextId,
    /// Identifies a sent value in all processes.
    pub(crate) number: usize,
}

impl Context {
    /// Sends a value to every worker once. Any number of operators and jobs can then use it.
    ///
    /// ```
    /// # let context = rdd::Context::local(2)?;
    /// let words = context.parallelize(["to", "be", "or", "not", "to"].map(str::to_owned), 2);
    /// // The order of these keys differs in each process.
    /// let keys = Vec::from_iter(words.count_by_value()?.into_keys());
    /// let vocabulary = context.broadcast_value(keys);
    /// let numbers = words
    ///     .with(&vocabulary)
    ///     .flat_map(|vocabulary, word| vocabulary.iter().position(|known| *known == word));
    /// assert_eq!(vocabulary[numbers.collect()?[1]], "be");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[track_caller]
    pub fn broadcast_value<T: Row>(&self, value: T) -> Broadcast<T> {
        static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(0);
        let value = self.send(value);
        Broadcast {
            value: Arc::new(value),
            sender: self.id(),
            number: self.send_number::<Broadcast<T>>(NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)),
        }
    }
}

impl<T> Clone for Broadcast<T> {
    fn clone(&self) -> Self {
        Self {
            value: self.value.clone(),
            sender: self.sender,
            number: self.number,
        }
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Broadcast<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Broadcast").field(&self.value).finish()
    }
}

impl<T> Deref for Broadcast<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}
