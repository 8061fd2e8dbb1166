//! The hash table of a join.
//!
//! A batch of keys is looked up in passes. A filter of one bit for each key, which fits the CPU
//! cache, rules out most keys without a match. The other passes prefetch what the next one reads,
//! so that the cache misses of a batch overlap.

use crate::Row;
use crate::data::{Key, key_hash};
use crate::row::{has_heap, prefetch_at};

/// The sentinel that ends a chain of pair indexes. It also limits the number of pairs in a table.
pub(crate) const END_OF_CHAIN: u32 = u32::MAX;
/// A bound for the memory of the index, for each pair.
pub(crate) const INDEX_BYTES: usize = 32;
const FILTER_BITS_PER_KEY: usize = 8;

/// The bits of a hash that the table uses. The highest have chosen the key's partition already.
#[derive(Clone, Copy, Default, PartialEq)]
struct Tag(u32);

impl Tag {
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "it takes some of the bits")]
    fn of(key: &impl Key) -> Self {
        Self((key_hash(key) >> 20) as u32)
    }

    /// `count` is a power of two.
    #[inline(always)]
    fn below(self, count: usize) -> usize {
        self.0 as usize & (count - 1)
    }
}

#[derive(Clone, Copy)]
struct Slot {
    tag: Tag,
    /// The index of the key's last pair, or [`END_OF_CHAIN`] if the slot is free.
    head: u32,
}

/// A row of a batch that has a match.
#[derive(Clone, Copy, Default)]
pub(crate) struct Match {
    pub(crate) row: usize,
    /// The first pair of its chain.
    pub(crate) head: u32,
    tag: Tag,
}

/// A hash index over a slice of pairs, with linear probing.
pub(crate) struct JoinIndex {
    filter: Vec<u8>,
    slots: Vec<Slot>,
    /// For each pair, the index of the previous pair with the same key. Empty if all keys are
    /// unique.
    previous: Vec<u32>,
}

impl JoinIndex {
    pub(crate) fn of<K: Key, W>(pairs: &[(K, W)]) -> Self {
        let free = Slot {
            tag: Tag(0),
            head: END_OF_CHAIN,
        };
        let filter_bytes = (pairs.len() * FILTER_BITS_PER_KEY / 8).next_power_of_two();
        let mut index = Self {
            filter: vec![0; filter_bytes.max(1 << 10)],
            slots: vec![free; (pairs.len() + pairs.len() / 2 + 1).next_power_of_two()],
            previous: Vec::new(),
        };
        let mut heads = 0..END_OF_CHAIN;
        let mut tags = Vec::new();
        for batch in pairs.chunks(64) {
            tags.clear();
            tags.extend(batch.iter().map(|(key, _)| Tag::of(key)));
            tags.iter()
                .for_each(|tag| prefetch_at(index.first_slot(*tag)));
            for (((key, _), &tag), head) in batch.iter().zip(&tags).zip(&mut heads) {
                let bit = tag.below(8 * index.filter.len());
                index.filter[bit / 8] |= 1 << (bit % 8);
                let at = index.position(tag, |other| pairs[other as usize].0 == *key);
                let earlier = std::mem::replace(&mut index.slots[at], Slot { tag, head });
                if earlier.head != END_OF_CHAIN {
                    index.previous.resize(pairs.len(), END_OF_CHAIN);
                    index.previous[head as usize] = earlier.head;
                }
            }
        }
        index
    }

    #[inline(always)]
    fn may_contain(&self, tag: Tag) -> bool {
        let bit = tag.below(8 * self.filter.len());
        self.filter[bit / 8] >> (bit % 8) & 1 != 0
    }

    #[inline(always)]
    fn first_slot(&self, tag: Tag) -> &Slot {
        &self.slots[tag.below(self.slots.len())]
    }

