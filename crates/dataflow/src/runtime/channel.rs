//! Bounded channels between tasks, which provide backpressure.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use chandy_lamport::Envelope;
use parking_lot::Mutex;

#[cfg(feature = "processes")]
use super::connection::{Incoming, Outgoing};
use crate::TaskError;
use crate::body::message::Message;

/// The part of a channel that lives in this process.
#[derive(Debug)]
pub(super) enum Endpoint {
    /// A channel between two threads of this process.
    BoundedQueue(BoundedQueue),
    /// The sending end of a channel to another process.
    #[cfg(feature = "processes")]
    Outgoing(Mutex<Outgoing>),
    /// The receiving end of a channel from another process.
    #[cfg(feature = "processes")]
    Incoming(Mutex<Incoming>),
    /// A channel with neither end in this process.
    #[cfg(feature = "processes")]
    Remote,
}

impl Endpoint {
    pub(super) fn has_capacity(&self) -> bool {
        match self {
            Self::BoundedQueue(local_channel) => local_channel.has_capacity(),
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => outgoing.lock().has_capacity(),
            #[cfg(feature = "processes")]
            Self::Incoming(_) | Self::Remote => false,
        }
    }

    /// Returns the number of envelopes that will arrive. If it is more than 1, none is sent before
    /// the next [`flush`](Self::flush).
    pub(super) fn push(&self, envelope: Envelope<Message>) -> Result<u64, TaskError> {
        match self {
            Self::BoundedQueue(local_channel) => {
                local_channel.push(envelope);
                Ok(1)
            }
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => outgoing.lock().push(envelope),
            #[cfg(feature = "processes")]
            Self::Incoming(_) | Self::Remote => unreachable!("a task sends to its own outputs"),
        }
    }

    pub(super) fn pop(&self) -> io::Result<Option<Envelope<Message>>> {
        match self {
            Self::BoundedQueue(local_channel) => Ok(local_channel.pop()),
            #[cfg(feature = "processes")]
            Self::Incoming(incoming) => incoming.lock().pop(),
            #[cfg(feature = "processes")]
            Self::Outgoing(_) | Self::Remote => Ok(None),
        }
    }

    /// Sends queued messages. Returns whether any were sent.
    pub(super) fn flush(&self) -> io::Result<bool> {
        match self {
            #[cfg(feature = "processes")]
            Self::Outgoing(outgoing) => outgoing.lock().flush(),
            _ => Ok(false),
        }
    }
}

#[derive(Debug)]
pub(super) struct BoundedQueue<T = Envelope<Message>> {
    queue: Mutex<VecDeque<T>>,
    /// The length of the queue, readable without the lock.
    length: AtomicUsize,
    capacity: usize,
}

impl<T> BoundedQueue<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            queue: Mutex::new(VecDeque::new()),
            length: AtomicUsize::new(0),
            capacity,
        }
    }

    fn has_capacity(&self) -> bool {
        // The channel has a single sender, so the queue can only shrink between this check and the
        // next push.
        self.length.load(Ordering::Relaxed) < self.capacity
    }

    pub(super) fn push(&self, element: T) {
        let mut queue = self.queue.lock();
        queue.push_back(element);
        self.length.store(queue.len(), Ordering::Release);
    }

    pub(super) fn pop(&self) -> Option<T> {
        if self.length.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mut queue = self.queue.lock();
        let element = queue.pop_front();
        self.length.store(queue.len(), Ordering::Release);
        element
    }
}

pub(super) fn connection_error(error: io::Error) -> TaskError {
    let cause = match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            io::Error::new(error.kind(), "it has closed the connection. Read its error")
        }
        _ => error,
    };
    TaskError::io("communicating with another process")(cause)
}
