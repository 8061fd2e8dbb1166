//! Tracks the keys that were changed between snapshots.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::iter;

/// Keys that were changed or removed, by epoch. A key may be listed twice.
pub(super) struct Changed {
    now: Keys,
    before: Vec<(u32, Arc<Keys>)>,
    most: usize,
    /// The list was too long: some keys are missing.
    is_partial: bool,
    /// The snapshot from which on all changes are known.
    since: Option<u32>,
}

/// Keys, each after its length: separate vectors would take several times as much memory for short
/// keys.
#[derive(Default)]
pub(super) struct Keys(Vec<u8>);

impl Keys {
    fn add(&mut self, key: &[u8]) {
        // Trees do not accept longer keys.
        let length = u16::try_from(key.len()).unwrap_or(u16::MAX);
        self.0.extend(length.to_le_bytes());
        self.0.extend(&key[..length.into()]);
    }

    /// The key at an offset, and the offset of the next one.
    fn read(&self, at: usize) -> Option<(&[u8], usize)> {
        let (length, rest) = self.0.get(at..)?.split_first_chunk()?;
        let length = usize::from(u16::from_le_bytes(*length));
        Some((rest.get(..length)?, at + 2 + length))
    }

    /// The offsets of the keys.
    fn offsets(&self) -> impl Iterator<Item = usize> {
        let next = |at: &usize| Some(self.read(*at)?.1);
        iter::successors(Some(0), next).take_while(|at| *at < self.0.len())
    }
}

impl Changed {
    /// Records keys of up to `most` bytes.
    pub(super) fn new(most: usize) -> Self {
        Self {
            now: Keys::default(),
            before: Vec::new(),
            most,
            is_partial: false,
            since: None,
        }
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        if self.is_partial {
            return;
        }
        self.now.add(key);
        let before = self.before.iter().map(|(_, keys)| keys.0.len());
        if self.now.0.len() + before.sum::<usize>() > self.most {
            self.is_partial = true;
            self.now = Keys::default();
            self.before.clear();
        }
    }

    /// Ends an epoch, at the snapshot with its number.
    pub(super) fn end(&mut self, epoch: u32) {
        if core::mem::take(&mut self.is_partial) {
            self.since = Some(epoch);
        } else {
            let mut keys = core::mem::take(&mut self.now);
            keys.0.shrink_to_fit();
            self.before.push((epoch, Arc::new(keys)));
        }
    }

    /// Whether all changes after a snapshot are known.
    pub(super) fn is_complete(&self, since: u32) -> bool {
        !self.is_partial && self.since.is_none_or(|known| since >= known)
    }

    /// The keys changed after a snapshot, without those of the current epoch.
    pub(super) fn since(&self, since: u32) -> Vec<Arc<Keys>> {
        let after = self.before.iter().filter(|(epoch, _)| *epoch > since);
        after.map(|(_, keys)| keys.clone()).collect()
    }

    pub(super) fn discard_changes(&mut self, upto: u32) {
        self.before.retain(|(epoch, _)| *epoch > upto);
        self.since = self.since.max(Some(upto));
    }
}

/// Calls a function once with each key of several lists, in order. Keys are not copied: only their
/// offsets are sorted.
pub(super) fn sorted<T>(
    lists: Vec<Arc<Keys>>,
    mut each: impl FnMut(&[u8]) -> T,
) -> impl Iterator<Item = T> {
    let numbered = (0_u32..).zip(&lists);
    let buckets = numbered.flat_map(|(list, keys)| {
        let buckets = keys.offsets().filter_map(|at| u32::try_from(at).ok());
        buckets.map(move |at| (list, at))
    });
    let mut buckets: Vec<_> = buckets.collect();
    buckets.sort_unstable_by(|a, b| key(&lists, *a).cmp(key(&lists, *b)));
    buckets.dedup_by(|a, b| key(&lists, *a) == key(&lists, *b));
    buckets
        .into_iter()
        .map(move |place| each(key(&lists, place)))
}

/// The key at a place: the list, and the offset in it.
fn key(lists: &[Arc<Keys>], (list, at): (u32, u32)) -> &[u8] {
    let key = lists[list as usize].read(at as usize);
    key.map_or(&[], |(key, _)| key)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn changed(changed: &Changed, since: u32) -> Option<Vec<u8>> {
        let keys = || sorted(changed.since(since), |key| key[0]).collect();
        changed.is_complete(since).then(keys)
    }

    #[test]
    fn change_log_overflow_lasts_until_next_snapshot() {
        let mut keys = Changed::new(3 * 3);
        keys.add(&[1]);
        keys.end(0);
        keys.add(&[3]);
        keys.add(&[2]);
        keys.end(1);
        assert_eq!(changed(&keys, 0), Some(vec![2, 3]));
        keys.add(&[4]);
        assert_eq!(changed(&keys, 0), None);
        keys.add(&[5]);
        keys.end(2);
        assert_eq!(changed(&keys, 1), None);
        keys.add(&[6]);
        keys.end(3);
        assert_eq!(changed(&keys, 2), Some(vec![6]));
        keys.discard_changes(3);
        assert_eq!((changed(&keys, 2), changed(&keys, 3)), (None, Some(vec![])));
    }

    #[test]
    fn changed_keys_are_unique_and_sorted() {
        let mut keys = Changed::new(1 << 20);
        for (epoch, all) in (1..).zip([["b", "", "a"], ["ab", "b", "a"]]) {
            all.iter().for_each(|key| keys.add(key.as_bytes()));
            keys.end(epoch);
        }
        let found: Vec<_> = sorted(keys.since(0), <[u8]>::to_vec).collect();
        assert_eq!(
            found,
            ["", "a", "ab", "b"].map(|key| key.as_bytes().to_vec())
        );
    }
}
