//! Keyed state on disk.

use std::collections::VecDeque;
use std::hash::Hash;

use chandy_lamport::state::{TreeError, TreeFiles};
use chandy_lamport::{KeyedTree, Trees};

use crate::body::{StateFiles, TaskInfo};
use crate::error::restore_error::schema_error_for;
use crate::{Record, TaskError};

/// The LSM tree of one task. It is created on first use, because runtimes sometimes instantiate a
/// task only to commit its output.
pub(crate) struct Disk<K, V> {
    trees: Trees,
    info: TaskInfo,
    operator: String,
    tree: Option<KeyedTree<K, V>>,
    /// The epoch and files of each snapshot that `take_oldest_snapshot` has not returned yet.
    pending: VecDeque<(u32, TreeFiles)>,
}

impl<K, V> Disk<K, V>
where
    K: Record + Hash,
    V: Record,
{
    pub(crate) fn new(trees: Trees, info: &TaskInfo, operator: &str) -> Self {
        Self {
            trees,
            info: info.clone(),
            operator: operator.into(),
            tree: None,
            pending: VecDeque::new(),
        }
    }

    pub(crate) fn update<R>(
        &mut self,
        key: &K,
        init: impl FnOnce() -> V,
        update: impl FnOnce(&mut V) -> R,
    ) -> Result<R, TaskError> {
        self.tree()?
            .change(key, init, update)
            .map_err(tree_error(&self.operator))
    }

    pub(crate) fn update_each<T>(
        &mut self,
        records: Vec<T>,
        key: impl Fn(&T) -> K,
        init: impl Fn() -> V,
        mut update: impl FnMut(&K, &mut V, T),
    ) -> Result<(), TaskError> {
        records.into_iter().try_for_each(|record| {
            let key = key(&record);
            self.update(&key, &init, |value| update(&key, value, record))
        })
    }

    pub(crate) fn remove(&mut self, key: &K) -> Result<Option<V>, TaskError> {
        self.tree()?.remove(key).map_err(tree_error(&self.operator))
    }

    pub(crate) fn load(&mut self, file: &[u8]) -> Result<(), TaskError> {
        self.tree()?.load(file).map_err(tree_error(&self.operator))
    }

    pub(crate) fn for_each(&mut self, mut f: impl FnMut(&K, &V)) -> Result<(), TaskError> {
        let operator = self.operator.clone();
        for entry in self.tree()?.iter() {
            let (key, value) = entry.map_err(tree_error(&operator))?;
            f(&key, &value);
        }
        Ok(())
    }

    pub(crate) fn snapshot(&mut self, since: Option<u32>) -> Result<(u32, bool), TaskError> {
        let tree = self.tree()?;
        let since = since.filter(|since| tree.has_changes_since(*since));
        let (epoch, files) = tree.snapshot(since);
        self.pending.push_back((epoch, files));
        Ok((epoch, since.is_some()))
    }

    /// Removes and returns the oldest pending snapshot. Its files are read from disk on demand.
    pub(crate) fn take_oldest_snapshot(&mut self) -> Option<(u32, StateFiles)> {
        let (epoch, files) = self.pending.pop_front()?;
        let operator = self.operator.clone();
        let files = files.map(move |file| file.map_err(tree_error(&operator)));
        Some((epoch, Box::new(files)))
    }

    pub(crate) fn abandon(&mut self, epoch: u32) {
        self.pending.retain(|(pending, _)| *pending != epoch);
    }

    pub(crate) fn discard_changes(&mut self, up_to: u32) {
        if let Some(tree) = &mut self.tree {
            tree.discard_changes(up_to);
        }
    }

    fn tree(&mut self) -> Result<&mut KeyedTree<K, V>, TaskError> {
        match &mut self.tree {
            Some(tree) => Ok(tree),
            none => {
                let (groups, range) = (self.info.key_groups, self.info.groups.clone());
                let tree = KeyedTree::new(&self.trees, groups, range);
                Ok(none.insert(tree.map_err(tree_error(&self.operator))?))
            }
        }
    }
}

fn tree_error(operator: &str) -> impl Fn(TreeError) -> TaskError {
    move |error| match (error.schema_error().cloned(), error) {
        (Some(cause), _) => schema_error_for(operator, cause),
        (_, TreeError::Damaged(_)) => TaskError::Snapshot,
        (_, TreeError::Elsewhere(_)) => TaskError::Misrouted,
        (_, other) => TaskError::io("accessing state on disk")(std::io::Error::other(other)),
    }
}
