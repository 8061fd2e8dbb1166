//! A guest's output, until it is taken.

use std::io::{self, Write};
use std::mem;
use std::sync::{Arc, Mutex, PoisonError};

/// Something that a guest gave out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Output {
    /// A frame for the network.
    Frame(Vec<u8>),
    /// Bytes that it wrote to the serial line.
    Text(Vec<u8>),
}

impl Output {
    /// The bytes, of either kind.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Frame(bytes) | Self::Text(bytes) => bytes,
        }
    }
}

/// All that the devices of one machine give out, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct OutputQueue(Arc<Mutex<Vec<Output>>>);

impl OutputQueue {
    pub(super) fn put(&self, output: Output) {
        self.with(|given| given.push(output));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.with(|given| given.is_empty())
    }

    pub(super) fn take(&self) -> Vec<Output> {
        self.with(mem::take)
    }

    fn with<T>(&self, action: impl FnOnce(&mut Vec<Output>) -> T) -> T {
        action(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The serial line's other end.
impl Write for OutputQueue {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.with(|given| match given.last_mut() {
            // It comes byte by byte.
            Some(Output::Text(text)) => text.extend(bytes),
            _ => given.push(Output::Text(bytes.to_vec())),
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
