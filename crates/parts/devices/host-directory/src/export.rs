//! Defines [`Export`], a directory that is exported to a guest, and the methods that look up and
//! open its files.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::fs::{FileType, Mode, OFlags, RawDir, SeekFrom, openat, seek, syncfs, tell};
use rustix::io::{Errno, Result};
use rustix::process::geteuid;

use crate::View;
use crate::host::{self, DESCRIPTORS};
use crate::mounts::Mount;
use crate::overrides::{self, Memory, Owner};
use crate::protection::Outside;
use crate::widening::Widening;

const WIDENING_RETRIES: usize = 16;

/// A directory that is exported to a guest.
///
/// The methods accept only files that were opened through this export. Unless documented otherwise,
/// they fail like the corresponding system call, and with `EROFS` if they would change a read-only
/// export.
#[derive(Debug)]
pub struct Export {
    root: Arc<File>,
    /// Whether the export is the host's `/`. That directory cannot be moved, so its path never has
    /// to be looked up.
    is_host_root: bool,
    read_only: bool,
    view: Option<View>,
    /// The host path for the warning of [`View::warn_below`].
    pub(crate) withheld: OnceLock<PathBuf>,
    /// Whether a file has got set-ID bits that only guests see.
    pub(crate) has_hidden_set_id: AtomicBool,
    /// The absolute host paths that are read-only for the guest. See [`protect`](Self::protect).
    pub(crate) protected: Vec<PathBuf>,
    pub(crate) outside: Mutex<Outside>,
    /// The effective UID of this process.
    pub(crate) user: u32,
    /// An owner on the host, and the owner that the guest sees instead.
    pub(crate) mapping: Option<(Owner, Owner)>,
    pub(crate) mounts: OnceLock<Option<Vec<Mount>>>,
    pub(crate) memory: Mutex<Memory>,
    pub(crate) widening: Widening,
}

/// Translates the entries of one host directory for the guest.
#[derive(Debug)]
pub struct Listing<'a> {
    export: &'a Export,
    directory: &'a File,
    /// The directory's path relative to the export's root. It is empty if the export has no view.
    path: PathBuf,
}

impl Export {
    /// Exports `path`.
    ///
    /// # Errors
    ///
    /// The host's error if `path` is not a directory that this process can reach. `Unsupported` if
    /// `/proc`, through which files are opened, is not mounted.
    pub fn open(path: &Path, read_only: bool) -> io::Result<Self> {
        if !Path::new(DESCRIPTORS).is_dir() {
            let message = format!("{DESCRIPTORS} does not exist: mount /proc");
            return Err(io::Error::new(ErrorKind::Unsupported, message));
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self {
            root: Arc::new(rustix::fs::open(path, flags, Mode::empty())?.into()),
            is_host_root: path == Path::new("/"),
            read_only,
            view: None,
            withheld: OnceLock::new(),
            protected: Vec::new(),
            outside: Mutex::default(),
            user: geteuid().as_raw(),
            mapping: None,
            mounts: OnceLock::new(),
            memory: Mutex::default(),
            widening: Widening::default(),
            has_hidden_set_id: AtomicBool::new(false),
        })
    }

    /// Restricts the guest to `view`. This also makes the export read-only, because a rename could
    /// otherwise move a hidden file into the view.
    pub fn set_view(&mut self, view: View) {
        self.view = (view != View::all()).then_some(view);
        self.read_only = true;
    }

    /// Makes files that belong to the `host` user and group appear to belong to `guest`. The guest
    /// also gets root access to the `host` user's files. Both arguments are `(UID, GID)`, and
    /// `host` should be the user and group of this process.
    pub fn map_owners(&mut self, host: (u32, u32), guest: (u32, u32)) {
        self.mapping = Some((host, guest));
    }

    /// The exported directory, opened with `O_PATH`.
    #[must_use]
    pub fn root(&self) -> &Arc<File> {
        &self.root
    }

    /// Whether all changes are refused.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Opens the entry `name` of `directory` with `O_PATH`, so opening a device or pipe has no side
    /// effects. Symbolic links are not followed. The lookup therefore cannot leave the export, even
    /// on hosts without `openat2`, such as gVisor.
    ///
    /// # Errors
    ///
    /// `EINVAL` for a name that could leave `directory`, and `ENOENT` for one outside the view.
    pub fn look_up(&self, directory: &File, name: &[u8]) -> Result<File> {
        let name = host::checked(name)?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = || openat(directory, name, flags, Mode::empty());
        let file = File::from(self.as_root(&[directory], open)?);
        let is_directory = || file.metadata().is_ok_and(|found| found.is_dir());
        let listing = self.listing(directory)?;
        if listing.is_entry_visible(name, is_directory) {
            return Ok(file);
        }
        self.note_withheld(&listing.path, &file);
        Err(Errno::NOENT)
    }

    fn note_withheld(&self, parent: &Path, file: &File) {
        if self.withheld.get().is_none()
            && self.view.as_ref().is_some_and(|view| view.warns_of(parent))
            && let Ok(path) = host::location(file)
        {
            self.withheld.get_or_init(|| path);
        }
    }

