//! Atomic, durable file replacement.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
#[cfg(unix)]
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{self, Path, PathBuf};

use crate::directory::{parent_dir, sync_parent};

/// A temporary file that atomically replaces its target once complete. Dropping it earlier deletes
/// it.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    path: PathBuf,
    temporary: Temporary,
}

/// The path of a temporary file, which is deleted on drop. The path is `None` if the target is a
/// pipe or device, because those are written directly.
#[derive(Debug)]
struct Temporary(Option<PathBuf>);

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // Ignore errors, because the caller already has the error that made it abandon the
            // file.
            let _ = fs::remove_file(path);
        }
    }
}

impl NewFile {
    /// Starts writing a replacement for `path`. This method is suitable for user-supplied paths: it
    /// follows symbolic links, keeps a private file private, and writes directly to a pipe or
    /// device.
    ///
    /// # Errors
    ///
    /// If its directory cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
        let path = link_target(path);
        let old = fs::metadata(&path).ok();
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            return Ok(Self {
                file: File::options().write(true).open(&path)?,
                path,
                temporary: Temporary(None),
            });
        }
        let mut options = File::options();
        // Pass the old file's mode to `open`, where the umask still applies, because a sandbox may
        // deny `chmod`.
        #[cfg(unix)]
        options.mode(old.map_or(0o666, |old| old.permissions().mode() & 0o666));
        let prefix = path.file_name().unwrap_or_default();
        Self::create_with_random_name(&path, prefix, &mut options)
    }

    /// Starts writing a replacement for `path` that only this user can read. Its temporary name is
    /// hidden.
    ///
    /// # Errors
    ///
    /// If its directory cannot be written.
    pub fn create_private(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        #[cfg(unix)]
        options.mode(0o600);
        Self::create_with_random_name(path, OsStr::new(""), &mut options)
    }

    /// Starts writing a replacement for `path` at `temporary`, which no other writer may use. A
    /// fixed name lets the next run overwrite or remove what a crash has left.
    ///
    /// # Errors
    ///
    /// If `temporary` cannot be written.
    pub fn create_at(temporary: PathBuf, path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::create(&temporary)?,
            path: path.to_owned(),
            temporary: Temporary(Some(temporary)),
        })
    }

    fn create_with_random_name(
        path: &Path,
        prefix: &OsStr,
        options: &mut fs::OpenOptions,
    ) -> io::Result<Self> {
        // Make the path absolute, because the current directory may change before the rename.
        let path = path::absolute(path)?;
        let options = options.read(true).write(true).create_new(true);
        loop {
            // Keep the random suffix short, because the target's name may be close to the length
            // limit.
            let (mut name, random) = (prefix.to_owned(), RandomState::new().hash_one(()) >> 40);
            name.push(format!(".new-{random:06x}"));
            let temporary = parent_dir(&path).join(name);
            match options.open(&temporary) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                opened => {
                    return Ok(Self {
                        file: opened?,
                        path,
                        temporary: Temporary(Some(temporary)),
                    });
                }
            }
        }
    }

    /// The file being written.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file, renames it into place and syncs its directory.
    ///
    /// # Errors
    ///
    /// On I/O errors. The old file is intact unless only the directory sync failed.
    pub fn keep(mut self) -> io::Result<File> {
        if let Some(temporary) = &self.temporary.0 {
            self.file.sync_all()?;
            fs::rename(temporary, &self.path)?;
            self.temporary.0 = None;
            sync_parent(&self.path)?;
        }
        Ok(self.file)
    }
}

/// Follows the symbolic links in `path`, and returns the path of the file that [`NewFile::create`]
/// would replace. That file need not exist.
#[must_use]
pub fn link_target(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    // Follow dangling symbolic links. A cycle of links ends the loop too, because its error is not
    // `NotFound`.
    while fs::metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        && let Ok(link) = fs::read_link(&path)
    {
        path = parent_dir(&path).join(link);
    }
    fs::canonicalize(&path).unwrap_or(path)
}
