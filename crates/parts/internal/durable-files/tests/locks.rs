//! Tests file and directory locks, including conflicts with locks taken by other hosts.

use std::fs;
use std::io::{self, ErrorKind};

use durable_files::{DirLock, FileLock};

fn is_busy<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn file_lock_is_exclusive_and_keeps_file_contents() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    fs::write(&path, "another program's").unwrap();
    let first = FileLock::try_acquire(&path).unwrap();
    assert!(is_busy(FileLock::try_acquire(&path)));
    drop(first);
    FileLock::try_acquire(&path).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"another program's");
}

/// Simulates another NFS client, which sees only the lock on the file and not the lock on the
/// directory.
#[test]
fn dir_lock_conflicts_with_file_lock() {
    let dir = tempfile::tempdir().unwrap();
    let other_host = || FileLock::try_acquire(&dir.path().join("lock"));
    let held = other_host().unwrap();
    assert!(is_busy(DirLock::try_acquire(dir.path(), "lock")));
    drop(held);
    let _held = DirLock::try_acquire(dir.path(), "lock").unwrap();
    assert!(is_busy(other_host()));
}

#[cfg(unix)]
mod unix {
    use std::fs::File;
    use std::path::Path;

    use rustix::fs::{FlockOperation, flock};

    use super::*;

    fn lock_the_directory_itself(dir: &Path) -> io::Result<File> {
        let directory = File::open(dir)?;
        flock(&directory, FlockOperation::NonBlockingLockExclusive)?;
        Ok(directory)
    }

    #[test]
    fn dir_lock_conflicts_with_a_lock_of_the_directory_itself() {
        let dir = tempfile::tempdir().unwrap();
        let plain = lock_the_directory_itself(dir.path()).unwrap();
        assert!(is_busy(DirLock::try_acquire(dir.path(), "lock")));
        drop(plain);
        let ours = DirLock::try_acquire(dir.path(), "lock").unwrap();
        assert!(is_busy(lock_the_directory_itself(dir.path())));
        drop(ours);
        lock_the_directory_itself(dir.path()).unwrap();
    }

    #[test]
    fn waiting_thread_gets_the_lock_after_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let first = FileLock::acquire(&path).unwrap();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| FileLock::acquire(&path).and_then(|_| fs::read(&path)));
            fs::write(&path, "done").unwrap();
            drop(first);
            assert_eq!(second.join().unwrap().unwrap(), b"done");
        });
    }

    #[test]
    fn directory_stays_locked_after_into_directory() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirLock::try_acquire(dir.path(), "lock").unwrap();
        let inherited = lock.into_directory().try_clone().unwrap();
        assert!(is_busy(DirLock::try_acquire(dir.path(), "lock")));
        FileLock::try_acquire(&dir.path().join("lock")).unwrap();
        drop(inherited);
        DirLock::try_acquire(dir.path(), "lock").unwrap();
    }

    /// NFS grants an exclusive lock only if the file is open for writing; see "NFS details" in
    /// flock(2). The test reads the access mode from the permissions of the link in
    /// `/proc/self/fd`.
    #[cfg(target_os = "linux")]
    #[test]
    fn locked_file_is_open_for_writing() {
        let dir = tempfile::tempdir().unwrap();
        let _lock = DirLock::try_acquire(dir.path(), "lock").unwrap();
        let path = dir.path().join("lock").canonicalize().unwrap();
        let mut links = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let link = links.find(|link| link.path().read_link().is_ok_and(|file| file == path));
        assert!(!link.unwrap().metadata().unwrap().permissions().readonly());
    }
}
