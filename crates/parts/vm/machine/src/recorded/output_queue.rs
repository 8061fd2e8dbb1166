//! Buffered output of a replicated guest.

use std::io::{self, Write};
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;

/// Externally visible guest output.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Output {
    /// A frame for the network.
    Frame(Vec<u8>),
    /// Bytes written to the serial console.
    Text(Vec<u8>),
}

impl Output {
    /// The bytes of the frame or text.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Frame(bytes) | Self::Text(bytes) => bytes,
        }
    }
}

/// An ordered queue of one machine's output.
#[derive(Clone, Debug, Default)]
pub(super) struct OutputQueue(Arc<Mutex<Vec<Output>>>);

impl OutputQueue {
    pub(super) fn push(&self, output: Output) {
        self.with_locked_queue(|given| given.push(output));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.with_locked_queue(|given| given.is_empty())
    }

    pub(super) fn take(&self) -> Vec<Output> {
        self.with_locked_queue(mem::take)
    }

    fn with_locked_queue<T>(&self, action: impl FnOnce(&mut Vec<Output>) -> T) -> T {
        action(&mut self.0.lock())
    }
}

/// The serial console's backend.
impl Write for OutputQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.with_locked_queue(|given| match given.last_mut() {
            // Coalesce the UART's single-byte writes.
            Some(Output::Text(text)) => text.extend(bytes),
            _ => given.push(Output::Text(bytes.to_vec())),
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
