//! A storage that outlives a run, and saves tests from waiting for a disk.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use chandy_lamport::{MemoryStorage, Storage};

/// A storage whose clones share their files.
#[derive(Clone, Default)]
pub(crate) struct SharedStorage(Arc<Mutex<MemoryStorage>>);

impl SharedStorage {
    pub(crate) fn files(&self) -> MutexGuard<'_, MemoryStorage> {
        self.0.lock().unwrap()
    }
}

impl Storage for SharedStorage {
    type Error = Infallible;

    fn put(&mut self, name: &str, bytes: &[u8]) -> Result<(), Infallible> {
        self.files().put(name, bytes)
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Infallible> {
        self.files().read(name)
    }

    fn names(&self) -> Result<Vec<String>, Infallible> {
        self.files().names()
    }

    fn delete(&mut self, name: &str) -> Result<(), Infallible> {
        self.files().delete(name)
    }
}
