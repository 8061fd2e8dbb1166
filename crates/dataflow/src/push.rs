//! Operators of one task: each passes whole batches to the next.

use chandy_lamport::SnapshotId;

use crate::body::{Captured, Emitter, Restored, State};
use crate::{Record, TaskError, Time};

/// An operator that takes records of this type.
pub trait Push<T>: Send {
    /// Processes a batch of records.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError>;

    /// Processes a watermark: no record with an earlier event time follows.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError>;

    /// Called when there are no messages and no records.
    ///
    /// # Errors
    ///
    /// Any error that stops the task.
    fn idle(&mut self, _out: &mut Emitter) -> Result<(), TaskError> {
        Ok(())
    }

    /// Adds the state of this operator and of those after it.
    ///
    /// # Errors
    ///
    /// Like [`Body::capture`](crate::Body::capture).
    fn capture(&mut self, id: SnapshotId, into: &mut Captured) -> Result<(), TaskError>;

    /// The operator's keyed state. Only the first operator of a task has any.
    fn state(&mut self) -> Option<&mut dyn State> {
        None
    }

    /// Restores the state of this operator and of those after it.
    ///
    /// # Errors
    ///
    /// Like [`Body::restore`](crate::Body::restore).
    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError>;

    /// Like [`Body::completed`](crate::Body::completed).
    ///
    /// # Errors
    ///
    /// A sink that cannot commit.
    fn completed(&mut self, id: SnapshotId) -> Result<(), TaskError>;

    /// Like [`Body::finish`](crate::Body::finish).
    ///
    /// # Errors
    ///
    /// A sink that cannot commit.
    fn finish(&mut self) -> Result<(), TaskError>;
}

/// Methods that operators forward: for those without state, and for those with keyed state in a
/// field.
macro_rules! pass_on {
    () => {
        fn watermark(
            &mut self,
            time: $crate::Time,
            out: &mut $crate::body::Emitter,
        ) -> Result<(), $crate::TaskError> {
            self.next.watermark(time, out)
        }

        fn restore(&mut self, from: &$crate::body::Restored<'_>) -> Result<(), $crate::TaskError> {
            self.next.restore(from)
        }
        $crate::push::pass_on!(between);
        $crate::push::pass_on!(ends);
    };
    (keyed: $($state:ident).+) => {
        fn state(&mut self) -> Option<&mut dyn $crate::body::State> {
            Some(&mut self.$($state).+)
        }

        fn completed(&mut self, id: chandy_lamport::SnapshotId) -> Result<(), $crate::TaskError> {
            self.$($state).+.completed(id);
            self.next.completed(id)
        }
        $crate::push::pass_on!(between);
        $crate::push::pass_on!(finish);
    };
    (between) => {
        fn idle(&mut self, out: &mut $crate::body::Emitter) -> Result<(), $crate::TaskError> {
            self.next.idle(out)
        }

        fn capture(
            &mut self,
            id: chandy_lamport::SnapshotId,
            into: &mut $crate::body::Captured,
        ) -> Result<(), $crate::TaskError> {
            self.next.capture(id, into)
        }
    };
    (ends) => {
        fn completed(&mut self, id: chandy_lamport::SnapshotId) -> Result<(), $crate::TaskError> {
            self.next.completed(id)
        }
        $crate::push::pass_on!(finish);
    };
    (finish) => {
        fn finish(&mut self) -> Result<(), $crate::TaskError> {
            self.next.finish()
        }
    };
}
pub(crate) use pass_on;

/// Maps each record to any number of records.
pub(crate) struct FlatMap<F, U> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<T: Record, U: Record, F: FnMut(T, &mut Vec<U>) + Send> Push<T> for FlatMap<F, U> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let mut made = Vec::with_capacity(records.len());
        for record in records {
            (self.f)(record, &mut made);
        }
        self.next.batch(made, out)
    }

    pass_on!();
}

/// Maps each record to one record.
pub(crate) struct Map<F, U> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<T: Record, U: Record, F: FnMut(T) -> U + Send> Push<T> for Map<F, U> {
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let made = records.into_iter().map(&mut self.f).collect();
        self.next.batch(made, out)
    }

    pass_on!();
}

/// Drops some records.
pub(crate) struct Filter<F, T> {
    pub(crate) f: F,
    pub(crate) next: Box<dyn Push<T>>,
}

impl<T: Record, F: FnMut(&T) -> bool + Send> Push<T> for Filter<F, T> {
    fn batch(&mut self, mut records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        records.retain(&mut self.f);
        self.next.batch(records, out)
    }

    pass_on!();
}

/// Sends some records to separate tasks.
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
        let (mut here, mut there) = (Vec::with_capacity(records.len()), Vec::new());
        for record in records {
            (self.f)(record, &mut here, &mut there);
        }
        self.side.batch(there, out)?;
        self.next.batch(here, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.side.watermark(time, out)?;
        self.next.watermark(time, out)
    }

    fn idle(&mut self, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.idle(out)
    }

    // The side output is a channel, which has no state.
    fn capture(&mut self, id: SnapshotId, into: &mut Captured) -> Result<(), TaskError> {
        self.next.capture(id, into)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        self.next.restore(from)
    }

    pass_on!(ends);
}
