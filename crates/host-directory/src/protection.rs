//! Directories that a guest cannot change, although its export is writable.
//!
//! A protected path is resolved again for each change, because the host may delete and recreate it.
//! Files are compared by inode, so the export may reach them through a bind mount.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::{Errno, Result};

use crate::{Export, host};

/// Linux's limit of symbolic links in one path.
const LINKS_MAX: usize = 40;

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
    /// if `is_refused` returns `true` for the entries of a protected path.
    fn check_unprotected(&self, file: &File, is_refused: &dyn Fn(&[Entry]) -> bool) -> Result<()> {
        if self.is_read_only() {
            return Err(Errno::ROFS);
        }
        for path in &self.protected {
            let entries = resolve_entries(path);
            let is_protected = match host::location(file) {
                // Treat a file with an overlong path as unprotected, because host programs cannot
                // open it by path either.
                Err(Errno::NAMETOOLONG) => false,
                location => is_inside_protected_directory(&location?, &entries),
            };
            if is_protected || is_refused(&entries) {
                return Err(Errno::ROFS);
            }
        }
        Ok(())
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
