//! A bit set with a compact encoding when its members are mostly a prefix.

/// A set of operation ranks.
#[derive(Clone, Debug)]
pub(crate) struct PrefixSet {
    words: Vec<u64>,
    /// All words below this index have all their bits set.
    low: usize,
    /// All words at or above this index are zero.
    high: usize,
}

impl PrefixSet {
    /// An empty set with room for `count` ranks.
    pub(crate) fn new(count: usize) -> Self {
        Self {
            words: vec![0; count.div_ceil(64)],
            low: 0,
            high: 0,
        }
    }

    pub(crate) fn contains(&self, rank: usize) -> bool {
        self.words[rank / 64] >> (rank % 64) & 1 == 1
    }

    pub(crate) fn insert(&mut self, rank: usize) {
        self.words[rank / 64] |= 1 << (rank % 64);
        self.high = self.high.max(rank / 64 + 1);
        while self.words.get(self.low) == Some(&u64::MAX) {
            self.low += 1;
        }
    }

    pub(crate) fn remove(&mut self, rank: usize) {
        self.words[rank / 64] &= !(1 << (rank % 64));
        self.low = self.low.min(rank / 64);
        while self.high > 0 && self.words[self.high - 1] == 0 {
            self.high -= 1;
        }
    }

    /// Appends an encoding that is unique among sets of the same capacity.
    pub(crate) fn append_encoding(&self, key: &mut Vec<u64>) {
        key.push(self.low as u64);
        key.extend(self.words.get(self.low..self.high).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn prefix_set_keys_are_equal_exactly_when_the_sets_are_equal(
            flips in prop::collection::vec(0..200usize, 0..400),
            filled in 0..200usize,
        ) {
            let mut set = PrefixSet::new(200);
            let mut model = BTreeSet::new();
            let mut seen: HashMap<Vec<u64>, BTreeSet<usize>> = HashMap::new();
            for rank in (0..filled).chain(flips) {
                if model.insert(rank) {
                    set.insert(rank);
                } else {
                    model.remove(&rank);
                    set.remove(rank);
                }
                prop_assert_eq!(set.contains(rank), model.contains(&rank));
                let mut key = Vec::new();
                set.append_encoding(&mut key);
                if let Some(same) = seen.get(&key) {
                    prop_assert_eq!(same, &model);
                }
                prop_assert!(seen.iter().all(|(k, m)| m != &model || k == &key));
                seen.insert(key, model.clone());
            }
        }
    }
}
