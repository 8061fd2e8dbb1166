//! The temporary directory that holds the guest's files until they get their names.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use host_directory::{Creator, Export, host};
use rustix::fs::{AtFlags, Dir, OFlags};
use rustix::io::{Errno, Result};

const PREFIX: &str = ".write-back-";
/// Lists the path that each staged file should get, for recovery after a failure or a crash.
const NAMES: &[u8] = b"names";

#[derive(Debug)]
pub(super) struct Staging {
    pub(super) directory: File,
    parent: File,
    name: String,
    latest: u64,
    names: BufWriter<File>,
}

/// The name of a file in the staging directory.
pub(super) type Staged = Box<[u8]>;

impl Staging {
    pub(super) fn create(export: &Export, parent: File) -> Result<Self> {
        for number in 0..u16::MAX {
            let name = format!("{PREFIX}{number}");
            match export.mkdir(&parent, name.as_bytes(), 0o700, creator()) {
                Err(Errno::EXIST) => {}
                made => {
                    let directory = made?;
                    let names = export
                        .create(&directory, Some(NAMES), OFlags::WRONLY, 0o600, creator())
                        .inspect_err(|_| {
                            let _ = export.unlink(&parent, name.as_bytes(), AtFlags::REMOVEDIR);
                        })?;
                    return Ok(Self {
                        directory,
                        parent,
                        name,
                        latest: 0,
                        names: BufWriter::new(names),
                    });
                }
            }
        }
        Err(Errno::EXIST)
    }

    pub(super) fn new_name(&mut self) -> Staged {
        self.latest += 1;
        self.latest.to_string().into_bytes().into()
    }

    pub(super) fn record_name(&mut self, staged: &[u8], path: &Path) -> Result<()> {
        errno(self.names.write_all(staged))?;
        errno(writeln!(self.names, " {path:?}"))
    }

    pub(super) fn flush_names(&mut self) -> Result<()> {
        errno(self.names.flush())
    }

    pub(super) fn contains(&self, staged: &[u8]) -> bool {
        host::entry_status(&self.directory, staged).is_ok()
    }

    /// The staged files, without the list of their names.
    pub(super) fn files(&self, export: &Export) -> Result<Vec<Staged>> {
        let mut files = list(export, &self.directory)?;
        files.retain(|name| **name != *NAMES);
        Ok(files)
    }

    pub(super) fn link(&mut self, export: &Export, file: &File) -> Result<Staged> {
        let name = self.new_name();
        export.link(file, &self.directory, &name).map(|()| name)
    }

    /// Adds another link to a staged file.
    pub(super) fn duplicate(&mut self, export: &Export, staged: &[u8]) -> Result<Staged> {
        self.link(export, &export.look_up(&self.directory, staged)?)
    }

    pub(super) fn unlink(&self, export: &Export, staged: &[u8]) -> Result<()> {
        export.unlink(&self.directory, staged, AtFlags::empty())
    }

    /// Removes the directory, and returns its path if it is not empty.
    pub(super) fn remove(self, export: &Export) -> Option<PathBuf> {
        let is_empty = self.files(export).is_ok_and(|files| files.is_empty());
        // NFS would keep an open file under another name.
        drop(self.names);
        if is_empty {
            let _ = export.unlink(&self.directory, NAMES, AtFlags::empty());
        }
        export
            .unlink(&self.parent, self.name.as_bytes(), AtFlags::REMOVEDIR)
            .err()?;
        export.path_of(&self.directory).ok()
    }
}

/// A warning for each staging directory of another run. Runs take the lowest free number, so this
/// tries a few names instead of listing the root.
pub(super) fn leftover_warnings(export: &Export) -> Vec<String> {
    (0..10)
        .map(|number| format!("{PREFIX}{number}"))
        .filter(|name| host::entry_status(export.root(), name.as_bytes()).is_ok())
        .map(|name| {
            format!(
                "{name:?} is from an unfinished write-back: recover the files that \
                 \"{name}/names\" lists, then remove it"
            )
        })
        .collect()
}

/// Leaves the owner of a new file as the host chooses it.
pub(super) fn creator() -> Creator {
    Creator::new(None, u32::MAX, 0)
}

pub(super) fn list(export: &Export, directory: &File) -> Result<Vec<Box<[u8]>>> {
    Dir::new(export.reopen(directory, OFlags::RDONLY)?)?
        .map(|entry| Ok(Box::<[u8]>::from(entry?.file_name().to_bytes())))
        .filter(|name| !matches!(name.as_deref(), Ok(b"." | b"..")))
        .collect()
}

pub(super) fn errno<T>(result: io::Result<T>) -> Result<T> {
    result.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}
