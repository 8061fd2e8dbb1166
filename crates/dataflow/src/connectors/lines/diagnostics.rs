//! Warnings and errors about a log that is followed.

use std::fmt;
use std::panic::AssertUnwindSafe;

/// An optional callback for non-fatal warnings.
#[derive(Default)]
pub(super) struct WarningHandler(Option<AssertUnwindSafe<Callback>>);

type Callback = Box<dyn FnMut(&str) + Send + Sync>;

impl WarningHandler {
    pub(super) fn new(callback: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        Self(Some(AssertUnwindSafe(Box::new(callback))))
    }

    pub(super) fn warn(&mut self, text: &str) {
        if let Some(callback) = &mut self.0 {
            callback(text);
        }
    }
}

impl fmt::Debug for WarningHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "notes")
    }
}

/// The error returned when a log cannot be followed because no file contains the most recently read
/// lines. It is wrapped in the [`std::io::Error`] of a [`TaskError::Io`](crate::TaskError::Io).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogTruncated {
    offset: u64,
    compressed: Option<(String, &'static str)>,
}

impl LogTruncated {
    pub(super) fn new(offset: u64, compressed: Option<(String, &'static str)>) -> Self {
        Self { offset, compressed }
    }

    /// Returns the byte offset up to which the log had been read.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns a compressed file that may contain the lines, and the command that decompresses it.
    #[must_use]
    pub fn compressed_file(&self) -> Option<(&str, &str)> {
        let compressed = self.compressed.as_ref();
        compressed.map(|(name, command)| (&name[..], *command))
    }
}

impl fmt::Display for LogTruncated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read = self.offset;
        write!(
            f,
            "it was read to byte {read}, and does not have these lines any more. "
        )?;
        match self.compressed_file() {
            Some((name, command)) => write!(
                f,
                "If it was rotated and compressed, unpack {name} with `{command} {name}`, and \
                 those before it if that is not enough. Otherwise it "
            )?,
            None => write!(f, "It ")?,
        }
        write!(
            f,
            "was emptied or replaced: restore the file, or read its new contents with \
             Lines::restart_on_truncation"
        )
    }
}

impl std::error::Error for LogTruncated {}
