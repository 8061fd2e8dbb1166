//! Saving and restoring a guest's fids.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{OFlags, fcntl_getfl};
use rustix::io::Errno;

use super::fids::{Fid, Fids, NewAttribute, Open, errno};
use super::locks::Locks;
use super::wire::validate_entry_name;
use super::{Folder, MSIZE_MIN};
use crate::device::MSIZE_MAX;

/// Saved state of a [`Folder`]; untrusted until [`Folder::restore`] accepts it.
///
/// Files are identified by their paths in the directory; the snapshot does not store their
/// contents.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FolderState {
    /// The negotiated message length.
    pub msize: usize,
    /// The guest's fids, except those of removed files.
    pub fids: Vec<FidState>,
}

/// The state of a fid.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct FidState {
    /// The fid number that the guest chose.
    pub number: u32,
    /// The names on the path from the directory; each may contain any bytes.
    pub path: Vec<Vec<u8>>,
    /// The guest's user who attached.
    pub user: Option<u32>,
    /// How the fid was opened.
    pub open: OpenState,
}

/// How a fid was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum OpenState {
    /// The fid is not open.
    No,
    /// A file or a directory.
    File {
        /// Whether the fid is open for reading.
        reads: bool,
        /// Whether the fid is open for writing.
        writes: bool,
        /// Whether writes are appended.
        appends: bool,
    },
    /// The value of an attribute, or the names of all attributes.
    Value(Vec<u8>),
    /// An attribute that is being written.
    Attribute {
        /// The name of the extended attribute.
        name: Vec<u8>,
        /// `XATTR_CREATE` and `XATTR_REPLACE`.
        flags: u32,
        /// The announced length of the value.
        length: usize,
        /// The part of the value written so far.
        value: Vec<u8>,
    },
}

/// Why a saved state was rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidFolderState {
    /// The message length is invalid.
    #[error("invalid maximum message length of {msize} bytes")]
    MessageSize {
        /// The message length.
        msize: usize,
    },
    /// A fid number is used twice, or there are too many fids.
    #[error("fid {number} is a duplicate, or exceeds the limit")]
    Number {
        /// The rejected fid number.
        number: u32,
    },
    /// The file of a fid cannot be opened again.
    #[error("fid {number} cannot be opened again: {path:?}")]
    Open {
        /// The fid that cannot be reopened.
        number: u32,
        /// The file's path in the shared directory.
        path: PathBuf,
        /// The host's error.
        #[source]
        source: io::Error,
    },
}

impl Folder {
    /// Returns the guest's fids.
    #[must_use]
    pub fn state(&self) -> FolderState {
        let fids = self.fids.iter().filter_map(|(number, fid)| {
            Some(FidState {
                number,
                path: self.path_components(fid)?,
                user: fid.user,
                open: fid.open.state(),
            })
        });
        FolderState {
            msize: self.msize,
            fids: fids.collect(),
        }
    }

    /// Restores a saved state, replacing the guest's current fids.
    ///
    /// # Errors
    ///
    /// Returns the first fid that cannot be restored; the current ones are then unchanged.
    pub fn restore(&mut self, state: FolderState) -> Result<(), InvalidFolderState> {
        let msize = state.msize;
        if !(MSIZE_MIN..=MSIZE_MAX).contains(&msize) {
            return Err(InvalidFolderState::MessageSize { msize });
        }
        let mut fids = Fids::default();
        let mut write_back = self.write_back.without_open_files();
        for saved in state.fids {
            let number = saved.number;
            let free = fids.check_free(number);
            free.map_err(|_| InvalidFolderState::Number { number })?;
            let names = saved.path.iter().map(|name| OsStr::from_bytes(name));
            let path = names.collect();
            let fid = self.reopen_fid(saved).and_then(|fid| {
                if let Open::File(file) = &fid.open {
                    write_back.restore(number, file).map_err(errno)?;
                }
                Ok(fid)
            });
            fids.set(
                number,
                fid.map_err(|error| InvalidFolderState::Open {
                    number,
                    path,
                    source: error.into(),
                })?,
            );
        }
        self.fids = fids;
        self.locks.iter_mut().for_each(Locks::clear);
        self.write_back = write_back;
        self.msize = msize;
        Ok(())
    }

    /// Returns the names on the path from the root; `None` if the file was removed.
    fn path_components(&self, fid: &Fid) -> Option<Vec<Vec<u8>>> {
        let path = self.export.path_of(&fid.path).ok()?;
        let names = path.iter();
        let names: Vec<_> = names.map(|name| name.to_owned().into_vec()).collect();
        // Verify that the path still leads to the same file. The host appends a marker to the path
        // of a removed file, but another file could have exactly that name.
        let found = self.walk_from_root(&names, fid.user).ok()?;
        let identity = |file: &File| file.metadata().map(|file| (file.dev(), file.ino())).ok();
        (identity(&found.path)? == identity(&fid.path)?).then_some(names)
    }

    fn walk_from_root(&self, names: &[Vec<u8>], user: Option<u32>) -> Result<Fid, Errno> {
        let root = Fid::new(self.export.root().clone(), user);
        names.iter().try_fold(root, |fid, name| {
            self.look_up(&fid, validate_entry_name(name)?)
        })
    }

    fn reopen_fid(&self, saved: FidState) -> Result<Fid, Errno> {
        let mut fid = self.walk_from_root(&saved.path, saved.user)?;
        fid.open = match saved.open {
            OpenState::No => Open::No,
            OpenState::File {
                reads,
                writes,
                appends,
            } => {
                if self.is_read_only() && writes {
                    return Err(Errno::ROFS);
                }
                let access = match (reads, writes) {
                    (_, false) => OFlags::RDONLY,
                    (false, true) => OFlags::WRONLY,
                    (true, true) => OFlags::RDWR,
                };
                let append = if appends {
                    OFlags::APPEND
                } else {
                    OFlags::empty()
                };
                Open::File(Arc::new(self.export.reopen(&fid.path, access | append)?))
            }
            OpenState::Value(value) => Open::Value(value),
            OpenState::Attribute { .. } if self.is_read_only() => return Err(Errno::ROFS),
            OpenState::Attribute {
                name,
                flags,
                length,
                value,
            } => Open::Attribute(NewAttribute::new(&self.export, name, flags, length, value)?),
        };
        Ok(fid)
    }
}

impl Open {
    fn state(&self) -> OpenState {
        match self {
            Self::No => OpenState::No,
            Self::File(file) => {
                let flags = fcntl_getfl(file).unwrap_or(OFlags::RDONLY);
                let access = flags & OFlags::RWMODE;
                OpenState::File {
                    reads: access != OFlags::WRONLY,
                    writes: access != OFlags::RDONLY,
                    appends: flags.contains(OFlags::APPEND),
                }
            }
            Self::Value(value) => OpenState::Value(value.clone()),
            Self::Attribute(attribute) => OpenState::Attribute {
                name: attribute.name.clone(),
                flags: attribute.flags,
                length: attribute.length,
                value: attribute.value.clone(),
            },
        }
    }
}
