//! Joins two partitions within a task's memory budget, even if either side is large or skewed.
//!
//! If the right side fits in memory, it becomes the hash table. Otherwise both sides are split by
//! hash into buckets on disk (a Grace hash join), and the smaller side of each bucket becomes the
//! table. If one key has too many rows on both sides, splitting cannot help, and the join falls
//! back to a block nested loop.

use std::mem::take;

use rdd_types::TextArena;

use crate::Row;
use crate::data::{Key, hash_to_bucket, key_hash};
use crate::operators::join_table::{END_OF_CHAIN, INDEX_BYTES, JoinIndex, JoinTable};
use crate::row::deep_size;
use crate::storage::batch::{BATCH_LENGTH, Batcher, CowBatch, CowSink, Target, for_each_owned};
use crate::storage::block_reader::OpenBlock;
use crate::storage::block_writer::BlockWriter;
use crate::storage::output::Output;
use crate::storage::task::{Halt, TaskContext};

/// The number of buckets that each split produces.
const BUCKETS_PER_SPLIT: usize = 32;

/// Selects the sides of an outer join whose unmatched pairs appear in the output.
#[derive(Clone, Copy)]
pub(crate) struct OuterSides {
    left: bool,
    pub(crate) right: bool,
}

impl OuterSides {
    pub(crate) const NONE: Self = Self::new(false, false);
    pub(crate) const LEFT: Self = Self::new(true, false);
    pub(crate) const RIGHT: Self = Self::new(false, true);
    pub(crate) const BOTH: Self = Self::new(true, true);

    const fn new(left: bool, right: bool) -> Self {
        Self { left, right }
    }
}

/// A function that streams one side of a join into a sink.
type Input<'a, T> = &'a dyn Fn(CowSink<'_, T>) -> Result<(), Halt>;
/// Receives a key with its left and right value.
type EmitFn<'a, K, V, W> = &'a mut dyn FnMut(K, Option<V>, Option<W>) -> Result<(), Halt>;

/// Joins `left` and `right`, reading each of them once. `row` builds the output for each match, and
/// for each unmatched pair that `unmatched` selects. Keys that compare equal may still differ, so a
/// match always takes its key from the left pair.
pub(crate) fn hash_join<K: Key, V: Row, W: Row, U: Row>(
    left: Input<'_, (K, V)>,
    right: Input<'_, (K, W)>,
    unmatched: OuterSides,
    task: &TaskContext<'_>,
    row: &impl Fn(Option<V>, Option<W>) -> Option<U>,
    target: Target<'_, (K, U)>,
) -> Result<(), Halt> {
    let join = GraceJoin {
        task,
        unmatched,
        limit: task.spill_policy().0,
    };
    let (mut build, mut splitter) = (BuildSide::new(), None::<Splitter<K, W>>);
    right(&mut |batch| {
        for_each_owned(batch, |pair| {
            if let Some(splitter) = &mut splitter {
                return splitter.push(pair);
            }
            build.push(pair);
            if build.exceeds(join.limit) {
                let splitter = splitter.insert(Splitter::new(task, 0));
                for pair in take(&mut build.pairs) {
                    splitter.push(pair)?;
                }
            }
            Ok(())
        })
    })?;
    let Some(splitter) = splitter else {
        let index = JoinIndex::of(&build.pairs);
        let table = JoinTable::new(&build.pairs, &index, unmatched.right);
        return probe_table(left, table, unmatched, row, target);
    };
    let mut out = Batcher::to(target);
    let mut emit = |key, v, w| row(v, w).map_or(Ok(()), |row| out.push((key, row)));
    let right = splitter.finish()?;
    join.join_buckets(join.split(left, 0)?, right, 0, &mut emit)?;
    out.flush()
}

/// Streams the left side past a table that holds the entire right side.
pub(crate) fn probe_table<K: Key, V: Row, W: Row, U: Row>(
    left: Input<'_, (K, V)>,
    mut table: JoinTable<'_, K, W>,
    unmatched: OuterSides,
    row: &impl Fn(Option<V>, Option<W>) -> Option<U>,
    mut target: Target<'_, (K, U)>,
) -> Result<(), Halt> {
    let mut scratch = Vec::new();
    if !<(K, V, W)>::ALLOCATES && table.is_plain_lookup() && !unmatched.left {
        // Each pair yields at most one row that allocates nothing, so batch sizes need no checks.
        return left(&mut |batch| {
            batch.chunks(BATCH_LENGTH).try_for_each(|pairs| {
                let matches = table.find_matches(pairs, &mut scratch);
                let mut rows = Vec::with_capacity(matches.len());
                for found in matches {
                    let (key, value) = &pairs[found.row];
                    let joined = row(Some(value.clone()), Some(table.value(found.head).clone()));
                    rows.extend(joined.map(|joined| (key.clone(), joined)));
                }
                if rows.is_empty() {
                    Ok(())
                } else {
                    target.send(rows)
                }
            })
        });
    }
    let mut out = Batcher::to(target);
    let mut emit = |key, v, w| row(v, w).map_or(Ok(()), |row| out.push((key, row)));
    left(&mut |batch| {
        let mut matches = table.find_matches(&batch, &mut scratch);
        // To save a clone, each left pair is moved into its last output row.
        let mut probe = |(key, value): (K, V), mut at: u32| {
            while let Some((_, other)) = table.next_match(&mut at) {
                if at == END_OF_CHAIN {
                    return emit(key, Some(value), Some(other.clone()));
                }
                emit(key.clone(), Some(value.clone()), Some(other.clone()))?;
            }
            emit(key, Some(value), None)
        };
        let is_moved = <(K, V)>::ALLOCATES && matches!(batch, CowBatch::Owned(_));
        if !unmatched.left && !is_moved {
            return matches
                .iter()
                .try_for_each(|it| probe(batch[it.row].clone(), it.head));
        }
        let mut index = 0;
        for_each_owned(batch, |pair| {
            index += 1;
            match matches {
                [found, rest @ ..] if found.row + 1 == index => {
                    matches = rest;
                    probe(pair, found.head)
                }
                _ if unmatched.left => probe(pair, END_OF_CHAIN),
                _ => Ok(()),
            }
        })
    })?;
    for (key, other) in table.unmatched() {
        emit(key.clone(), None, Some(other.clone()))?;
    }
    out.flush()
}

/// A join whose right side exceeds the budget.
struct GraceJoin<'a> {
    task: &'a TaskContext<'a>,
    unmatched: OuterSides,
    limit: usize,
}

