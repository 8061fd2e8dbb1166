//! The batches in which entries are sent, written and applied.

use alloc::vec::Vec;
use core::fmt;
use core::ops::Deref;
use core::slice;

use smallvec::SmallVec;

use crate::Entry;

/// A batch of entries, which dereferences to a slice. A single entry, as is usual under light load,
/// needs no allocation.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Entries(pub(crate) SmallVec<Entry, 1>);

impl Entries {
    /// Keeps at most the first `len` entries.
    pub fn truncate(&mut self, len: usize) {
        self.0.truncate(len);
    }
}

impl Deref for Entries {
    type Target = [Entry];

    #[inline]
    fn deref(&self) -> &[Entry] {
        &self.0
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<const N: usize> From<[Entry; N]> for Entries {
    fn from(entries: [Entry; N]) -> Self {
        Self(entries.into())
    }
}

impl From<Vec<Entry>> for Entries {
    #[inline]
    fn from(entries: Vec<Entry>) -> Self {
        Self(entries.into())
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl Extend<Entry> for Entries {
    fn extend<I: IntoIterator<Item = Entry>>(&mut self, entries: I) {
        self.0.extend(entries);
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = slice::Iter<'a, Entry>;

    #[inline]
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl IntoIterator for Entries {
    type Item = Entry;
    type IntoIter = EntriesIntoIter;

    #[inline]
    fn into_iter(self) -> EntriesIntoIter {
        EntriesIntoIter(self.0.into_iter())
    }
}

/// Moves the entries out of [`Entries`].
#[derive(Debug)]
pub struct EntriesIntoIter(<SmallVec<Entry, 1> as IntoIterator>::IntoIter);

impl Iterator for EntriesIntoIter {
    type Item = Entry;

    #[inline]
    fn next(&mut self) -> Option<Entry> {
        self.0.next()
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}
