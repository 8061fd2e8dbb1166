//! A map from address ranges, which may overlap, to values.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

const CACHE_SLOTS: usize = 16;

/// Addresses that all have the same values.
#[derive(Clone)]
struct Segment<T> {
    first: u64,
    last: u64,
    /// In ascending order.
    values: Rc<Vec<T>>,
}

/// Each operation visits only the ranges that overlap its own.
pub(crate) struct RangeMap<T> {
    /// A partition of all addresses, keyed by `first`. Neighbours have different values.
    segments: BTreeMap<u64, Segment<T>>,
    len: usize,
    /// The segments that [`get`](Self::get) has found since the last change.
    cache: Vec<Option<Segment<T>>>,
}

impl<T> Default for RangeMap<T> {
    fn default() -> Self {
        let everything = Segment {
            first: 0,
            last: u64::MAX,
            values: Rc::default(),
        };
        Self {
            segments: BTreeMap::from([(0, everything)]),
            len: 0,
            cache: Vec::new(),
        }
    }
}

impl<T: Clone + Ord> RangeMap<T> {
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value, if there is exactly one.
    pub(crate) fn only(&self) -> Option<&T> {
        let mut segments = (self.len == 1).then(|| self.segments.values())?;
        segments.find_map(|segment| segment.values.first())
    }

    /// Adds `value`, which must be greater than all others, for a range that is not empty.
    pub(crate) fn insert(&mut self, range: RangeInclusive<u64>, value: &T) {
        self.len += 1;
        self.update(range, |values| values.push(value.clone()));
    }

    /// Removes a value that was inserted for `range`.
    pub(crate) fn remove(&mut self, range: RangeInclusive<u64>, value: &T) {
        self.len -= 1;
        self.update(range, |values| values.retain(|other| other != value));
    }

    /// Returns whether any address from `first` to `last` has a value.
    #[inline]
    pub(crate) fn overlaps(&self, first: u64, last: u64) -> bool {
        !self.is_empty() && {
            // The segment after an empty one has values.
            let segment = self.segment(first);
            !segment.values.is_empty() || segment.last < last
        }
    }

    /// Returns the values of the addresses from `first` to `last`, in ascending order.
    #[inline(always)]
    pub(crate) fn get(&mut self, first: u64, last: u64) -> Rc<Vec<T>> {
        match self.cache.get(cache_slot(first)) {
            Some(Some(it)) if it.first <= first && last <= it.last => Rc::clone(&it.values),
            _ => self.search(first, last),
        }
    }

    #[inline(never)]
    fn search(&mut self, first: u64, last: u64) -> Rc<Vec<T>> {
        let segment = self.segment(first).clone();
        if last <= segment.last {
            self.cache.resize(CACHE_SLOTS, None);
            return Rc::clone(&self.cache[cache_slot(first)].insert(segment).values);
        }
        let segments = self.segments.range(segment.first..=last);
        let mut values = Vec::from_iter(segments.flat_map(|(_, it)| it.values.iter().cloned()));
        values.sort_unstable();
        values.dedup();
        Rc::new(values)
    }

    fn segment(&self, address: u64) -> &Segment<T> {
        let found = self.segments.range(..=address).next_back();
        found.expect("a segment starts at 0").1
    }

    fn update(&mut self, range: RangeInclusive<u64>, change: impl Fn(&mut Vec<T>)) {
        self.cache.clear();
        let boundaries = [*range.start(), range.end().wrapping_add(1)];
        for address in boundaries {
            self.split_at(address);
        }
        for (_, segment) in self.segments.range_mut(range) {
            change(Rc::make_mut(&mut segment.values));
        }
        for address in boundaries {
            self.merge_at(address);
        }
    }

    fn split_at(&mut self, first: u64) {
        if let Some((_, before)) = self.segments.range_mut(..first).next_back()
            && before.last >= first
        {
            let after = Segment {
                first,
                ..before.clone()
            };
            before.last = first - 1;
            self.segments.insert(first, after);
        }
    }

    /// Joins the segment that starts at `first` to the previous one, if their values are equal.
    fn merge_at(&mut self, first: u64) {
        let mut segments = self.segments.range_mut(..=first).rev();
        if let (Some((_, after)), Some((_, before))) = (segments.next(), segments.next())
            && before.values == after.values
        {
            before.last = after.last;
            self.segments.remove(&first);
        }
    }
}

#[inline(always)]
fn cache_slot(address: u64) -> usize {
    (address ^ address >> 4) as usize % CACHE_SLOTS
}

#[cfg(test)]
mod tests {
    use seeded_rng::splitmix64;

    use super::*;

    #[test]
    fn agrees_with_a_list_of_ranges() {
        let mut seed = 0;
        // Addresses at both ends of the address space.
        let mut range = || {
            let [a, b] = [(); 2].map(|()| (splitmix64(&mut seed) % 16).wrapping_sub(8));
            a.min(b)..=a.max(b)
        };
        let (mut map, mut list) = (RangeMap::default(), Vec::new());
        for value in 0..2_000_usize {
            let added = range();
            map.insert(added.clone(), &value);
            list.push((added, value));
            while list.len() > value % 7 {
                let (removed, value) = list.remove(value % list.len());
                map.remove(removed, &value);
            }
            assert!(map.segments.len() <= 2 * list.len() + 1);
            assert_eq!(map.only().is_some(), list.len() == 1);
            for (first, last) in [(); 8].map(|()| range().into_inner()) {
                let overlapping = (list.iter())
                    .filter(|(range, _)| *range.start() <= last && first <= *range.end());
                let expected = Vec::from_iter(overlapping.map(|(_, value)| *value));
                assert_eq!(map.overlaps(first, last), !expected.is_empty());
                assert_eq!(*map.get(first, last), expected);
            }
        }
    }
}
