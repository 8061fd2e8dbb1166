//! Reaches the host's files by their paths below the root, and follows no symbolic link.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use host_directory::{Creator, Export, host};
use rustc_hash::FxHashMap;
use rustix::fs::{AtFlags, Dir, FileType, OFlags, RenameFlags, Statx, makedev, readlinkat};
use rustix::io::{Errno, Result};

use super::error::errno;
use super::metadata::Metadata;
use super::unsynced::{Unsynced, close};

/// Bounds the recursion of each walk.
pub(super) const DEPTH_MAX: usize = 1000;
const OPEN_DIRECTORIES_MAX: usize = 32;

/// The root has the empty path. Each change is noted for the next [`sync`](Self::sync).
pub(super) struct Share<'a> {
    pub(super) export: &'a Export,
    directories: RefCell<FxHashMap<PathBuf, Rc<File>>>,
    unsynced: RefCell<Unsynced>,
}

impl<'a> Share<'a> {
    pub(super) fn new(export: &'a Export, unsynced: Unsynced) -> Self {
        Self {
            export,
            directories: RefCell::default(),
            unsynced: RefCell::new(unsynced),
        }
    }

    /// Closes the directories that were kept open, because their paths may have changed.
    pub(super) fn close_directories(&self) {
        self.directories.borrow_mut().clear();
    }

    fn directory(&self, path: &Path) -> Result<Rc<File>> {
        let mut directories = self.directories.borrow_mut();
        if let Some(directory) = directories.get(path) {
            return Ok(Rc::clone(directory));
        }
        let mut directory = host::reference(self.export.root())?;
        for name in path {
            directory = self.export.look_up(&directory, name.as_bytes())?;
        }
        if directories.len() == OPEN_DIRECTORIES_MAX {
            directories.clear();
        }
        let directory = Rc::new(directory);
        directories.insert(path.into(), Rc::clone(&directory));
        Ok(directory)
    }

