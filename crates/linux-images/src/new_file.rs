//! Atomic, durable file replacement.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::{Builder, NamedTempFile};

/// A temporary file that atomically replaces its target once complete. Dropping it earlier deletes
/// it.
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    file: Kind,
}

#[derive(Debug)]
enum Kind {
    Unnamed(NamedTempFile),
    /// A pipe or device, which is written directly.
    Stream(File),
}

impl NewFile {
    /// Starts writing a replacement for `path`.
    ///
    /// # Errors
    ///
    /// When its directory cannot be written.
    pub fn create(path: &Path) -> io::Result<Self> {
        let path = target(path);
        if fs::metadata(&path).is_ok_and(|there| !there.is_file()) {
            let file = Kind::Stream(File::options().write(true).open(&path)?);
            return Ok(Self { path, file });
        }
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(".new-");
        // A private file stays private. The sandbox may deny `chmod`, so the umask still applies.
        let mode = fs::metadata(&path).map_or(0o666, |old| old.permissions().mode() & 0o666);
        let file = Builder::new()
            .prefix(&prefix)
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(parent_dir(&path))?;
        let file = Kind::Unnamed(file);
        Ok(Self { path, file })
    }

    /// The file being written.
    #[must_use]
    pub fn file(&self) -> &File {
        match &self.file {
            Kind::Unnamed(file) => file.as_file(),
            Kind::Stream(file) => file,
        }
    }

    /// Syncs the file, renames it into place and syncs its directory.
    ///
    /// # Errors
    ///
    /// On I/O errors. The old file is intact unless only the directory sync failed.
    pub fn keep(self) -> io::Result<File> {
        let file = match self.file {
            Kind::Stream(file) => return Ok(file),
            Kind::Unnamed(file) => file,
        };
        file.as_file().sync_all()?;
        let file = file.persist(&self.path).map_err(|error| error.error)?;
        sync_name(&self.path)?;
        Ok(file)
    }
}

/// The file that a replacement of `path` writes: the end of its symbolic links, which need not
/// exist.
#[must_use]
pub fn target(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    // A loop of links has another error.
    while fs::metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        && let Ok(link) = fs::read_link(&path)
    {
        path = parent_dir(&path).join(link);
    }
    fs::canonicalize(&path).unwrap_or(path)
}

/// Makes the directory entry of an already synced file durable.
///
/// # Errors
///
/// If the directory cannot be opened or synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    match File::open(parent_dir(path)).and_then(|dir| dir.sync_all()) {
        // Some file systems do not support syncing a directory.
        Err(error) if error.kind() != ErrorKind::InvalidInput => Err(error),
        _ => Ok(()),
    }
}

/// Syncs the file system that contains a directory. Call it before marking a tree that other
/// programs wrote as complete.
///
/// # Errors
///
/// If the directory cannot be opened or `syncfs` fails.
pub fn sync_below(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}

/// Replaces a file atomically and durably.
///
/// # Errors
///
/// On I/O errors; see [`NewFile::keep`].
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = NewFile::create(path)?;
    new.file().write_all(bytes)?;
    new.keep().map(|_| ())
}

fn parent_dir(path: &Path) -> &Path {
    let dir = path.parent();
    dir.filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_is_atomic() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("a"), dir.path().join("link"));
        fs::write(&path, "old").unwrap();
        std::os::unix::fs::symlink("a", &link).unwrap();
        let names = || fs::read_dir(dir.path()).unwrap().count();
        let new = NewFile::create(&link).unwrap();
        new.file().write_all(b"ne").unwrap();
        drop(new);
        assert_eq!((fs::read(&path).unwrap(), names()), (b"old".to_vec(), 2));
        let new = NewFile::create(&link).unwrap();
        new.file().write_all(b"new").unwrap();
        new.keep().unwrap();
        assert_eq!((fs::read(&path).unwrap(), names()), (b"new".to_vec(), 2));
        assert!(link.is_symlink());
    }

    #[test]
    fn dangling_link_gets_its_target() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("file", dir.path().join("link")).unwrap();
        write(&dir.path().join("link"), b"new").unwrap();
        assert_eq!(fs::read(dir.path().join("file")).unwrap(), b"new");
    }

    #[test]
    fn private_file_stays_private() {
        let old = NamedTempFile::new().unwrap();
        write(old.path(), b"new").unwrap();
        let mode = fs::metadata(old.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn device_is_written_in_place() {
        let new = NewFile::create(Path::new("/dev/null")).unwrap();
        new.file().write_all(b"gone").unwrap();
        new.keep().unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }
}