    /// The path of `file` below the root, as in [`host::location`].
    ///
    /// # Errors
    ///
    /// `ENOENT` if the host has moved it out of the export.
    pub fn path_of(&self, file: &File) -> Result<PathBuf> {
        let root = match self.is_host_root {
            true => "/".into(),
            false => host::location(&self.root)?,
        };
        let path = host::location(file)?;
        Ok(path.strip_prefix(root).map_err(|_| Errno::NOENT)?.into())
    }

    /// Prepares to list `directory`.
    ///
    /// # Errors
    ///
    /// As [`path_of`](Self::path_of), if there is a view.
    pub fn listing<'a>(&'a self, directory: &'a File) -> Result<Listing<'a>> {
        let path = self.view.as_ref().map(|_| self.path_of(directory));
        Ok(Listing {
            export: self,
            directory,
            path: path.transpose()?.unwrap_or_default(),
        })
    }

    /// Opens a regular file or a directory for I/O.
    ///
    /// # Errors
    ///
    /// `EACCES` for other files: opening a pipe or a device could block, or act on the host.
    pub fn reopen(&self, file: &File, flags: OFlags) -> Result<File> {
        let status = host::status(file)?;
        if !matches!(
            host::kind(&status),
            FileType::RegularFile | FileType::Directory
        ) {
            return Err(Errno::ACCESS);
        }
        let writes = flags.intersects(OFlags::WRONLY | OFlags::RDWR | OFlags::TRUNC);
        if writes {
            self.check_writable(file)?;
        }
        let opened = self.as_root(&[file], || host::reopen(file, flags))?;
        // Clear the set-ID bits explicitly, because the host kernel keeps them when a privileged
        // process writes.
        if writes && host::mode(&status) & overrides::SET_ID != 0 {
            self.set_mode(file, host::mode(&status))?;
        }
        Ok(opened)
    }

    /// Flushes the file system that contains `directory` to disk.
    ///
    /// # Errors
    ///
    /// Returns the errors of `syncfs`.
    pub fn sync(&self, directory: &File) -> Result<()> {
        syncfs(self.reopen(directory, OFlags::RDONLY)?)
    }

    /// Runs `call` as if this process had `CAP_DAC_OVERRIDE` for those of `files` that it owns. If
    /// `call` is denied access, the missing owner permissions are added temporarily and `call` is
    /// retried. The guest kernel has already checked the permissions of the guest's user.
    pub(crate) fn as_root<T>(&self, files: &[&File], call: impl Fn() -> Result<T>) -> Result<T> {
        self.run_with_root_access(files, false, call)
    }

    /// Like [`as_root`](Self::as_root). Set `sets_attributes` if `call` changes the files'
    /// attributes.
    pub(crate) fn run_with_root_access<T>(
        &self,
        files: &[&File],
        sets_attributes: bool,
        call: impl Fn() -> Result<T>,
    ) -> Result<T> {
        match call() {
            Err(Errno::ACCESS) if !self.read_only && self.mapping.is_some() => {}
            result => return result,
        }
        // Retry several times, because another process that exports the same files may restore the
        // original mode before `call` runs.
        for _ in 0..WIDENING_RETRIES {
            match self.widening.run(files, sets_attributes, &call) {
                Err(Errno::ACCESS) => {}
                result => return result,
            }
        }
        Err(Errno::ACCESS)
    }
}

impl Listing<'_> {
    /// Moves to the position `offset`, which may come from an earlier descriptor of the directory.
    ///
    /// # Errors
    ///
    /// Returns the errors of `lseek` and `getdents`.
    pub fn seek(&self, offset: u64) -> Result<()> {
        if offset != 0 {
            match tell(self.directory)? {
                position if position == offset => return Ok(()),
                // If a descriptor's first read is at the end, ext4 finds nothing after a rewind.
                0 => {
                    let mut buffer = [MaybeUninit::uninit(); 1024];
                    RawDir::new(self.directory, &mut buffer)
                        .next()
                        .transpose()?;
                }
                _ => {}
            }
        }
        seek(self.directory, SeekFrom::Start(offset)).map(drop)
    }

    /// Returns the file type that the guest sees for a directory entry of host type `kind`, or
    /// `None` if the entry is hidden from the guest.
    #[must_use]
    pub fn kind(&self, name: &[u8], kind: FileType) -> Option<FileType> {
        let look_up = || self.export.look_up(self.directory, name);
        if !matches!(name, b"." | b"..") && !self.is_entry_visible(name, || look_up().is_ok()) {
            // A listing of the warned directory itself is not a search for particular files.
            if let Some(parent) = self.path.parent() {
                self.export.note_withheld(parent, self.directory);
            }
            return None;
        }
        if kind.is_file()
            && self.export.mapping.is_some()
            && overrides::has_mode_override(self.directory, name)
        {
            let status = look_up().and_then(|file| self.export.attributes(&file));
            return Some(status.map_or(kind, |status| host::kind(&status)));
        }
        Some(kind)
    }

    fn is_entry_visible(&self, name: &[u8], is_directory: impl FnOnce() -> bool) -> bool {
        let view = self.export.view.as_ref();
        view.is_none_or(|view| {
            view.contains(&self.path.join(OsStr::from_bytes(name)), is_directory)
        })
    }
}