    fn entry<'p>(&self, path: &'p Path) -> Result<(Rc<File>, &'p [u8])> {
        let name = path.file_name().ok_or(Errno::INVAL)?;
        Ok((self.directory(parent(path))?, name.as_bytes()))
    }

    /// Like `entry`, for a name that is about to be added or removed.
    fn changed_entry<'p>(&self, path: &'p Path) -> Result<(Rc<File>, &'p [u8])> {
        let (directory, name) = self.entry(path)?;
        self.note_change(&directory)?;
        Ok((directory, name))
    }

    pub(super) fn note_change(&self, file: &File) -> Result<()> {
        self.unsynced.borrow_mut().add(self.export, file)
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.unsynced.borrow_mut().sync()
    }

    /// Opens a file with `O_PATH`.
    pub(super) fn open(&self, path: &Path) -> Result<File> {
        if path.as_os_str().is_empty() {
            return host::reference(self.export.root());
        }
        let (directory, name) = self.entry(path)?;
        self.export.look_up(&directory, name)
    }

    /// Like `open`, with the attributes that a guest would see. Returns `None` if there is no file.
    pub(super) fn find(&self, path: &Path) -> Result<Option<(File, Statx)>> {
        let file = match self.open(path) {
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            file => file?,
        };
        let status = self.export.attributes(&file)?;
        Ok(Some((file, status)))
    }

    pub(super) fn exists(&self, path: &Path) -> Result<bool> {
        self.find(path).map(|found| found.is_some())
    }

    /// The mount and device of a directory. A rename cannot leave them.
    pub(super) fn volume(&self, directory: &Path) -> Result<(u64, u64)> {
        let status = host::status(&*self.directory(directory)?)?;
        Ok((host::mount(&status), host::device(&status)))
    }

    pub(super) fn list(&self, directory: &Path) -> Result<Vec<Box<[u8]>>> {
        if directory.iter().count() > DEPTH_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        let opened = self.export.reopen(&self.open(directory)?, OFlags::RDONLY)?;
        Dir::new(opened)?
            .map(|entry| Ok(Box::<[u8]>::from(entry?.file_name().to_bytes())))
            .filter(|name| !matches!(name.as_deref(), Ok(b"." | b"..")))
            .collect()
    }

    /// Fails with `EFBIG` if the file has more than `limit` bytes.
    pub(super) fn read(&self, path: &Path, limit: u64) -> Result<Vec<u8>> {
        read(self.export, &self.open(path)?, limit)
    }

    pub(super) fn create(&self, path: &Path, mode: u32) -> Result<File> {
        let (directory, name) = self.changed_entry(path)?;
        self.export
            .create(&directory, Some(name), OFlags::RDWR, mode, creator())
    }

    /// Creates a file with these contents, in place of an earlier one.
    pub(super) fn write(&self, path: &Path, contents: &[u8]) -> Result<()> {
        self.remove_all(path)?;
        let mut file = self.create(path, 0o600)?;
        errno(file.write_all(contents))?;
        close(file)?;
        self.note_change(&self.open(path)?)
    }

    pub(super) fn make_directory(&self, path: &Path, mode: u32) -> Result<File> {
        let (directory, name) = self.changed_entry(path)?;
        self.export.mkdir(&directory, name, mode, creator())
    }

    /// Creates a directory and its parents, unless they exist.
    pub(super) fn make_directories(&self, path: &Path) -> Result<()> {
        let ancestors: Vec<_> = path.ancestors().collect();
        for directory in ancestors.into_iter().rev() {
            if !self.exists(directory)? {
                self.make_directory(directory, 0o700)?;
            }
        }
        Ok(())
    }

    pub(super) fn symlink(&self, path: &Path, target: &Path) -> Result<()> {
        let (directory, name) = self.changed_entry(path)?;
        let target = target.as_os_str().as_bytes();
        self.export.symlink(&directory, name, target, creator())?;
        Ok(())
    }

    pub(super) fn link(&self, from: &Path, to: &Path) -> Result<()> {
        let (directory, name) = self.changed_entry(to)?;
        self.export.link(&self.open(from)?, &directory, name)
    }

    /// Copies a file that is not a directory, and gives the copy `metadata`.
    pub(super) fn copy(&self, from: &Path, to: &Path, metadata: &Metadata) -> Result<()> {
        let (source, status) = self.find(from)?.ok_or(Errno::NOENT)?;
        let (directory, name) = self.changed_entry(to)?;
        match host::kind(&status) {
            FileType::RegularFile => {
                let mut contents = self.export.reopen(&source, OFlags::RDONLY)?;
                let mut copy = self.create(to, 0o600)?;
                errno(io::copy(&mut contents, &mut copy))?;
                close(copy)?;
            }
            FileType::Symlink => self.symlink(to, &link_target(&source)?)?,
            _ => {
                let device = makedev(status.stx_rdev_major, status.stx_rdev_minor);
                let mode = status.stx_mode.into();
                self.export
                    .mknod(&directory, name, mode, device, creator())?;
            }
        }
        let copy = self.open(to)?;
        metadata.write(self.export, &copy)?;
        self.note_change(&copy)
    }

    pub(super) fn rename(&self, from: &Path, to: &Path, flags: RenameFlags) -> Result<()> {
        let old = self.changed_entry(from)?;
        let new = self.changed_entry(to)?;
        let mut directories = self.directories.borrow_mut();
        directories.retain(|path, _| !path.starts_with(from));
        self.export.rename((&old.0, old.1), (&new.0, new.1), flags)
    }

    /// Renames a file, and fails with `EEXIST` if another one has the new name.
    pub(super) fn rename_to_new(&self, from: &Path, to: &Path) -> Result<()> {
        match self.rename(from, to, RenameFlags::NOREPLACE) {
            // Some file systems, such as NFS, lack the flag.
            Err(Errno::INVAL) if self.exists(to)? => Err(Errno::EXIST),
            Err(Errno::INVAL) => self.rename(from, to, RenameFlags::empty()),
            result => result,
        }
    }

    pub(super) fn remove_file(&self, path: &Path) -> Result<()> {
        let (directory, name) = self.changed_entry(path)?;
        self.export.unlink(&directory, name, AtFlags::empty())
    }

    pub(super) fn remove_directory(&self, path: &Path) -> Result<()> {
        let (directory, name) = self.changed_entry(path)?;
        self.directories.borrow_mut().remove(path);
        self.export.unlink(&directory, name, AtFlags::REMOVEDIR)
    }

    /// Removes a file, or a directory that contains no other, if it exists.
    pub(super) fn remove_all(&self, path: &Path) -> Result<()> {
        let Some((_, status)) = self.find(path)? else {
            return Ok(());
        };
        if !host::kind(&status).is_dir() {
            return self.remove_file(path);
        }
        for name in self.list(path)? {
            self.remove_file(&join(path, &name))?;
        }
        self.remove_directory(path)
    }
}

/// Leaves the owner of a new file as the host chooses it.
fn creator() -> Creator {
    Creator::new(None, u32::MAX, 0)
}

pub(super) fn read(export: &Export, file: &File, limit: u64) -> Result<Vec<u8>> {
    let mut contents = Vec::new();
    let opened = export.reopen(file, OFlags::RDONLY)?;
    let length = errno(opened.take(limit + 1).read_to_end(&mut contents))?;
    match length as u64 > limit {
        true => Err(Errno::FBIG),
        false => Ok(contents),
    }
}

pub(super) fn link_target(link: &File) -> Result<PathBuf> {
    let target = readlinkat(link, c"", [])?;
    Ok(OsStr::from_bytes(target.as_bytes()).into())
}

pub(super) fn join(directory: &Path, name: &[u8]) -> PathBuf {
    directory.join(OsStr::from_bytes(name))
}

pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
