//! Deprecated aliases for items that have been renamed or moved.

use std::hash::Hash;
use std::ops::RangeInclusive;

use chandy_lamport::Channel;

use crate::task::Task;
use crate::{Job, Joined, KeyedStream, Record, Stream, TaskError, Time};

// Deprecation warnings do not work on re-exports, so old names are type aliases where possible. The
// others have to be re-exports: a type alias cannot stand for a trait or be used in
// `use Enum::Variant`, and an alias with the same name as its target would make two glob imports
// ambiguous.
pub(crate) mod root {
    #[deprecated(since = "0.1.1", note = "use `MemoryOutput`")]
    #[doc(hidden)]
    pub type Shared = crate::MemoryOutput;
    #[deprecated(since = "0.1.1", note = "use `TimingCounters`")]
    #[doc(hidden)]
    pub type LeftOut = crate::TimingCounters;
    /// Deprecated: use `lines::ByteLines`.
    #[cfg(feature = "files")]
    #[doc(hidden)]
    pub use crate::lines::ByteLines;
    #[cfg(feature = "files")]
    #[deprecated(since = "0.1.1", note = "use `lines::LogTruncated`")]
    #[doc(hidden)]
    pub type LinesCut = crate::lines::LogTruncated;
    /// Deprecated: use `operator::Batch`.
    #[doc(hidden)]
    pub use crate::operator::Batch;
    /// Deprecated: use `operator::Body`.
    #[doc(hidden)]
    pub use crate::operator::Body;
    #[deprecated(since = "0.1.1", note = "use `operator::CapturedState`")]
    #[doc(hidden)]
    pub type Captured = crate::operator::CapturedState;
    /// Deprecated: use `operator::Emitter`.
    #[doc(hidden)]
    pub use crate::operator::Emitter;
    /// Deprecated: use `operator::KeyedState`.
    #[doc(hidden)]
    pub use crate::operator::KeyedState as State;
    /// Deprecated: use `operator::Message`.
    #[doc(hidden)]
    pub use crate::operator::Message;
    /// Deprecated: use `operator::Ports`.
    #[doc(hidden)]
    pub use crate::operator::Ports;
    /// Deprecated: use `operator::Push`.
    #[doc(hidden)]
    pub use crate::operator::Push;
    #[deprecated(since = "0.1.1", note = "use `operator::ReadStateFile`")]
    #[doc(hidden)]
    pub type Read<'a> = crate::operator::ReadStateFile<'a>;
    #[deprecated(since = "0.1.1", note = "use `operator::RestoredState`")]
    #[doc(hidden)]
    pub type Restored<'a> = crate::operator::RestoredState<'a>;
    #[deprecated(since = "0.1.1", note = "use `operator::StateFiles`")]
    #[doc(hidden)]
    pub type Files = crate::operator::StateFiles;
    #[deprecated(since = "0.1.1", note = "use `operator::StateSnapshot`")]
    #[doc(hidden)]
    pub type Written = crate::operator::StateSnapshot;
    #[deprecated(since = "0.1.1", note = "use `operator::TaskInfo`")]
    #[doc(hidden)]
    pub type Place = crate::operator::TaskInfo;
    /// Deprecated: use `skew::HeavyKeys`.
    #[doc(hidden)]
    pub use crate::skew::HeavyKeys;
    #[deprecated(since = "0.1.1", note = "use `skew::KeyFrequency`")]
    #[doc(hidden)]
    pub type Weight = crate::skew::KeyFrequency;
    /// Deprecated: use `task::Capture`.
    #[doc(hidden)]
    pub use crate::task::Capture;
    /// Deprecated: use `task::PersistError`.
    #[doc(hidden)]
    pub use crate::task::PersistError;
    /// Deprecated: use `task::Persister`.
    #[doc(hidden)]
    pub use crate::task::Persister;
    /// Deprecated: use `task::Task`.
    #[doc(hidden)]
    pub use crate::task::Task;
    /// Deprecated: use `task::TaskEvent`.
    #[doc(hidden)]
    pub use crate::task::TaskEvent;
    #[deprecated(since = "0.1.1", note = "use `task::create_tasks`")]
    #[doc(hidden)]
    pub fn tasks<S: chandy_lamport::Storage>(
        job: &crate::Job,
        options: &chandy_lamport::Options,
        schedule: &chandy_lamport::Schedule,
        snapshot: Option<(&S, &chandy_lamport::Manifest)>,
    ) -> Result<Vec<Task>, crate::TaskError> {
        crate::task::create_tasks(job, options, schedule, snapshot)
    }
}

