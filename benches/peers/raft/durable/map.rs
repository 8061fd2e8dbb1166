//! The replicated state of both implementations.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

const KEYS: u64 = 10_000;
pub(crate) const WRITES_PER_SNAPSHOT: u64 = 50_000;

pub(crate) static SNAPSHOTS: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Put {
    key: ByteArray<8>,
    value: ByteArray<8>,
}

impl Put {
    pub(crate) fn new(number: u64) -> Self {
        Self {
            key: (number % KEYS).to_le_bytes().into(),
            value: number.to_le_bytes().into(),
        }
    }
}

impl fmt::Display for Put {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Map(Arc<Mutex<Contents>>);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Contents {
    values: HashMap<ByteArray<8>, ByteArray<8>>,
    puts: u64,
}

impl Map {
    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().expect("no thread has panicked")
    }

    pub(crate) fn put(&self, Put { key, value }: Put) {
        let mut contents = self.lock();
        contents.values.insert(key, value);
        contents.puts += 1;
    }

    pub(crate) fn lock_for_snapshot(&self) -> MutexGuard<'_, Contents> {
        SNAPSHOTS.fetch_add(1, Relaxed);
        self.lock()
    }

    pub(crate) fn replace(&self, contents: Contents) {
        *self.lock() = contents;
    }

    /// The number of applied puts, and the sum of the values.
    pub(crate) fn summary(&self) -> (u64, u64) {
        let contents = self.lock();
        (
            contents.puts,
            contents
                .values
                .values()
                .map(|value| u64::from_le_bytes(**value))
                .sum(),
        )
    }
}
