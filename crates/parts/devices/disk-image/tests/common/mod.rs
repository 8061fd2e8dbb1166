//! Helpers that create temporary disk images.

use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

/// A directory that is deleted after the test.
pub(crate) struct TestDir(TempDir);

impl TestDir {
    pub(crate) fn new() -> Self {
        exclude_other_tests();
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, bytes).unwrap();
        path
    }
}

/// Holds a mutex until the test's thread ends. A child process shares all file locks until its
/// `exec`, so one test's child could keep an image locked that another test has closed.
fn exclude_other_tests() {
    static MUTEX: Mutex<()> = Mutex::new(());
    thread_local! {
        static GUARD: MutexGuard<'static, ()> =
            MUTEX.lock();
    }
    GUARD.with(|_| ());
}

/// Returns `count` sectors, each of which starts with its own sector number.
pub(crate) fn sectors(count: u32) -> Vec<u8> {
    let sector = |number: u32| {
        let mut sector = [0x11; 512];
        sector[..4].copy_from_slice(&number.to_le_bytes());
        sector
    };
    (0..count).flat_map(sector).collect()
}
