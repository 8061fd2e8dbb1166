//! Old values of keys that have changed after a snapshot was taken and before its file was written.

use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use std::collections::HashMap;

use fjall::{UserKey, UserValue};
use parking_lot::Mutex;

/// The overwritten values that an incremental snapshot still needs. The thread that updates the
/// tree saves them, and the thread that writes the snapshot files takes them.
pub(super) struct OldValues(Mutex<SavedValues>);

struct SavedValues {
    by_key: HashMap<UserKey, UserValue>,
    /// Remaining space in bytes.
    free_bytes: usize,
    /// Whether some old values were not saved, so that a missing key must be looked up in the view.
    is_partial: bool,
}

impl OldValues {
    fn new(free_bytes: usize) -> Self {
        Self(Mutex::new(SavedValues {
            by_key: HashMap::new(),
            free_bytes,
            is_partial: false,
        }))
    }

    /// Removes and returns the value that `key` had when the snapshot was taken. Returns
    /// `Some(None)` if the key did not exist then, and `None` if its value may not have been saved.
    pub(super) fn take(&self, key: &[u8]) -> Option<Option<UserValue>> {
        let mut values = self.0.lock();
        match values.by_key.remove(key) {
            None if values.is_partial => None,
            Some(value) => {
                values.free_bytes += size(key, &value);
                Some(Some(value))
            }
            none => Some(none),
        }
    }

    fn save_old_value(&self, key: &UserKey, value: &[u8]) {
        let mut values = self.0.lock();
        match values.free_bytes.checked_sub(size(key, value)) {
            Some(free_bytes) => {
                values.free_bytes = free_bytes;
                // Copy the value, because sharing it could keep a large block of the tree in
                // memory.
                values.by_key.insert(key.clone(), value.into());
            }
            None => values.is_partial = true,
        }
    }
}

/// The saved old values of all incremental snapshots that are still being read.
#[derive(Default)]
pub(super) struct OldValueSets(Vec<Increment>);

struct Increment {
    since: u32,
    epoch: u32,
    values: Weak<OldValues>,
}

impl OldValueSets {
    /// Registers an incremental snapshot that covers the changes after epoch `since`, up to and
    /// including `epoch`.
    pub(super) fn add(&mut self, since: u32, epoch: u32, free_bytes: usize) -> Arc<OldValues> {
        self.0
            .retain(|increment| increment.values.strong_count() > 0);
        let saved = Arc::new(OldValues::new(free_bytes));
        self.0.push(Increment {
            since,
            epoch,
            values: Arc::downgrade(&saved),
        });
        saved
    }

    /// Saves a key's old value, which was written in `epoch`. Call this before changing the key.
    pub(super) fn save_old_value(&self, key: &UserKey, epoch: u32, value: &[u8]) {
        for increment in &self.0 {
            if (increment.since + 1..=increment.epoch).contains(&epoch)
                && let Some(values) = increment.values.upgrade()
            {
                values.save_old_value(key, value);
            }
        }
    }

    /// Marks the saved values as incomplete. Call this before changing keys without saving their
    /// old values.
    pub(super) fn mark_partial(&self) {
        for values in self
            .0
            .iter()
            .filter_map(|increment| increment.values.upgrade())
        {
            values.0.lock().is_partial = true;
        }
    }
}

fn size(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_OVERHEAD
}

/// The memory overhead of a saved entry in bytes, in addition to its key and value.
const ENTRY_OVERHEAD: usize = 80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_values_are_saved_up_to_memory_limit() {
        let mut sets = OldValueSets::default();
        drop(sets.add(0, 1, 0));
        let [fitting, small] =
            [ENTRY_OVERHEAD + 8, ENTRY_OVERHEAD + 7].map(|bytes| sets.add(2, 3, bytes));
        assert_eq!(sets.0.len(), 2);
        for epoch in [2, 3, 3, 4] {
            sets.save_old_value(&"key".into(), epoch, b"value");
            assert_eq!(
                fitting.take(b"key"),
                Some((epoch == 3).then(|| "value".into()))
            );
        }
        assert_eq!(small.take(b"key"), None);
    }
}