/// Receives a probe-side pair and a build-side pair, at least one of which is `Some`.
type EmitPairsFn<'a, P, B> = &'a mut dyn FnMut(Option<&P>, Option<&B>) -> Result<(), Halt>;

impl GraceJoin<'_> {
    fn split<K: Key, V: Row>(
        &self,
        input: Input<'_, (K, V)>,
        level: u64,
    ) -> Result<Vec<Bucket>, Halt> {
        let mut splitter = Splitter::new(self.task, level);
        input(&mut |batch| for_each_owned(batch, |pair| splitter.push(pair)))?;
        splitter.finish()
    }

    fn join_buckets<K: Key, V: Row, W: Row>(
        &self,
        left: Vec<Bucket>,
        right: Vec<Bucket>,
        level: u64,
        emit: EmitFn<'_, K, V, W>,
    ) -> Result<(), Halt> {
        let total = |side: &[Bucket]| side.iter().map(|bucket| bucket.bytes).sum::<usize>();
        let before = total(&left).min(total(&right));
        for (left, right) in left.into_iter().zip(right) {
            let read_left: Input<'_, (K, V)> = &|sink| left.read(self.task, sink);
            let read_right: Input<'_, (K, W)> = &|sink| right.read(self.task, sink);
            let smaller = left.bytes.min(right.bytes);
            // Repartition only if the last split at least halved the bucket. Otherwise one key
            // dominates it, and no hash function would separate its rows.
            if smaller > self.limit && smaller < before / 2 {
                let level = level + 1;
                self.join_buckets(
                    self.split(read_left, level)?,
                    self.split(read_right, level)?,
                    level,
                    emit,
                )?;
                continue;
            }
            let mut emit = |left: Option<&(K, V)>, right: Option<&(K, W)>| match (left, right) {
                (Some((key, v)), _) if right.is_some() || self.unmatched.left => {
                    emit(key.clone(), Some(v.clone()), right.map(|(_, w)| w.clone()))
                }
                (None, Some((key, w))) if self.unmatched.right => {
                    emit(key.clone(), None, Some(w.clone()))
                }
                _ => Ok(()),
            };
            if right.bytes == smaller {
                self.nested_loop(read_left, read_right, &mut emit)?;
            } else {
                self.nested_loop(read_right, read_left, &mut |right, left| emit(left, right))?;
            }
        }
        Ok(())
    }

    /// A full outer join that reads `probe` once for each part of `build` that fits into memory.
    fn nested_loop<K: Key, P: Row, B: Row>(
        &self,
        probe: Input<'_, (K, P)>,
        build: Input<'_, (K, B)>,
        emit: EmitPairsFn<'_, (K, P), (K, B)>,
    ) -> Result<(), Halt> {
        // A bitmap of the `probe` pairs that found a match in an earlier pass.
        let mut matched = Vec::<u64>::new();
        let mut pass = |pairs: &[(K, B)], is_last: bool| {
            let index = JoinIndex::of(pairs);
            let (mut table, mut positions) = (JoinTable::new(pairs, &index, true), 0usize..);
            probe(&mut |batch| {
                for (pair, position) in batch.iter().zip(&mut positions) {
                    let (word, bit) = (position / 64, 1 << (position % 64));
                    let mut at = table.head(&pair.0);
                    if at != END_OF_CHAIN && !is_last {
                        matched.resize(matched.len().max(word + 1), 0);
                        matched[word] |= bit;
                    }
                    // A probe row is unmatched only if no pass found a match.
                    if at == END_OF_CHAIN
                        && is_last
                        && matched.get(word).is_none_or(|word| word & bit == 0)
                    {
                        emit(Some(pair), None)?;
                    }
                    while let Some(other) = table.next_match(&mut at) {
                        emit(Some(pair), Some(other))?;
                    }
                }
                Ok(())
            })?;
            table
                .unmatched()
                .try_for_each(|other| emit(None, Some(other)))
        };
        let mut part = BuildSide::new();
        build(&mut |batch| {
            for_each_owned(batch, |pair| {
                if part.exceeds(self.limit) {
                    pass(&part.pairs, false)?;
                    part = BuildSide::new();
                }
                part.push(pair);
                Ok(())
            })
        })?;
        pass(&part.pairs, true)
    }
}

