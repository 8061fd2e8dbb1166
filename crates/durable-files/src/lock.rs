//! Exclusive locks that the operating system releases when their process ends.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::Path;

#[cfg(unix)]
use rustix::fs::{FlockOperation, flock};

/// An exclusive lock on a file, which is released on drop. It also excludes other locks of the same
/// process.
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
        Self::new(open(path)?, FlockOperation::NonBlockingLockExclusive)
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
        // Others may read the file, as a backup does, but not open it for writing.
        match for_writing().share_mode(FILE_SHARE_READ).open(path) {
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
        for_writing().open(path)?;
        Err(ErrorKind::Unsupported.into())
    }

    /// Locks the file at `path`, and waits for that if necessary.
    ///
    /// # Errors
    ///
    /// If it cannot be opened, or its file system has no locks.
    #[cfg(unix)]
    pub fn acquire(path: &Path) -> io::Result<Self> {
        Self::new(open(path)?, FlockOperation::LockExclusive)
    }

    /// Whether the file has been deleted or replaced, so that another process can lock a new one.
    /// Windows does not permit that.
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

/// Returns options that open the lock file for writing, which NFS requires for an exclusive lock.
fn for_writing() -> OpenOptions {
    let mut options = File::options();
    options.write(true).create(true).truncate(false);
    options
}

#[cfg(unix)]
fn open(path: &Path) -> io::Result<File> {
    match for_writing().open(path) {
        // Another user has created the file. A local file system locks it anyway, and NFS refuses.
        Err(error) if is_read_only(&error) => File::open(path).map_err(|_| error),
        opened => opened,
    }
}

fn is_read_only(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    )
}

/// An exclusive lock on a directory, which is released on drop.
///
/// It locks a file in the directory, because NFS keeps a lock on a directory to one host. On Unix
/// it also locks the directory itself, which is the only lock that release 0.1.1 takes.
#[derive(Debug)]
pub struct DirLock {
    // The lock on the file. It is released first, so that the next holder of the directory lock
    // finds the file unlocked.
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
            Err(error) if is_read_only(&error) && !path.exists() => None,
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
