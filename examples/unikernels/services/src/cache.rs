//! A file cache. It evicts the least frequently used entry rather than the least recently used, so
//! that one scan of all files does not flush the popular ones.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

/// A cache of named values, limited by their total size in bytes.
#[derive(Debug)]
pub struct Cache<T> {
    entries: BTreeMap<String, Entry<T>>,
    used: usize,
    limit: usize,
}

#[derive(Debug)]
struct Entry<T> {
    value: Arc<T>,
    size: usize,
    asked: u32,
}

impl<T> Cache<T> {
    /// Creates an empty cache of `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            used: 0,
            limit,
        }
    }

    /// Unused cache capacity in bytes.
    #[must_use]
    pub fn room(&self) -> usize {
        self.limit - self.used
    }

    /// Returns the cached value for `name`, if any.
    pub fn get(&mut self, name: &str) -> Option<Arc<T>> {
        let entry = self.entries.get_mut(name)?;
        entry.asked = entry.asked.saturating_add(1);
        Some(Arc::clone(&entry.value))
    }

    /// Inserts a value of `size` bytes, evicting the least frequently used entries as needed.
    pub fn insert(&mut self, name: &str, value: Arc<T>, size: usize) {
        if size > self.limit {
            return;
        }
        while self.used + size > self.limit {
            let least = self.entries.iter().min_by_key(|(_, entry)| entry.asked);
            let Some(least) = least.map(|(name, _)| name.clone()) else {
                return;
            };
            self.remove(&least);
            // Age the counters, so that formerly popular entries are evicted eventually.
            for entry in self.entries.values_mut() {
                entry.asked -= entry.asked / 8;
            }
        }
        self.remove(name);
        self.used += size;
        let entry = Entry {
            value,
            size,
            asked: 1,
        };
        self.entries.insert(name.into(), entry);
    }

    fn remove(&mut self, name: &str) {
        if let Some(entry) = self.entries.remove(name) {
            self.used -= entry.size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_does_not_evict_popular_entries() {
        let mut cache = Cache::new(10);
        cache.insert("popular", Arc::new(1), 2);
        for _ in 0..1000 {
            assert!(cache.get("popular").is_some());
        }
        for number in 0..30 {
            cache.insert(&alloc::format!("{number}"), Arc::new(number), 2);
            assert!(cache.used <= 10);
        }
        assert_eq!(cache.get("popular").as_deref(), Some(&1));
        assert!(cache.get("0").is_none() && cache.get("29").is_some());
        cache.insert("too large", Arc::new(0), 11);
        assert!(cache.get("too large").is_none());
    }
}
