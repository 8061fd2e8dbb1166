//! Buffers output until the primary may release it, or until the backup knows that it was released.

use std::collections::VecDeque;

use crate::backup::Backup;
use crate::primary::Primary;

/// A queue of a machine's output. Each entry stores the number of events that the log had when the
/// output was produced, including the output's own [`Event::Output`](crate::Event::Output).
///
/// Both replicas have an outbox. The backup produces the same output as the primary, and keeps it
/// until the primary reports that it was released.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Outbox<T> {
    waiting: VecDeque<(u64, T)>,
    left: u64,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            left: 0,
        }
    }
}

impl<T> Outbox<T> {
    /// Adds output that the machine made when the log had `events` events.
    pub fn put(&mut self, events: u64, output: T) {
        self.waiting.push_back((events, output));
    }

    /// Removes and returns the next output that may be released now. The caller must release it.
    pub fn take(&mut self, primary: &Primary) -> Option<T> {
        let (events, _) = self.waiting.front()?;
        if !primary.may_leave(*events) {
            return None;
        }
        let (events, output) = self.waiting.pop_front()?;
        self.left = events;
        Some(output)
    }

    /// Returns the event number up to which all output has been released. Send it to the backup,
    /// which passes it to [`Backup::left`].
    #[must_use]
    pub fn left(&self) -> u64 {
        match self.waiting.front() {
            // Report only up to the previous event, because more output from this event is still
            // waiting.
            Some((events, _)) => self.left.min(events.saturating_sub(1)),
            None => self.left,
        }
    }

    /// Drops output that the backup need not keep.
    pub fn forget(&mut self, backup: &Backup) {
        while self
            .waiting
            .front()
            .is_some_and(|(events, _)| !backup.must_keep(*events))
        {
            self.waiting.pop_front();
        }
    }

    /// Number of pending outputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether there is no pending output.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}
