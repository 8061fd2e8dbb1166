//! The temporary directory of a write-back, and the locks between the runs on one share.

use std::fs::File;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use host_directory::host;
use rustc_hash::FxHashMap;
use rustix::fs::{FlockOperation, OFlags, fdatasync, flock};
use rustix::io::{Errno, Result};

use super::error::errno;
use super::share::{Share, join, parent};
use crate::directory::nodes::identity;

const PREFIX: &str = ".write-back-";
/// The run that holds the lock on this file has its turn to change the share.
pub(super) const TURN: &str = ".write-back-lock";
/// The lock on this file shows that the staging directory's run is alive. The file lists the run's
/// temporary files outside that directory, each followed by a NUL.
const OWNER: &str = "owner";
const OWNER_SIZE_MAX: u64 = 16 << 20;

/// Holds the guest's files until they get their names, and then the host's old ones. Each has a
/// slot, which is a numbered name.
#[derive(Debug)]
pub(super) struct Staging {
    pub(super) path: PathBuf,
    owner: File,
    latest_slot: u64,
    /// The directory for the slots of each volume.
    slot_directories: FxHashMap<(u64, u64), PathBuf>,
}

impl Staging {
    pub(super) fn create(share: &Share<'_>, parent: &Path) -> Result<Self> {
        for number in 0..u16::MAX {
            let path = parent.join(format!("{PREFIX}{number}"));
            match share.make_directory(&path, 0o700) {
                Err(Errno::EXIST) => continue,
                made => made?,
            };
            match try_lock(share, &path.join(OWNER)) {
                Ok(Some(owner)) => {
                    hide_from_git(share, &path);
                    return Self::new(share, path, owner);
                }
                // Another run has taken the directory for a leftover, and removes it.
                Ok(None) | Err(Errno::NOENT) => {}
                Err(error) => {
                    let _ = share.remove_all(&path);
                    return Err(error);
                }
            }
        }
        Err(Errno::EXIST)
    }

    /// Takes over the directory of a run that has ended. Returns `None` if that run is alive, or
    /// has left nothing. Fails with `ENOTEMPTY` for a directory that has no owner's file.
    pub(super) fn adopt(share: &Share<'_>, path: PathBuf) -> Result<Option<Self>> {
        let owner = match share.open(&path.join(OWNER)) {
            Err(Errno::NOENT) => return share.remove_directory(&path).map(|()| None),
            owner => share.export.reopen(&owner?, OFlags::RDWR)?,
        };
        match try_flock(share, &path.join(OWNER), &owner)? {
            true => Self::new(share, path, owner).map(Some),
            false => Ok(None),
        }
    }

    fn new(share: &Share<'_>, path: PathBuf, owner: File) -> Result<Self> {
        let volume = share.volume(&path)?;
        Ok(Self {
            slot_directories: [(volume, path.clone())].into_iter().collect(),
            path,
            owner,
            latest_slot: 0,
        })
    }

    /// Returns an unused slot in the staging directory.
    pub(super) fn new_slot(&mut self) -> PathBuf {
        self.new_slot_in(&self.path.clone())
    }

    pub(super) fn new_slot_in(&mut self, directory: &Path) -> PathBuf {
        self.latest_slot += 1;
        directory.join(self.latest_slot.to_string())
    }

    /// Returns the directory for the slots of the files in `directory`. Another volume, such as a
    /// subvolume of btrfs, gets one at its top.
    pub(super) fn slot_directory(
        &mut self,
        share: &Share<'_>,
        directory: &Path,
    ) -> Result<PathBuf> {
        let volume = share.volume(directory)?;
        if let Some(path) = self.slot_directories.get(&volume) {
            return Ok(path.clone());
        }
        let same_volume = directory
            .ancestors()
            .take_while(|path| share.volume(path) == Ok(volume));
        let top = same_volume.last().unwrap_or(directory);
        let path = free_path(share, top, ".write-back-slots-")?;
        self.note_temporary(&path)?;
        share.make_directory(&path, 0o700)?;
        self.slot_directories.insert(volume, path.clone());
        Ok(path)
    }

