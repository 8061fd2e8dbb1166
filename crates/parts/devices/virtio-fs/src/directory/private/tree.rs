//! What the guest has changed, as a tree in memory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use host_directory::host::Time;

use super::metadata::Metadata;
use super::share::join;

/// What the guest has done to a name.
#[derive(Debug)]
pub(super) enum Change {
    Removed,
    File(Source),
    Directory(Box<Tree>),
}

/// Where the contents of a file are.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Source {
    /// In this slot.
    Staged(PathBuf),
    /// In one of the host's nodes.
    Origin(u64),
}

#[derive(Debug)]
pub(super) struct Tree {
    /// The host's directory, whose other entries remain. A new directory has none.
    pub(super) origin: Option<u64>,
    pub(super) is_moved: bool,
    /// The guest's metadata, with times that include the host's changes.
    pub(super) metadata: Metadata,
    pub(super) entries: BTreeMap<Box<[u8]>, Change>,
}

impl Tree {
    pub(super) fn new(origin: Option<u64>, is_moved: bool, metadata: Metadata) -> Self {
        Self {
            origin,
            is_moved,
            metadata,
            entries: BTreeMap::new(),
        }
    }

    /// The metadata of each directory, by its path.
    pub(super) fn into_times(self) -> Vec<(PathBuf, Metadata)> {
        let mut times = Vec::new();
        let mut pending = vec![(PathBuf::new(), self)];
        while let Some((path, tree)) = pending.pop() {
            for (name, change) in tree.entries {
                if let Change::Directory(child) = change {
                    pending.push((join(&path, &name), *child));
                }
            }
            times.push((path, tree.metadata));
        }
        times
    }

    pub(super) fn correct_times(&mut self, correct: &dyn Fn(Time) -> Time) {
        self.metadata.correct_times(correct);
        for change in self.entries.values_mut() {
            if let Change::Directory(child) = change {
                child.correct_times(correct);
            }
        }
    }
}
