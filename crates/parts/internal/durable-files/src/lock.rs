//! Exclusive locks that the operating system releases when their process ends.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::Path;

#[cfg(unix)]
use rustix::fs::{FlockOperation, flock};

/// An exclusive lock on a file, which is released on drop. Two locks on the same file conflict even
/// if they belong to the same process.
///
/// The file is created if necessary. It is never changed or deleted, because a process that has
/// just opened it could then lock the deleted file while another locks a new one.
#[derive(Debug)]
pub struct FileLock {
    #[cfg_attr(not(unix), expect(dead_code, reason = "the open handle is the lock"))]
    file: Option<File>,
}

impl FileLock {
    /// Locks the file at `path`, without waiting.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if it is locked already. Other errors if it cannot be opened, or
    /// its file system has no locks.
    #[cfg(unix)]
    pub fn try_acquire(path: &Path) -> io::Result<Self> {
        Self::new(
            open_lock_file(path)?,
            FlockOperation::NonBlockingLockExclusive,
        )
    }

    /// Locks the file at `path`, without waiting.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if it is locked already. Other errors if it cannot be opened.
    #[cfg(windows)]
    pub fn try_acquire(path: &Path) -> io::Result<Self> {
        use std::os::windows::fs::OpenOptionsExt;

        const ERROR_SHARING_VIOLATION: i32 = 32;
        const FILE_SHARE_READ: u32 = 1;
        // Allow other processes, such as backup programs, to read the file, but prevent them from
        // opening it for writing.
        match lock_file_options().share_mode(FILE_SHARE_READ).open(path) {
            Err(error) if error.raw_os_error() == Some(ERROR_SHARING_VIOLATION) => {
                Err(ErrorKind::WouldBlock.into())
            }
            opened => opened.map(|file| Self { file: Some(file) }),
        }
    }

    /// Fails, because this platform has no locks.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`], unless the file cannot be opened.
    #[cfg(not(any(unix, windows)))]
    pub fn try_acquire(path: &Path) -> io::Result<Self> {
        lock_file_options().open(path)?;
        Err(ErrorKind::Unsupported.into())
    }

    /// Locks the file at `path`, blocking until the lock is available.
    ///
    /// # Errors
    ///
    /// If it cannot be opened, or its file system has no locks.
    #[cfg(unix)]
    pub fn acquire(path: &Path) -> io::Result<Self> {
        Self::new(open_lock_file(path)?, FlockOperation::LockExclusive)
    }

    /// Locks the file at `path`, blocking until the lock is available.
    ///
    /// # Errors
    ///
    /// If it cannot be opened, or this platform has no locks.
    #[cfg(not(unix))]
    pub fn acquire(path: &Path) -> io::Result<Self> {
        // Windows cannot wait until a file may be opened.
        const RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);
        loop {
            match Self::try_acquire(path) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(RETRY_INTERVAL);
                }
                locked => return locked,
            }
        }
    }

    /// Returns whether the locked file has been deleted or replaced, in which case another process
    /// can lock a new file at the same path. Always returns `false` on Windows, where a locked file
    /// cannot be deleted or replaced.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        #[cfg(unix)]
        return self
            .file
            .as_ref()
            .is_some_and(|file| rustix::fs::fstat(file).is_ok_and(|status| status.st_nlink == 0));
        #[cfg(not(unix))]
        false
    }

    #[cfg(unix)]
    fn new(file: File, operation: FlockOperation) -> io::Result<Self> {
        rustix::io::retry_on_intr(|| flock(&file, operation))?;
        Ok(Self { file: Some(file) })
    }
}

#[cfg(unix)]
impl Drop for FileLock {
    fn drop(&mut self) {
        // Unlock explicitly, because closing the file does not release the lock while a forked
        // child has a copy of the descriptor.
        if let Some(file) = &self.file {
            let _closed_anyway = flock(file, FlockOperation::Unlock);
        }
    }
}

/// Returns the options for opening the lock file. They include write access, because NFS requires
/// it for an exclusive lock.
fn lock_file_options() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).truncate(false);
    options
}

#[cfg(unix)]
fn open_lock_file(path: &Path) -> io::Result<File> {
    match lock_file_options().open(path) {
        // Fall back to opening the file read-only, for example if another user created it. A local
        // file system can still lock a read-only descriptor, but NFS cannot.
        Err(error) if is_write_denied(&error) => File::open(path).map_err(|_| error),
        opened => opened,
    }
}

fn is_write_denied(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}

/// An exclusive lock on a directory, which is released on drop.
///
/// It locks a file in the directory, because NFS keeps a lock on a directory to one host. On Unix
/// it also locks the directory itself, which a child process can inherit.
#[derive(Debug)]
pub struct DirLock {
    // The lock on the file. This field is declared first so that it is dropped first. The next
    // holder of the directory lock then finds the file unlocked.
    _file: Option<FileLock>,
    #[cfg(unix)]
    directory: FileLock,
}

impl DirLock {
    /// Locks `dir` and the file `name` in it, without waiting.
    ///
    /// # Errors
    ///
    /// As [`FileLock::try_acquire`].
    pub fn try_acquire(dir: &Path, name: &str) -> io::Result<Self> {
        #[cfg(unix)]
        let directory = FileLock::new(File::open(dir)?, FlockOperation::NonBlockingLockExclusive)?;
        let path = dir.join(name);
        let file = match FileLock::try_acquire(&path) {
            // Skip the file lock if the directory is read-only, because this process cannot create
            // other files there either.
            Err(error) if is_write_denied(&error) && !path.exists() => None,
            locked => Some(locked?),
        };
        Ok(Self {
            _file: file,
            #[cfg(unix)]
            directory,
        })
    }

    /// Unlocks the file, and returns the directory, which stays locked until all copies of its
    /// descriptor are closed. A child process can inherit it, and then lock the file itself.
    #[cfg(unix)]
    #[must_use]
    pub fn into_directory(mut self) -> File {
        let directory = self.directory.file.take();
        directory.expect("only this method takes the file")
    }
}
