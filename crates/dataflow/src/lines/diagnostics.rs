//! Warnings and errors about a log that is followed.

use std::fmt;
use std::panic::AssertUnwindSafe;

/// Receives warnings for the user that do not stop reading.
#[derive(Default)]
pub(super) struct Notes(Option<AssertUnwindSafe<Take>>);

type Take = Box<dyn FnMut(&str) + Send + Sync>;

impl Notes {
    pub(super) fn new(take: impl FnMut(&str) + Send + Sync + 'static) -> Self {
        Self(Some(AssertUnwindSafe(Box::new(take))))
    }

    pub(super) fn warn(&mut self, text: &str) {
        if let Some(take) = &mut self.0 {
            take(text);
        }
    }
}

impl fmt::Debug for Notes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "notes")
    }
}

/// Why a log cannot be followed: no file contains the lines that were read last. This is the source
/// of the [`std::io::Error`] in a [`TaskError::Io`](crate::TaskError::Io).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinesCut {
    offset: u64,
    packed: Option<(String, &'static str)>,
}

impl LinesCut {
    pub(super) fn new(offset: u64, packed: Option<(String, &'static str)>) -> Self {
        Self { offset, packed }
    }

    /// The byte up to which the log was read.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// A compressed file that may contain the lines, and the command that decompresses it.
    #[must_use]
    pub fn packed(&self) -> Option<(&str, &str)> {
        let packed = self.packed.as_ref();
        packed.map(|(name, unpack)| (&name[..], *unpack))
    }
}

impl fmt::Display for LinesCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read = self.offset;
        write!(
            f,
            "it was read to byte {read}, and does not have these lines any more. "
        )?;
        match self.packed() {
            Some((name, unpack)) => write!(
                f,
                "If it was rotated and packed, unpack {name}, as by `{unpack} {name}`, and those before it if that is not enough. \
                 Otherwise it "
            )?,
            None => write!(f, "It ")?,
        }
        write!(
            f,
            "was emptied or replaced: put them back, or continue with what is there by Lines::restart_when_cut"
        )
    }
}

impl std::error::Error for LinesCut {}
