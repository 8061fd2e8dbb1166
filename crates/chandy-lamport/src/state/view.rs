//! A tree at an earlier time, unaffected by later writes.

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::iter::Peekable;
use core::ops::Bound;

use fjall::{AbstractTree, Keyspace, UserKey, UserValue};
use lsm_tree::Tree;

use super::old_values::OldValues;
use super::tree::{Trees, split_epoch};
use super::tree_error::TreeError;

/// The contents of a tree in memory and on disk at one time, and no other data.
///
/// fjall's own snapshots prevent it from dropping memtables of all trees until they are closed:
/// reading a large state then takes as much memory as is written meanwhile. fjall needs them to
/// find the tree's files for a point in time; this view holds references to these files.
pub(super) struct View(Box<dyn Fn(Bound<UserKey>) -> Entries + Send>);

/// Keys with their values, in order.
pub(super) type Entries = Box<dyn Iterator<Item = Result<(UserKey, UserValue), TreeError>> + Send>;

impl View {
    /// The tree as it is now.
    pub(super) fn new(trees: &Trees, tree: &Keyspace) -> Self {
        // Keeps the visible data until the files are known.
        let snapshot = trees.database.snapshot();
        let time = snapshot.seqno();
        let versions = tree.tree.get_version_history_lock();
        let files = versions.get_version_for_snapshot(time);
        drop((versions, snapshot));
        // The last of these references deletes the directory.
        let owners = (tree.clone(), trees.clone());
        Self(Box::new(move |from| {
            let range = (from, Bound::Unbounded);
            let entries = Tree::create_internal_range(files.clone(), &range, time, None);
            let owners = owners.clone();
            Box::new(entries.map(move |entry| {
                _ = &owners;
                let entry = entry.map_err(fjall::Error::from)?;
                Ok((entry.key.user_key, entry.value))
            }))
        }))
    }

    /// All entries.
    pub(super) fn entries(&self) -> Entries {
        (self.0)(Bound::Unbounded)
    }
}

/// Looks up keys in a tree at an earlier time, in their order.
pub(super) struct Search {
    tree: Keyspace,
    /// The epoch of the last changes in the view.
    epoch: u32,
    saved: Arc<OldValues>,
    view: View,
    entries: Option<Peekable<Entries>>,
}

impl Search {
    pub(super) fn new(tree: Keyspace, epoch: u32, saved: Arc<OldValues>, view: View) -> Self {
        Self {
            tree,
            epoch,
            saved,
            view,
            entries: None,
        }
    }

    /// The value of a key, which must be higher than all previous ones.
    pub(super) fn find(&mut self, key: &[u8]) -> Result<Option<UserValue>, TreeError> {
        // An unchanged value is still in the tree. The owner saves the old value before it changes
        // the tree, so that the saved values must be checked second. The view contains all values,
        // but takes many times as long.
        if let Some(value) = self.tree.get(key)?
            && split_epoch(&value)?.0 <= self.epoch
        {
            return Ok(Some(value));
        }
        match self.saved.take(key) {
            Some(old) => Ok(old),
            None => self.find_old(key),
        }
    }

    /// If there are few keys between two searched ones, it continues to read, which is faster than
    /// a new search.
    fn find_old(&mut self, key: &[u8]) -> Result<Option<UserValue>, TreeError> {
        let mut passed = 0;
        loop {
            let begin = || (self.view.0)(Bound::Included(key.into())).peekable();
            let entries = self.entries.get_or_insert_with(begin);
            let is_next = |entry: &Result<(UserKey, _), _>| {
                entry.as_ref().map_or(true, |(found, _)| **found <= *key)
            };
            let Some(entry) = entries.next_if(is_next) else {
                return Ok(None);
            };
            let (found, value) = entry?;
            if *found == *key {
                return Ok(Some(value));
            }
            passed += ENTRY + value.len();
            if passed > FAR {
                self.entries = None;
            }
        }
    }
}

/// Reading an entry takes as long as reading this many bytes.
const ENTRY: usize = 200;
/// Starting a new search takes as long as reading this many bytes.
const FAR: usize = 48 << 10;
