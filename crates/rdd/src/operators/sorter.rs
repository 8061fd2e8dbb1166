//! Stable sorts within one task.

use std::borrow::Cow;
use std::hint::black_box;
use std::mem::needs_drop;

use crate::data::{Data, Key};
use crate::operators::shuffle::PieceReader;
use crate::plan::partitioner::Order;
use crate::plan::rdd::append;
use crate::storage::abbreviation::Abbreviator;
use crate::storage::batch::{BATCH_LENGTH, Batcher, Sink, Target};
use crate::storage::block::{BlockError, check, has_positional_encoding, take_positional};
use crate::storage::run_file::{CompareFn, Runs};
use crate::storage::size::{deep_size, prefetch, total_size};
use crate::storage::task::{Halt, TaskContext};

/// A stable external sorter that spills a sorted run whenever its buffer is full.
pub(crate) struct Sorter<'a, T> {
    buffer: Vec<T>,
    bytes: usize,
    limit: usize,
    runs: Runs,
    sort: &'a dyn Fn(&mut [T]),
}

impl<'a, T: Data> Sorter<'a, T> {
    pub(crate) fn new(task: &TaskContext<'_>, expected: usize, sort: &'a dyn Fn(&mut [T])) -> Self {
        let (limit, directory) = task.spill_policy();
        Self {
            buffer: Vec::with_capacity(expected.min(limit / 2 / size_of::<T>().max(1))),
            bytes: 0,
            // The remaining third of the limit is for scratch space or cached keys.
            limit: limit / 3 * 2,
            runs: Runs::new(limit, directory),
            sort,
        }
    }

    pub(crate) fn add(&mut self, batch: Vec<T>) -> Result<(), Halt> {
        self.bytes += total_size(&batch);
        append(&mut self.buffer, batch);
        if self.bytes > self.limit {
            (self.sort)(&mut self.buffer);
            self.runs.add(&self.buffer)?;
            self.buffer.clear();
            self.bytes = 0;
        }
        Ok(())
    }

    pub(crate) fn finish(
        mut self,
        compare: CompareFn<'_, T>,
        sink: Sink<'_, T>,
    ) -> Result<(), Halt> {
        (self.sort)(&mut self.buffer);
        if self.runs.is_empty() {
            return if self.buffer.is_empty() {
                Ok(())
            } else {
                sink(self.buffer)
            };
        }
        self.runs.add(&self.buffer)?;
        drop(self.buffer);
        let mut out = Batcher::new(BATCH_LENGTH, sink);
        self.runs.merge(compare, &mut |value| out.push(value))?;
        out.flush()
    }
}

/// Sorts a piece while its values stay encoded. Each value is decoded once to extract its key, and
/// again for output. That is cheaper than reading and freeing the heap allocations of decoded
/// values in random order.
///
/// Returns `false` and outputs nothing if the piece is not encoded, is damaged, or exceeds the
/// memory budget.
pub(crate) fn sort_encoded<T: Data, K: Key + Ord>(
    reader: &PieceReader<'_, T>,
    piece: usize,
    key: impl Fn(&T) -> Cow<'_, K>,
    direction: Order,
    task: &TaskContext<'_>,
    target: Target<'_, T>,
) -> Result<bool, Halt> {
    // Split the memory limit evenly between encoded chunks and decoded keys.
    let limit = task.spill_policy().0 / 2;
    let Some(chunks) = reader.encoded(piece, limit) else {
        return Ok(false);
    };
    let expected = reader
        .length(piece)
        .min(limit / (size_of::<K>() + ROW_OVERHEAD));
    let (mut rows, mut keys, mut bytes) = (
        Vec::with_capacity(expected),
        Vec::with_capacity(expected),
        0,
    );
    for chunk in &chunks {
        let Some((count, mut rest)) = check(chunk).ok().filter(|_| has_positional_encoding(chunk))
        else {
            return Ok(false);
        };
        for _ in 0..count {
            let row = rest;
            let (Ok(value), true) = (take_positional(&mut rest), bytes <= limit) else {
                return Ok(false);
            };
            let key = key(&value).into_owned();
            bytes += deep_size(&key) + ROW_OVERHEAD;
            keys.push(Cow::Owned(key));
            rows.push(&row[..row.len() - rest.len()]);
        }
    }
    task.count_records(rows.len())?;
    let order = sorted_order::<K>(&keys, direction);
    drop(keys);
    let (mut out, count) = (Batcher::to(target), rows.len() as u64);
    for group in order.chunks(64) {
        // Touch a group of rows before decoding them, so that their cache misses overlap.
        let group = group.iter().map(|entry| rows[entry.1]);
        black_box(group.clone().fold(0, |all, row| {
            all ^ row.first().unwrap_or(&0) ^ row.last().unwrap_or(&0)
        }));
        for mut row in group {
            out.push(take_positional(&mut row).or(Err(BlockError::Payload { count }))?)?;
        }
    }
    out.flush()?;
    Ok(true)
}

/// The bookkeeping cost of an encoded row in bytes, which covers its slice, its entry in the sort
/// order, and scratch space.
const ROW_OVERHEAD: usize = 48;

/// A stable sort. Keys with heap data are computed once, since each call of `key` may allocate.
pub(crate) fn sort_by_key<T, K: Key + Ord>(
    values: &mut [T],
    key: impl Fn(&T) -> Cow<'_, K>,
    direction: Order,
) {
    if const { needs_drop::<K>() } {
        let order = sorted_order(&Vec::from_iter(values.iter().map(key)), direction);
        permute(values, order);
    } else {
        // For descending order, reverse before and after sorting. This keeps the sort stable and
        // avoids instantiating the sort code twice.
        if direction == Order::Descending {
            values.reverse();
        }
        values.sort_by(|a, b| key(a).cmp(&key(b)));
        if direction == Order::Descending {
            values.reverse();
        }
    }
}

/// Stably sorts the indexes of `keys`, and returns them as `(abbreviated key, index)` pairs.
fn sorted_order<K: Key + Ord>(keys: &[Cow<'_, K>], direction: Order) -> Vec<(u64, usize)> {
    let mut order: Vec<(u64, usize)> = (0..keys.len()).map(|index| (0, index)).collect();
    if let Some(abbreviator) = Abbreviator::new(keys.iter().map(|key| &**key)) {
        let inverted = if direction == Order::Descending {
            u64::MAX
        } else {
            0
        };
        for (entry, key) in order.iter_mut().zip(keys) {
            entry.0 = abbreviator.abbreviate(&**key) ^ inverted;
        }
        sort_abbreviations(&mut order);
    }
    for ties in order.chunk_by_mut(|a, b| a.0 == b.0) {
        if ties.len() < 64 {
            prefetch(ties.iter().skip(1).map(|entry| &*keys[entry.1]));
        }
        ties.sort_by(|a, b| direction.apply(keys[a.1].cmp(&keys[b.1])));
    }
    order
}

/// Sorts by abbreviated key. This is a separate, non-generic function so that it is compiled only
/// once.
fn sort_abbreviations(order: &mut [(u64, usize)]) {
    order.sort_by_key(|entry| entry.0);
}

/// Permutes `values` in place, so that position `i` gets the value from position `order[i].1`.
fn permute<T>(values: &mut [T], mut order: Vec<(u64, usize)>) {
    // Follow each cycle of the permutation. A finished position is marked by pointing its entry at
    // itself.
    for start in 0..values.len() {
        let mut to = start;
        loop {
            let from = std::mem::replace(&mut order[to].1, to);
            if from == start {
                break;
            }
            values.swap(to, from);
            to = from;
        }
    }
}
