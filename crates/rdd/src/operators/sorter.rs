//! Stable sorts within one task.

use std::borrow::Cow;
use std::hint::black_box;

use rdd_types::TextArena;

use crate::operators::shuffle::PieceReader;
use crate::plan::partitioner::Order;
use crate::plan::rdd::append;
use crate::row::encoding::Decoder;
use crate::row::sort_key::common_prefix;
use crate::row::{compact_all, deep_size, has_heap, prefetch, total_size};
use crate::storage::batch::{BATCH_LENGTH, Batcher, Sink, Target};
use crate::storage::block::{BlockError, check};
use crate::storage::run_file::{CompareFn, Runs};
use crate::storage::task::{Halt, TaskContext};
use crate::{Row, SortKey};

/// A stable external sorter that spills a sorted run whenever its buffer is full.
pub(crate) struct Sorter<'a, T> {
    buffer: Vec<T>,
    arena: TextArena,
    bytes: usize,
    limit: usize,
    runs: Runs,
    sort: &'a dyn Fn(&mut [T]),
}

impl<'a, T: Row> Sorter<'a, T> {
    pub(crate) fn new(task: &TaskContext<'_>, expected: usize, sort: &'a dyn Fn(&mut [T])) -> Self {
        let (limit, directory) = task.spill_policy();
        Self {
            buffer: Vec::with_capacity(expected.min(limit / 2 / size_of::<T>().max(1))),
            arena: TextArena::new(),
            bytes: 0,
            // The remaining third of the limit is for scratch space or cached keys.
            limit: limit / 3 * 2,
            runs: Runs::new(limit, directory),
            sort,
        }
    }

    pub(crate) fn add(&mut self, mut batch: Vec<T>) -> Result<(), Halt> {
        compact_all(&mut batch, &mut self.arena);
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
pub(crate) fn sort_encoded<T: Row, K: SortKey>(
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
        let Ok(block) = check(chunk) else {
            return Ok(false);
        };
        let mut input = Decoder::new(block.payload);
        for _ in 0..block.count {
            let row = input.rest;
            let Some(value) = T::decode(&mut input).filter(|_| bytes <= limit) else {
                return Ok(false);
            };
            let key = key(&value).into_owned();
            bytes += deep_size(&key) + ROW_OVERHEAD;
            keys.push(Cow::Owned(key));
            rows.push(&row[..row.len() - input.rest.len()]);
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
        for row in group {
            out.push(T::decode(&mut Decoder::new(row)).ok_or(BlockError::Payload { count })?)?;
        }
    }
    out.flush()?;
    Ok(true)
}

/// The bookkeeping cost of an encoded row in bytes, which covers its slice, its entry in the sort
/// order, and scratch space.
const ROW_OVERHEAD: usize = 48;

/// Larger elements are sorted by their indexes, and then moved once.
pub(crate) const MOVED_BYTES_MAX: usize = 32;

/// A stable sort. Keys with heap data are computed once, since each call of `key` may allocate.
pub(crate) fn sort_by_key<T, K: SortKey>(
    values: &mut [T],
    key: impl Fn(&T) -> Cow<'_, K>,
    direction: Order,
) {
    if has_heap::<K>() || size_of::<T>() > MOVED_BYTES_MAX {
        let order = sorted_order(&Vec::from_iter(values.iter().map(key)), direction);
        permute(values, order);
    } else {
        // For descending order, reverse before and after sorting. This keeps the sort stable and
        // avoids instantiating the sort code twice.
        if direction == Order::Descending {
            values.reverse();
        }
        values.sort_by(|a, b| key(a).compare(&key(b)));
        if direction == Order::Descending {
            values.reverse();
        }
    }
}

/// Stably sorts the indexes of `keys`, and returns them as `(abbreviated key, index)` pairs.
fn sorted_order<K: SortKey>(keys: &[Cow<'_, K>], direction: Order) -> Vec<(u64, usize)> {
    let prefix = common_prefix(keys.iter().map(|key| &**key));
    let inverted = if direction == Order::Descending {
        u64::MAX
    } else {
        0
    };
    let abbreviations = keys.iter().map(|key| key.abbreviate(&prefix) ^ inverted);
    let mut order = Vec::from_iter(abbreviations.zip(0..));
    sort_abbreviations(&mut order);
    for ties in order
        .chunk_by_mut(|a, b| a.0 == b.0)
        .filter(|ties| ties.len() > 1)
    {
        if ties.len() < 64 {
            prefetch(ties.iter().skip(1).map(|entry| &*keys[entry.1]));
        }
        ties.sort_by(|a, b| direction.apply(keys[a.1].compare(&keys[b.1])));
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
