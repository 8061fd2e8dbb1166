//! Atomic, durable file replacement.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
#[cfg(unix)]
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{self, Path, PathBuf};

use tempfile::TempPath;

use crate::directory::{parent_dir, sync_parent};

/// Options that create a file for its owner alone. An existing file keeps its permissions.
#[must_use]
pub fn private_options() -> OpenOptions {
    #[cfg_attr(not(unix), expect(unused_mut, reason = "only Unix has modes"))]
    let mut options = File::options();
    #[cfg(unix)]
    options.mode(0o600);
    options
}

/// A temporary file that atomically replaces its target once complete. Dropping it earlier deletes
/// it.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    path: PathBuf,
    /// `None` if the target is a pipe or device, because those are written directly.
    temporary: Option<TempPath>,
}

impl NewFile {
    /// Starts writing a replacement for `path` that only this user can read. This method is
    /// suitable for user-supplied paths: it follows symbolic links, and writes directly to a pipe
    /// or device.
    ///
    /// # Errors
    ///
    /// If its directory cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::create_with(path, private_options())
    }

    /// Like [`create`](Self::create), for an output that is meant for others. It follows the umask,
    /// and is never more open than the file that it replaces.
    ///
    /// # Errors
    ///
    /// If its directory cannot be written.
    pub fn create_published(path: &Path) -> io::Result<Self> {
        #[cfg_attr(not(unix), expect(unused_mut, reason = "only Unix has modes"))]
        let mut options = File::options();
        // Pass the old file's mode to `open`, where the umask still applies, because a sandbox may
        // deny `chmod`.
        #[cfg(unix)]
        if let Ok(old) = fs::metadata(path) {
            options.mode(old.permissions().mode() & 0o666);
        }
        Self::create_with(path, options)
    }

    /// Starts writing a private replacement for `path` at `temporary`, which no other writer may
    /// use. A fixed name lets the next run overwrite or remove what a crash has left.
    ///
    /// # Errors
    ///
    /// If `temporary` cannot be written.
    pub fn create_at(temporary: PathBuf, path: &Path) -> io::Result<Self> {
        let mut options = private_options();
        options.write(true).create(true).truncate(true);
        Ok(Self {
            file: options.open(&temporary)?,
            path: path.to_owned(),
            temporary: Some(TempPath::try_from_path(temporary)?),
        })
    }

    fn create_with(path: &Path, mut options: OpenOptions) -> io::Result<Self> {
        // Make the path absolute, because the current directory may change before the rename.
        let path = path::absolute(link_target(path))?;
        if fs::metadata(&path).is_ok_and(|old| !old.is_file()) {
            return Ok(Self {
                file: File::options().write(true).open(&path)?,
                path,
                temporary: None,
            });
        }
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".new-");
        options.read(true).write(true).create_new(true);
        let (file, temporary) = tempfile::Builder::new()
            .prefix(&prefix)
            .make_in(parent_dir(&path), |temporary| options.open(temporary))?
            .into_parts();
        Ok(Self {
            file,
            path,
            temporary: Some(temporary),
        })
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
    pub fn keep(self) -> io::Result<File> {
        if let Some(mut temporary) = self.temporary {
            self.file.sync_all()?;
            // On Windows, `TempPath::persist` cannot replace a file that a reader has open.
            fs::rename(&temporary, &self.path)?;
            temporary.disable_cleanup(true);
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
