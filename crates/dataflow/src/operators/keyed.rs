//! Operators with state for each key.

use std::collections::BTreeMap;
use std::hash::Hash;

use chandy_lamport::SnapshotId;

use crate::body::backend::Table;
use crate::body::push::{Push, delegate_to_next};
use crate::body::{Emitter, KeyedState, RestoredState, StateSnapshot, TaskInfo};
use crate::{Record, TaskError, Time};

/// Keyed state, together with the mapping from snapshot IDs to the table's epochs.
pub(crate) struct ManagedState<K, V> {
    pub(crate) table: Table<K, V>,
    /// The table epoch and incremental base of each snapshot, starting at the last completed
    /// snapshot.
    snapshots: BTreeMap<SnapshotId, (u32, Option<SnapshotId>)>,
}

impl<K, V> ManagedState<K, V>
where
    K: Record + Hash + Eq,
    V: Record,
{
    pub(crate) fn new(info: &TaskInfo, operator: &str) -> Self {
        Self {
            table: Table::new(info, operator),
            snapshots: BTreeMap::new(),
        }
    }

    pub(crate) fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        for read in &from.state {
            self.table.load(&read()?)?;
        }
        Ok(())
    }

    pub(crate) fn completed(&mut self, id: SnapshotId) {
        if let Some(&(epoch, _)) = self.snapshots.get(&id) {
            self.table.discard_changes(epoch);
        }
        self.snapshots.retain(|other, _| *other >= id);
    }

    /// Forgets the removed keys if no snapshot has been taken. Only incremental snapshots need
    /// them, and under replicas they would pile up for ever.
    pub(crate) fn discard_changes_without_snapshots(&mut self) {
        if self.snapshots.is_empty() {
            self.table.discard_changes(0);
        }
    }
}

impl<K, V> KeyedState for ManagedState<K, V>
where
    K: Record + Hash + Eq,
    V: Record,
{
    fn capture(&mut self, id: SnapshotId, since: Option<SnapshotId>) -> Result<bool, TaskError> {
        let base = since.and_then(|since| Some((since, self.snapshots.get(&since)?.0)));
        let (epoch, is_incremental) = self.table.snapshot(base.map(|(_, epoch)| epoch))?;
        self.snapshots
            .insert(id, (epoch, since.filter(|_| is_incremental)));
        Ok(is_incremental)
    }

    fn write(&mut self, buckets: usize) -> Option<StateSnapshot> {
        let (epoch, files) = self.table.write(buckets)?;
        let mut snapshots = self.snapshots.iter();
        let (&id, &(_, since)) = snapshots.find(|(_, (of, _))| *of == epoch)?;
        Some(StateSnapshot { id, since, files })
    }

    fn abandon(&mut self, id: SnapshotId) {
        if let Some((epoch, _)) = self.snapshots.remove(&id) {
            self.table.abandon(epoch);
        }
    }
}

/// Updates the state of a record's key, and emits the results.
pub(crate) struct Stateful<G, K, V, U, I, F> {
    pub(crate) key: G,
    pub(crate) keyed_state: ManagedState<K, V>,
    pub(crate) init: I,
    pub(crate) update: F,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<G, K, V, T, U, I, F> Push<T> for Stateful<G, K, V, U, I, F>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Eq,
    V: Record,
    T: Record,
    U: Record,
    I: Fn() -> V + Send,
    F: FnMut(&K, &mut V, T, &mut Vec<U>) + Send,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let mut results = Vec::new();
        let (init, update) = (&self.init, &mut self.update);
        let table = &mut self.keyed_state.table;
        table.update_each(records, &self.key, init, |key, value, record| {
            update(key, value, record, &mut results);
        })?;
        self.next.batch(results, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.keyed_state.restore(from)?;
        self.next.restore(from)
    }

    delegate_to_next!(keyed: keyed_state);
}

/// Like [`Stateful`], but can feed records back into the same operator.
pub(crate) struct Iteration<G, K, V, T, U, I, F> {
    pub(crate) key: G,
    pub(crate) keyed_state: ManagedState<K, V>,
    pub(crate) init: I,
    pub(crate) update: F,
    pub(crate) feedback: crate::operators::router::Edge<T>,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<G, K, V, T, U, I, F> Push<T> for Iteration<G, K, V, T, U, I, F>
where
    G: Fn(&T) -> K + Send,
    K: Record + Hash + Eq,
    V: Record,
    T: Record,
    U: Record,
    I: Fn() -> V + Send,
    F: FnMut(&K, &mut V, T, &mut Vec<T>, &mut Vec<U>) + Send,
{
    fn batch(&mut self, records: Vec<T>, out: &mut Emitter) -> Result<(), TaskError> {
        let (mut feedback, mut done) = (Vec::new(), Vec::new());
        let (init, update) = (&self.init, &mut self.update);
        let table = &mut self.keyed_state.table;
        table.update_each(records, &self.key, init, |key, value, record| {
            update(key, value, record, &mut feedback, &mut done);
        })?;
        self.feedback.send(feedback, out);
        self.next.batch(done, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &RestoredState<'_>) -> Result<(), TaskError> {
        self.keyed_state.restore(from)?;
        self.next.restore(from)
    }

    delegate_to_next!(keyed: keyed_state);
}