    /// Creates a lock file of another program, which is removed with the staging directory. It is a
    /// symbolic link, so that it is never mistaken for one that the program has created.
    pub(super) fn hold(&mut self, share: &Share<'_>, lock: &Path) -> Result<()> {
        if share.exists(lock)? {
            return Err(Errno::EXIST);
        }
        self.note_temporary(lock)?;
        share.symlink(lock, &self.path)
    }

    fn note_temporary(&mut self, path: &Path) -> Result<()> {
        let entry = [path.as_os_str().as_bytes(), b"\0"].concat();
        errno(self.owner.write_all(&entry))?;
        fdatasync(&self.owner)
    }

    /// Removes the directory and all other temporary files. The journal must be gone.
    pub(super) fn remove(self, share: &Share<'_>, progress: &mut dyn FnMut()) -> Result<()> {
        let owner = self.path.join(OWNER);
        let temporaries = share.read(&owner, OWNER_SIZE_MAX)?;
        for entry in temporaries.split_inclusive(|&byte| byte == 0) {
            let Some(path) = entry.strip_suffix(b"\0") else {
                continue;
            };
            let path = join(Path::new(""), path);
            let is_ours = share.find(&path)?.is_some_and(|(_, status)| {
                host::kind(&status).is_symlink() || host::kind(&status).is_dir()
            });
            if is_ours {
                share.remove_all(&path)?;
            }
        }
        for name in share.list(&self.path)? {
            progress();
            if *name != *OWNER.as_bytes() {
                share.remove_all(&join(&self.path, &name))?;
            }
        }
        share.remove_file(&owner)?;
        // NFS keeps an open file under another name.
        drop(self.owner);
        // Another run may be removing or reusing the empty directory.
        let _ = share.remove_directory(&self.path);
        Ok(())
    }

    /// The file whose lock gives this run its turn.
    pub(super) fn turn_path(&self) -> PathBuf {
        parent(&self.path).join(TURN)
    }
}

/// Keeps `git add -A` and `git clean -d` away from a directory that has the only copies of files.
pub(super) fn hide_from_git(share: &Share<'_>, directory: &Path) {
    // The write-back is right without it.
    if let Ok(mut file) = share.create(&directory.join(".gitignore"), 0o644) {
        let _ = file.write_all(b"*\n");
    }
}

/// Whether a write-back gives this name to its staging directory.
pub(super) fn is_staging_name(name: &[u8]) -> bool {
    let number = name.strip_prefix(PREFIX.as_bytes()).unwrap_or_default();
    !number.is_empty() && number.iter().all(u8::is_ascii_digit)
}

/// Whether a write-back gives this name to a temporary file, which no private guest should see.
pub(in crate::directory) fn is_temporary_name(name: &[u8]) -> bool {
    is_staging_name(name) || name == TURN.as_bytes()
}

/// Returns the first unused path in `directory` that consists of `prefix` and a number.
pub(super) fn free_path(share: &Share<'_>, directory: &Path, prefix: &str) -> Result<PathBuf> {
    for number in 1..u16::MAX {
        let path = directory.join(format!("{prefix}{number}"));
        if !share.exists(&path)? {
            return Ok(path);
        }
    }
    Err(Errno::EXIST)
}

/// Creates a file if necessary, and locks it. Returns `None` if another process holds the lock.
pub(super) fn try_lock(share: &Share<'_>, path: &Path) -> Result<Option<File>> {
    let file = match share.create(path, 0o666) {
        Err(Errno::EXIST) => match share.open(path) {
            Err(Errno::NOENT) => return Ok(None),
            file => share.export.reopen(&file?, OFlags::RDWR)?,
        },
        file => file?,
    };
    match try_flock(share, path, &file) {
        Ok(is_locked) => Ok(is_locked.then_some(file)),
        // Without locks, runs do not take turns, but each still checks the files that it replaces.
        Err(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(Some(file)),
        Err(error) => Err(error),
    }
}

/// The holder of a lock removes its file, so a lock counts only if the file still has its name.
fn try_flock(share: &Share<'_>, path: &Path, file: &File) -> Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Ok(false),
        result => result?,
    }
    let locked = identity(&host::status(file)?);
    let named = share.find(path)?;
    Ok(named.is_some_and(|(_, status)| identity(&status) == locked))
}
