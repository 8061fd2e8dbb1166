//! Checkpoints in a directory.

use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;

use durable_files::NewFile;

use crate::files::checkpoint::Storage;

/// A directory for checkpoints, for example on a network file system.
///
/// ```
/// use std::sync::Arc;
///
/// # let (context, temporary) = (rdd::Context::local(2)?, tempfile::tempdir()?);
/// # let path = temporary.path();
/// let storage = Arc::new(rdd::Directory::new(path)?);
/// context.parallelize(1..=3u32, 2).checkpoint(storage.clone(), "numbers")?;
///
/// // This also works in a later run of the program.
/// assert_eq!(context.restore::<u32>(storage, "numbers")?.collect()?, [1, 2, 3]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Directory(PathBuf);

impl Directory {
    /// Opens the directory at `path`, and creates it if necessary.
    ///
    /// # Errors
    ///
    /// If the directory cannot be created.
    pub fn new(path: impl Into<PathBuf>) -> io::Result<Self> {
        let path = path.into();
        durable_files::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Storage for Directory {
    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = self.0.join(name);
        durable_files::create_dir_all(path.parent().unwrap_or(&self.0))?;
        let new = NewFile::create(&path)?;
        new.file().write_all(bytes)?;
        new.keep().map(drop)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.0.join(name))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }
}
