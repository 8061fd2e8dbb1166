//! Released names that have successors.

use crate::{Broadcast, Context};

#[cfg(any(feature = "threads", feature = "processes"))]
#[deprecated(since = "0.1.0", note = "renamed to `RunCounters`")]
#[doc(hidden)]
pub type RunCounts = crate::RunCounters;

impl Context {
    #[deprecated(
        since = "0.1.0",
        note = "each worker process keeps its own value: use `broadcast_value`, which sends it"
    )]
    #[doc(hidden)]
    pub fn broadcast<T>(&self, value: T) -> Broadcast<T> {
        Broadcast::unsent(value)
    }
}

#[deprecated(since = "0.1.0", note = "renamed to `SharedPartitioner`")]
#[doc(hidden)]
pub type Parts<K> = crate::SharedPartitioner<K>;
