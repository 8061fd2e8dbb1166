//! Directories that a guest cannot change, although its export is writable.
//!
//! Files are compared by inode, so the export may reach them through a bind mount.
//!
//! Resolving the protected paths takes a system call for each component, so the directories that
//! were found outside them are remembered. A result applies only while the directory has the same
//! path and inode, and each protected path leads to the same inode or error. It thus follows
//! renames, and the host may delete and recreate a protected directory.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::{Errno, Result};

use crate::{Export, host};

/// Linux's limit of symbolic links in one path.
const LINKS_MAX: usize = 40;
/// How long a result is remembered. This bounds the memory, and the delay if the host leads a
/// protected path to the same target through a directory that the guest could change until then.
const TERM: Duration = Duration::from_millis(100);

/// A device and an inode number.
type Inode = (u64, u64);

/// A directory entry that is visited while resolving a protected path. The entry need not exist.
struct Entry {
    directory: Option<Inode>,
    path: PathBuf,
    file: Option<Inode>,
    /// Whether the directory cannot be searched, so that the rest of the path is unknown.
    is_denied: bool,
}

impl Export {
    /// Makes the host directory `path` read-only for the guest, even if it does not exist yet. The
    /// guest can neither remove nor replace the directories and links that lead to it. If one of
    /// those directories belongs to this user and lacks search permission, the guest cannot change
    /// any other file until the permission is restored.
    ///
    /// Hard links and bind mounts that the host makes of files *inside* it are not protected.
    ///
    /// # Errors
    ///
    /// If `path` cannot be made absolute, or the export's own path is unknown.
    pub fn protect(&mut self, path: &Path) -> io::Result<()> {
        if self.is_read_only() {
            return Ok(());
        }
        let (path, root) = (std::path::absolute(path)?, host::location(self.root())?);
        let (entries, own) = (resolve_entries(&path), inode(&self.root().metadata()?));
        // Record the path only if it may be reachable through the export. Most exports then have no
        // protected paths to check. A mount can make any host directory reachable.
        if entries.iter().any(|entry| entry.directory == Some(own))
            || is_inside_protected_directory(&root, &entries)
            || self.mounts().is_none_or(|mounts| !mounts.is_empty())
        {
            self.protected.push(path);
        }
        Ok(())
    }

    /// Fails with `EROFS` unless the guest may change `file`, or give it another name.
    pub(crate) fn check_writable(&self, file: &File) -> Result<()> {
        // Refuse changes while a directory on a protected path is unsearchable. That directory
        // itself may still be changed, so that the guest can undo its `chmod`.
        self.check_unprotected(file, &|entries| {
            self.find_unsearchable_directory(entries)
                .is_some_and(|parent| !file.metadata().is_ok_and(|own| inode(&own) == parent))
        })
    }

    /// Finds an unsearchable directory on a protected path, if the guest could have removed its
    /// search permission. The files below that directory can no longer be recognized as protected,
    /// but the guest could still reach them with its root access.
    fn find_unsearchable_directory(&self, entries: &[Entry]) -> Option<Inode> {
        let denied = entries.iter().find(|entry| entry.is_denied)?;
        let parent = denied.path.parent()?.symlink_metadata();
        // Ignore the unsearchable directory if it belongs to another user. Return it if its owner
        // cannot be read, because another process may have just changed the mode of an ancestor.
        denied
            .directory
            .filter(|_| !parent.is_ok_and(|parent| parent.uid() != self.user))
    }

    /// Fails with `EROFS` unless the guest may add, remove or replace the entry `name`. If
    /// `is_mkdir` is set, the guest may create a missing ancestor of a protected directory, such as
    /// `~/.cache`.
    pub(crate) fn check_entry_writable(
        &self,
        directory: &File,
        name: &[u8],
        is_mkdir: bool,
    ) -> Result<()> {
        self.check_unprotected(directory, &|entries| {
            let Ok(parent) = directory.metadata().map(|found| inode(&found)) else {
                return true;
            };
            if self.find_unsearchable_directory(entries).is_some() {
                return true;
            }
            let skipped = if is_mkdir {
                entries.len().saturating_sub(1)
            } else {
                0
            };
            let mut siblings = entries[skipped..]
                .iter()
                .filter(|entry| entry.directory == Some(parent));
            // Compare case-insensitively and by inode, because the file system may accept several
            // spellings of one name.
            siblings.any(|entry| {
                let own = entry.path.file_name().unwrap_or_default();
                own.as_encoded_bytes().eq_ignore_ascii_case(name)
                    || host::entry_status(directory, name).is_ok_and(|found| {
                        entry.file == Some((host::device(&found), found.stx_ino))
                    })
            })
        })
    }