    /// Returns the slot with this tag whose head `is_match` accepts, or else a free one.
    #[inline(always)]
    fn position(&self, tag: Tag, is_match: impl Fn(u32) -> bool) -> usize {
        let mut at = tag.below(self.slots.len());
        loop {
            let slot = self.slots[at];
            if slot.head == END_OF_CHAIN || (slot.tag == tag && is_match(slot.head)) {
                return at;
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
    }
}

/// One task's view of some pairs and their index.
pub(crate) struct JoinTable<'a, K, W> {
    pairs: &'a [(K, W)],
    index: &'a JoinIndex,
    /// The chains of the index, or none if only one pair of each key counts.
    previous: &'a [u32],
    /// Whether each pair has been matched. Empty if the join does not output unmatched pairs of
    /// this side.
    matched: Vec<bool>,
}

impl<'a, K: Key, W: Row> JoinTable<'a, K, W> {
    pub(crate) fn new(pairs: &'a [(K, W)], index: &'a JoinIndex, tracks_matches: bool) -> Self {
        let matched = vec![false; if tracks_matches { pairs.len() } else { 0 }];
        Self {
            pairs,
            index,
            previous: &index.previous,
            matched,
        }
    }

    /// Hides all but one pair of each key.
    pub(crate) fn without_repeats(self) -> Self {
        Self {
            previous: &[],
            ..self
        }
    }

    #[inline(always)]
    fn head_with_tag(&self, key: &K, tag: Tag) -> u32 {
        let is_match = |head| self.pairs[head as usize].0 == *key;
        self.index.slots[self.index.position(tag, is_match)].head
    }

    /// Returns the index of the first pair in the chain for `key`, or [`END_OF_CHAIN`] if there is
    /// none.
    #[inline]
    pub(crate) fn head(&self, key: &K) -> u32 {
        self.head_with_tag(key, Tag::of(key))
    }

    /// Returns the rows of `batch` that have a match, in their order.
    pub(crate) fn find_matches<'m, V>(
        &self,
        batch: &[(K, V)],
        scratch: &'m mut Vec<Match>,
    ) -> &'m [Match] {
        scratch.resize(scratch.len().max(batch.len()), Match::default());
        let mut count = 0;
        for (row, (key, _)) in batch.iter().enumerate() {
            let tag = Tag::of(key);
            scratch[count] = Match { row, head: 0, tag };
            count += usize::from(self.index.may_contain(tag));
        }
        let candidates = &mut scratch[..count];
        candidates
            .iter()
            .for_each(|it| prefetch_at(self.index.first_slot(it.tag)));
        for candidate in candidates.iter_mut() {
            candidate.head = self.index.slots[self.index.position(candidate.tag, |_| true)].head;
            self.pairs
                .get(candidate.head as usize)
                .inspect(|pair| prefetch_at(*pair));
        }
        if has_heap::<K>() || W::ALLOCATES {
            let pairs = candidates
                .iter()
                .filter_map(|it| self.pairs.get(it.head as usize));
            pairs.for_each(Row::prefetch);
        }
        count = 0;
        for at in 0..candidates.len() {
            let mut candidate = candidates[at];
            let key = &batch[candidate.row].0;
            if self
                .pairs
                .get(candidate.head as usize)
                .is_some_and(|pair| pair.0 != *key)
            {
                candidate.head = self.head_with_tag(key, candidate.tag);
            }
            candidates[count] = candidate;
            count += usize::from(candidate.head != END_OF_CHAIN);
        }
        &scratch[..count]
    }

    /// Returns whether a row has at most one match, and the table need not know which.
    pub(crate) fn is_plain_lookup(&self) -> bool {
        self.previous.is_empty() && self.matched.is_empty()
    }

    #[inline(always)]
    pub(crate) fn value(&self, at: u32) -> &'a W {
        &self.pairs[at as usize].1
    }

    /// Returns the pair at index `at`, and advances `at` to the next pair with the same key.
    #[inline]
    pub(crate) fn next_match(&mut self, at: &mut u32) -> Option<&'a (K, W)> {
        let index = *at as usize;
        let pair = self.pairs.get(index)?;
        if let Some(matched) = self.matched.get_mut(index) {
            *matched = true;
        }
        *at = *self.previous.get(index).unwrap_or(&END_OF_CHAIN);
        Some(pair)
    }

    pub(crate) fn unmatched(&self) -> impl Iterator<Item = &'a (K, W)> {
        let pairs = self.pairs.iter().zip(&self.matched);
        pairs.filter_map(|(pair, matched)| (!matched).then_some(pair))
    }
}
