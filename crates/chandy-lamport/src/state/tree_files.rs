//! Snapshots of trees as files.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::iter::{self, Peekable};

use fjall::{UserKey, UserValue};

use super::changed::{Keys, sorted};
use super::file::Section;
use super::tree::{GROUP, split_epoch};
use super::tree_error::TreeError;
use super::view::{Search, View};

/// The files of a snapshot, read from the tree on demand: on any thread, independent of its owner.
pub struct TreeFiles {
    header: Vec<u8>,
    entries: Peekable<Entries>,
}

/// The entries of the tree, in order; without a value for a removed key.
type Entries = Box<dyn Iterator<Item = Result<(UserKey, Option<UserValue>), TreeError>> + Send>;

impl TreeFiles {
    pub(super) fn whole(header: Vec<u8>, view: View) -> Self {
        let entries = iter::once_with(move || view.entries()).flatten();
        Self::new(
            header,
            Box::new(entries.map(|entry| entry.map(|(key, value)| (key, Some(value))))),
        )
    }

    pub(super) fn increment(header: Vec<u8>, mut search: Search, changed: Vec<Arc<Keys>>) -> Self {
        let entry = move |key: &[u8]| Ok((key.into(), search.find(key)?));
        let entries = iter::once_with(move || sorted(changed, entry));
        Self::new(header, Box::new(entries.flatten()))
    }

    fn new(header: Vec<u8>, entries: Entries) -> Self {
        Self {
            header,
            entries: entries.peekable(),
        }
    }

    fn file(&mut self) -> Result<Vec<u8>, TreeError> {
        let (mut removed, mut live) = (Section::new(0), Section::new(0));
        while removed.length() + live.length() < FILE
            && let Some(entry) = self.entries.next()
        {
            let (key, value) = entry?;
            let key = &key[GROUP..];
            match value {
                Some(value) => live.bytes(key, Some(split_epoch(&value)?.1)),
                None => removed.bytes(key, None),
            }
            if live.length() > LONG {
                live.reserve_total(FILE + SLACK);
            }
        }
        // In place: a second copy of a file would take as much memory again.
        let (removed, mut file) = (removed.end(), live.end());
        file.splice(..0, self.header.iter().copied().chain(removed));
        Ok(file)
    }
}

impl Iterator for TreeFiles {
    type Item = Result<Vec<u8>, TreeError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.entries.peek()?;
        Some(self.file())
    }
}

impl fmt::Debug for TreeFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("files of a tree")
    }
}

/// The length after which a new file begins. A file is held in memory as a whole.
const FILE: usize = 16 << 20;
/// From this length on, capacity for a whole file is allocated: a vector that doubles would take
/// twice as much.
const LONG: usize = 1 << 20;
/// Extra capacity for the last entry and the header.
const SLACK: usize = 1 << 16;