impl Job {
    #[deprecated(since = "0.1.1", note = "use `allow_fresh_start`")]
    #[doc(hidden)]
    #[must_use]
    pub fn start_anew(self) -> Self {
        self.allow_fresh_start()
    }

    #[deprecated(since = "0.1.1", note = "use `discard_state`")]
    #[doc(hidden)]
    #[must_use]
    pub fn leave_out(self, operator: &str) -> Self {
        self.discard_state(operator)
    }
}

impl Task {
    #[deprecated(since = "0.1.1", note = "use `has_capacity`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_room(&self, from: Channel, capacity: usize) -> bool {
        self.has_capacity(from, capacity)
    }

    #[deprecated(since = "0.1.1", note = "use `is_reading`")]
    #[doc(hidden)]
    #[must_use]
    pub fn reads(&self) -> bool {
        self.is_reading()
    }

    #[deprecated(since = "0.1.1", note = "use `read_replicated`")]
    #[doc(hidden)]
    pub fn read_as(
        &mut self,
        now: Time,
        agreed: Option<usize>,
    ) -> Result<Option<usize>, TaskError> {
        self.read_replicated(now, agreed)
    }

    #[deprecated(since = "0.1.1", note = "use `commit_remaining`")]
    #[doc(hidden)]
    pub fn commit_rest(&mut self) -> Result<(), TaskError> {
        self.commit_remaining()
    }

    #[deprecated(since = "0.1.1", note = "use `process_input`")]
    #[doc(hidden)]
    pub fn take_from(&mut self, now: Time, from: Channel) -> Result<bool, TaskError> {
        self.process_input(now, from)
    }
}

impl<K, T, G> KeyedStream<T, G>
where
    K: Record + Hash + Eq + std::fmt::Debug,
    T: Record,
    G: Fn(&T) -> K + Clone + Send + Sync + 'static,
{
    #[deprecated(since = "0.1.1", note = "use `outer_join`")]
    #[doc(hidden)]
    #[must_use]
    pub fn join_or_alone<R, H>(
        self,
        name: &str,
        tasks: u32,
        other: KeyedStream<R, H>,
        within: RangeInclusive<i64>,
        times: (
            impl Fn(&T) -> Time + Clone + Send + Sync + 'static,
            impl Fn(&R) -> Time + Clone + Send + Sync + 'static,
        ),
    ) -> Stream<Joined<T, R>>
    where
        K: Ord,
        T: std::fmt::Debug,
        R: Record + std::fmt::Debug,
        H: Fn(&R) -> K + Clone + Send + Sync + 'static,
    {
        self.outer_join(name, tasks, other, within, times)
    }
}

#[cfg(feature = "files")]
impl crate::Lines {
    #[deprecated(since = "0.1.1", note = "use `available_now`")]
    #[doc(hidden)]
    #[must_use]
    pub fn so_far(path: &std::path::Path) -> Self {
        Self::available_now(path)
    }

    #[deprecated(since = "0.1.1", note = "use `on_warning`")]
    #[doc(hidden)]
    #[must_use]
    pub fn on_note(self, callback: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        self.on_warning(callback)
    }

    #[deprecated(since = "0.1.1", note = "use `restart_on_truncation`")]
    #[doc(hidden)]
    #[must_use]
    pub fn restart_when_cut(self) -> Self {
        self.restart_on_truncation()
    }
}

#[cfg(feature = "files")]
impl crate::lines::LogTruncated {
    #[deprecated(since = "0.1.1", note = "use `compressed_file`")]
    #[doc(hidden)]
    #[must_use]
    pub fn packed(&self) -> Option<(&str, &str)> {
        self.compressed_file()
    }
}

#[cfg(feature = "kafka")]
impl<T, F: FnMut(&rdkafka::message::BorrowedMessage<'_>) -> T> crate::KafkaTopic<F> {
    #[deprecated(since = "0.1.1", note = "use `available_now`")]
    #[doc(hidden)]
    pub fn so_far(config: &rdkafka::ClientConfig, topic: &str, decode: F) -> Self {
        Self::available_now(config, topic, decode)
    }
}
