//! Operators with state for each key.

use std::collections::BTreeMap;
use std::hash::Hash;

use chandy_lamport::SnapshotId;

use crate::backend::Table;
use crate::body::{Emitter, Place, Restored, State, Written};
use crate::push::{Push, pass_on};
use crate::{Record, TaskError, Time};

/// Keyed state and the numbers of its snapshots.
pub(crate) struct BackedState<K, V> {
    pub(crate) table: Table<K, V>,
    /// The last complete snapshot and those after it, each with the one that it builds on.
    snapshots: BTreeMap<SnapshotId, (u32, Option<SnapshotId>)>,
}

impl<K, V> BackedState<K, V>
where
    K: Record + Hash + Eq,
    V: Record,
{
    pub(crate) fn new(place: &Place, operator: &str) -> Self {
        Self {
            table: Table::new(place, operator),
            snapshots: BTreeMap::new(),
        }
    }

    pub(crate) fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        for read in &from.state {
            self.table.load(&read()?)?;
        }
        Ok(())
    }

    pub(crate) fn completed(&mut self, id: SnapshotId) {
        if let Some(&(epoch, _)) = self.snapshots.get(&id) {
            self.table.forget(epoch);
        }
        self.snapshots.retain(|other, _| *other >= id);
    }
}

impl<K, V> State for BackedState<K, V>
where
    K: Record + Hash + Eq,
    V: Record,
{
    fn capture(&mut self, id: SnapshotId, since: Option<SnapshotId>) -> Result<bool, TaskError> {
        let base = since.and_then(|since| Some((since, self.snapshots.get(&since)?.0)));
        let (epoch, builds) = self.table.snapshot(base.map(|(_, epoch)| epoch))?;
        self.snapshots.insert(id, (epoch, since.filter(|_| builds)));
        Ok(builds)
    }

    fn write(&mut self, places: usize) -> Option<Written> {
        let (epoch, files) = self.table.write(places)?;
        let mut snapshots = self.snapshots.iter();
        let (&id, &(_, since)) = snapshots.find(|(_, (of, _))| *of == epoch)?;
        Some(Written { id, since, files })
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
    pub(crate) backed: BackedState<K, V>,
    pub(crate) first: I,
    pub(crate) change: F,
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
        let mut made = Vec::new();
        let (first, change) = (&self.first, &mut self.change);
        let table = &mut self.backed.table;
        table.change_each(records, &self.key, first, |key, value, record| {
            change(key, value, record, &mut made);
        })?;
        self.next.batch(made, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        self.backed.restore(from)?;
        self.next.restore(from)
    }

    pass_on!(keyed: backed);
}

/// Like [`Stateful`], but records may return to the operator.
pub(crate) struct Looped<G, K, V, T, U, I, F> {
    pub(crate) key: G,
    pub(crate) backed: BackedState<K, V>,
    pub(crate) first: I,
    pub(crate) change: F,
    pub(crate) again: crate::router::Edge<T>,
    pub(crate) next: Box<dyn Push<U>>,
}

impl<G, K, V, T, U, I, F> Push<T> for Looped<G, K, V, T, U, I, F>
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
        let (mut again, mut done) = (Vec::new(), Vec::new());
        let (first, change) = (&self.first, &mut self.change);
        let table = &mut self.backed.table;
        table.change_each(records, &self.key, first, |key, value, record| {
            change(key, value, record, &mut again, &mut done);
        })?;
        self.again.send(again, out);
        self.next.batch(done, out)
    }

    fn watermark(&mut self, time: Time, out: &mut Emitter) -> Result<(), TaskError> {
        self.next.watermark(time, out)
    }

    fn restore(&mut self, from: &Restored<'_>) -> Result<(), TaskError> {
        self.backed.restore(from)?;
        self.next.restore(from)
    }

    pass_on!(keyed: backed);
}