    /// Fails with `EROFS` if the export is read-only, if `file` is inside a protected directory, or
    /// if `is_refused` returns `true` for the entries of a protected path. It may do so only if
    /// `file` has one of these entries, or if a directory is unsearchable.
    fn check_unprotected(&self, file: &File, is_refused: &dyn Fn(&[Entry]) -> bool) -> Result<()> {
        if self.is_read_only() {
            return Err(Errno::ROFS);
        }
        if self.protected.is_empty() {
            return Ok(());
        }
        let location = match host::location(file) {
            // Treat a file with an overlong path as unprotected, because host programs cannot open
            // it by path either.
            Err(Errno::NAMETOOLONG) => None,
            location => Some(location?),
        };
        let mut outside = self.outside.lock();
        outside.revalidate(&self.protected);
        let mut key = location.as_ref().and_then(|path| outside.key(file, path));
        if key.as_ref().is_some_and(|key| outside.keys.contains(key)) {
            return Ok(());
        }
        for path in &self.protected {
            let entries = resolve_entries(path);
            let is_protected = |path| is_inside_protected_directory(path, &entries);
            if location.as_deref().is_some_and(is_protected) || is_refused(&entries) {
                return Err(Errno::ROFS);
            }
            key.take_if(|key| {
                let has_entry = entries
                    .iter()
                    .any(|entry| entry.directory == Some(key.inode));
                has_entry && !key.is_parent || self.find_unsearchable_directory(&entries).is_some()
            });
        }
        outside.keys.extend(key);
        Ok(())
    }
}

/// The directories in which changes were recently allowed.
#[derive(Debug, Default)]
pub(crate) struct Outside {
    /// What the protected paths led to.
    targets: Vec<std::result::Result<Inode, io::ErrorKind>>,
    since: Option<Instant>,
    keys: HashSet<Key>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Key {
    directory: PathBuf,
    inode: Inode,
    /// Whether the result is for the directory's files, rather than for itself and its names.
    is_parent: bool,
}

impl Outside {
    fn revalidate(&mut self, protected: &[PathBuf]) {
        let target = |path: &PathBuf| path.metadata().as_ref().map(inode).map_err(io::Error::kind);
        let targets: Vec<_> = protected.iter().map(target).collect();
        if targets != self.targets || self.since.is_none_or(|since| since.elapsed() > TERM) {
            (self.targets, self.since) = (targets, Some(Instant::now()));
            self.keys.clear();
        }
    }

    fn key(&self, file: &File, location: &Path) -> Option<Key> {
        let own = file.metadata().ok()?;
        let is_parent = !own.is_dir();
        let (directory, inode) = match is_parent {
            true if self.targets.contains(&Ok(inode(&own))) => return None,
            true => (location.parent()?, inode_at(location.parent()?)?),
            false => (location, inode(&own)),
        };
        Some(Key {
            directory: directory.into(),
            inode,
            is_parent,
        })
    }
}

fn inode(metadata: &Metadata) -> Inode {
    (metadata.dev(), metadata.ino())
}

fn inode_at(path: &Path) -> Option<Inode> {
    path.symlink_metadata().ok().as_ref().map(inode)
}

/// Resolves an absolute path like the kernel, but continues after a missing entry.
fn resolve_entries(path: &Path) -> Vec<Entry> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let (mut names, mut entries, mut links) = (reversed(path), Vec::new(), 0);
    let (mut at, mut directory) = (PathBuf::new(), None);
    while let Some(name) = names.pop() {
        let path = match name.as_encoded_bytes() {
            b"." => continue,
            b".." => at.parent().unwrap_or(&at).to_owned(),
            _ => at.join(&name),
        };
        let found = path.symlink_metadata();
        let is_denied =
            matches!(&found, Err(error) if error.kind() == io::ErrorKind::PermissionDenied);
        let found = found.ok();
        let file = found.as_ref().map(inode);
        entries.push(Entry {
            directory: directory.filter(|_| name != "/" && name != ".."),
            path: path.clone(),
            file,
            is_denied,
        });
        let link = found.filter(|found| found.is_symlink() && links < LINKS_MAX);
        match link.and_then(|_| path.read_link().ok()) {
            Some(target) => {
                links += 1;
                names.extend(reversed(&target));
            }
            None => (at, directory) = (path, file),
        }
    }
    entries
}

/// Whether `location` is at or below the directory that `entries` lead to.
fn is_inside_protected_directory(location: &Path, entries: &[Entry]) -> bool {
    entries.last().is_some_and(|last| {
        location.starts_with(&last.path)
            || last.file.is_some() && location.ancestors().any(|path| inode_at(path) == last.file)
    })
}
