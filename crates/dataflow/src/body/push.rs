//! The operators within a task. Each operator pushes whole batches to the next.

use chandy_lamport::SnapshotId;

use crate::body::{CapturedState, Emitter, KeyedState, RestoredState};
use crate::{Record, TaskError, Time};

/// An operator that consumes records of type `T`.
pub trait Push<T>: Send {
    /// Processes a batch of records.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError>;

    /// Processes a watermark: no record with an earlier event time follows.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError>;

    /// Called when the task has no input to process.
    ///
    /// # Errors
    ///
    /// Fails if an operator, source or sink fails. The task cannot continue afterwards.
    fn idle(&mut self, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    /// Called when the task's source, or its last input that is not a back edge, has ended. Unlike
    /// the last watermark, this also happens if the job [pauses](crate::Job::pause_at_end).
    fn input_ended(&mut self) {}

    /// Captures the state of this operator and the rest of the chain in `into`.
    ///
    /// # Errors
    ///
    /// Like [`Body::capture`](crate::operator::Body::capture).
    fn capture(&mut self, id: SnapshotId, into: &mut CapturedState) -> Result<(), TaskError>;

    /// Returns the operator's keyed state. Only the first operator of a task has any.
    fn state(&mut self) -> Option<&mut dyn KeyedState> {
        None
    }

    /// Restores the state of this operator and the rest of the chain.
    ///
    /// # Errors
    ///
    /// Like [`Body::restore`](crate::operator::Body::restore).
    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError>;

    /// Like [`Body::completed`](crate::operator::Body::completed).
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError>;

    /// Like [`Body::finish`](crate::operator::Body::finish).
    ///
    /// # Errors
    ///
    /// Fails if a sink cannot commit its output.
    fn finish(&mut self) -> Result<(), TaskError>;
}

/// Implements methods of [`Push`] by delegating to `self.next`. The `keyed:` form also exposes the
/// keyed state in the given field.
macro_rules! delegate_to_next {
    () => {
        fn watermark(
            &mut self,
            time: $crate::Time,
            out: &mut $crate::body::Emitter,
        ) -> Result<(), $crate::TaskError> {
            self.next.watermark(time, out)
        }

        fn restore(&mut self, from: &$crate::body::RestoredState<'_>) -> Result<(), $crate::TaskError> {
            self.next.restore(from)
        }
        $crate::body::push::delegate_to_next!(between);
        $crate::body::push::delegate_to_next!(ends);
    };
    (keyed: $($state:ident).+) => {
        fn state(&mut self) -> Option<&mut dyn $crate::body::KeyedState> {
            Some(&mut self.$($state).+)
        }

        fn completed(&mut self, id: chandy_lamport::SnapshotId) -> Result<(), $crate::TaskError> {
            self.$($state).+.completed(id);
            self.next.completed(id)
        }
        $crate::body::push::delegate_to_next!(between);
        $crate::body::push::delegate_to_next!(finish);
    };
    (between) => {
        fn idle(&mut self, out: &mut $crate::body::Emitter) -> Result<(), $crate::TaskError> {
            self.next.idle(out)
        }

        fn capture(
            &mut self,
            id: chandy_lamport::SnapshotId,
            into: &mut $crate::body::CapturedState,
        ) -> Result<(), $crate::TaskError> {
            self.next.capture(id, into)
        }
    };
    (ends) => {
        fn completed(&mut self, id: chandy_lamport::SnapshotId) -> Result<(), $crate::TaskError> {
            self.next.completed(id)
        }
        $crate::body::push::delegate_to_next!(finish);
    };
    (finish) => {
        fn input_ended(&mut self) {
            self.next.input_ended();
        }

        fn finish(&mut self) -> Result<(), $crate::TaskError> {
            self.next.finish()
        }
    };
}
pub(crate) use delegate_to_next;

/// Maps each record to any number of records.
pub(crate) struct FlatMap<F, U> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<T: Record, U: Record, F: FnMut(T, &mut Vec<U>) + Send> Push<T> for FlatMap<F, U> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let mut results = Vec::with_capacity(records.len());
        for record in records {
            (self.f)(record, &mut results);
        }
        self.next.batch(results, out)
    }

    delegate_to_next!();
}

/// Maps each record to one record.
pub(crate) struct Map<F, U> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<T: Record, U: Record, F: FnMut(T) -> U + Send> Push<T> for Map<F, U> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let results = records.into_iter().map(&mut self.f).collect();
        self.next.batch(results, out)
    }

    delegate_to_next!();
}

/// Keeps the records that match a predicate.
pub(crate) struct Filter<F, T> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<T>>,
}

impl<T: Record, F: FnMut(&T) -> bool + Send> Push<T> for Filter<F, T> {
    fn batch(&mut self, mut records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        records.retain(&mut self.f);
        self.next.batch(records, out)
    }

    delegate_to_next!();
}

/// Splits records between the main output and a side output.
pub(crate) struct Fork<F, A, B> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<A>>,
    pub(crate) side: Box<dyn Push<B>>,
}

impl<T, A, B, F> Push<T> for Fork<F, A, B>
where
    T: Record,
    A: Record,
    B: Record,
    F: FnMut(T, &mut Vec<A>, &mut Vec<B>) + Send,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let (mut main_records, mut side_records) = (Vec::with_capacity(records.len()), Vec::new());
        for record in records {
            (self.f)(record, &mut main_records, &mut side_records);
        }
        self.side.batch(side_records, out)?;
        self.next.batch(main_records, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.side.watermark(time, out)?;
        self.next.watermark(time, out)
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.idle(out)
    }

    // Capture only the main output's chain. The side output is a channel, which has no state.
    fn capture(&mut self, id: SnapshotId, into: &mut CapturedState) -> Result<(), TaskError> {
        self.next.capture(id, into)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.next.restore(from)
    }

    delegate_to_next!(ends);
}
