//! Bounded channels: the free space is their sender's credit.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use chandy_lamport::Envelope;

#[cfg(feature = "processes")]
use super::connection::{Incoming, Outgoing};
use crate::{Message, TaskError};

/// The end or ends of a channel in this process.
#[derive(Debug)]
pub(super) enum Pipe {
    /// A channel between two threads of this process.
    Ring(Ring),
    /// The sending end of a channel to another process.
    #[cfg(feature = "processes")]
    Outgoing(Mutex<Outgoing>),
    /// The receiving end of a channel from another process.
    #[cfg(feature = "processes")]
    Incoming(Mutex<Incoming>),
    /// A channel with neither end in this process.
    #[cfg(feature = "processes")]
    Elsewhere,
}

impl Pipe {
    pub(super) fn has_room(&self) -> bool {
        match self {
            Self::Ring(ring) => ring.has_room(),
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => lock(outgoing).has_room(),
            #[cfg(feature = "processes")]
            Self::Incoming(_) | Self::Elsewhere => false,
        }
    }

    pub(super) fn push(&self, wire: Envelope<Message>) -> Result<(), TaskError> {
        match self {
            Self::Ring(ring) => ring.push(wire),
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => lock(outgoing).push(&wire)?,
            #[cfg(feature = "processes")]
            Self::Incoming(_) | Self::Elsewhere => unreachable!("a task sends to its own outputs"),
        }
        Ok(())
    }

    pub(super) fn pop(&self) -> io::Result<Option<Envelope<Message>>> {
        match self {
            Self::Ring(ring) => Ok(ring.pop()),
            #[cfg(feature = "processes")]
            Self::Incoming(incoming) => lock(incoming).pop(),
            #[cfg(feature = "processes")]
            Self::Outgoing(_) | Self::Elsewhere => Ok(None),
        }
    }

    /// Sends queued messages; returns whether any were sent.
    pub(super) fn flush(&self) -> io::Result<bool> {
        match self {
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => lock(outgoing).flush(),
            _ => Ok(false),
        }
    }
}

#[derive(Debug)]
pub(super) struct Ring {
    queue: Mutex<VecDeque<Envelope<Message>>>,
    /// The length of the queue, readable without the lock.
    length: AtomicUsize,
    capacity: usize,
}

impl Ring {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            queue: Mutex::new(VecDeque::new()),
            length: AtomicUsize::new(0),
            capacity,
        }
    }

    fn has_room(&self) -> bool {
        // There is only one sender: until its next message, the queue can only get shorter.
        self.length.load(Ordering::Relaxed) < self.capacity
    }

    pub(super) fn push(&self, wire: Envelope<Message>) {
        let mut queue = lock(&self.queue);
        queue.push_back(wire);
        self.length.store(queue.len(), Ordering::Release);
    }

    pub(super) fn pop(&self) -> Option<Envelope<Message>> {
        if self.length.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mut queue = lock(&self.queue);
        let wire = queue.pop_front();
        self.length.store(queue.len(), Ordering::Release);
        wire
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every change leaves the data consistent, or ends the job.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