/// The pairs collected for a hash table, and the table's estimated size in memory.
struct BuildSide<T> {
    pairs: Vec<T>,
    arena: TextArena,
    bytes: usize,
}

impl<T: Row> BuildSide<T> {
    fn new() -> Self {
        Self {
            pairs: Vec::new(),
            arena: TextArena::new(),
            bytes: 0,
        }
    }

    fn push(&mut self, mut pair: T) {
        pair.compact(&mut self.arena);
        self.bytes += table_size(&pair);
        self.pairs.push(pair);
    }

    fn exceeds(&self, limit: usize) -> bool {
        self.bytes > limit || self.pairs.len() >= END_OF_CHAIN as usize
    }
}

/// Estimates the memory that a pair occupies in a `JoinTable`, including hash slots and its chain
/// link.
fn table_size<T: Row>(pair: &T) -> usize {
    deep_size(pair) + INDEX_BYTES
}

/// One hash partition of one side of a join.
struct Bucket {
    pairs: Output,
    /// The estimated size of a hash table built from `pairs`.
    bytes: usize,
}

impl Bucket {
    fn read<T: Row>(&self, task: &TaskContext<'_>, sink: CowSink<'_, T>) -> Result<(), Halt> {
        OpenBlock::new(&self.pairs.block())?.read(task, &Halt::from, sink)
    }
}

/// Distributes pairs to buckets. Each recursion level uses a different hash function.
struct Splitter<K, V> {
    writer: BlockWriter<(K, V)>,
    bytes: [usize; BUCKETS_PER_SPLIT],
    level: u64,
}

impl<K: Key, V: Row> Splitter<K, V> {
    fn new(task: &TaskContext<'_>, level: u64) -> Self {
        // Leave three quarters of the memory limit to the hash table.
        let writer =
            BlockWriter::new(task, BUCKETS_PER_SPLIT).with_limit(task.spill_policy().0 / 4);
        Self {
            writer,
            bytes: [0; BUCKETS_PER_SPLIT],
            level,
        }
    }

    fn push(&mut self, pair: (K, V)) -> Result<(), Halt> {
        // These keys all hashed to the same partition or bucket before, so each level needs an
        // independent hash to separate them.
        let hash = seeded_rng::splitmix64(&mut (key_hash(&pair.0) ^ self.level));
        let bucket = hash_to_bucket(hash, BUCKETS_PER_SPLIT);
        self.bytes[bucket] += table_size(&pair);
        self.writer.push(bucket, pair)
    }

    fn finish(self) -> Result<Vec<Bucket>, Halt> {
        let buckets = self.writer.finish()?.into_iter().zip(self.bytes);
        Ok(buckets
            .map(|(pairs, bytes)| Bucket { pairs, bytes })
            .collect())
    }
}
