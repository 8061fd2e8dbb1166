//! The temporary directory that holds the guest's files until they get their names.

use std::fs::File;
use std::path::PathBuf;

use host_directory::{Creator, Export};
use rustix::fs::{AtFlags, Dir, OFlags};
use rustix::io::{Errno, Result};

#[derive(Debug)]
pub(super) struct Staging {
    pub(super) directory: File,
    parent: File,
    name: String,
    latest: u64,
}

/// The name of a file in the staging directory.
pub(super) type Staged = Box<[u8]>;

impl Staging {
    pub(super) fn create(export: &Export, parent: File) -> Result<Self> {
        for number in 0..u16::MAX {
            let name = format!(".write-back-{number}");
            match export.mkdir(&parent, name.as_bytes(), 0o700, creator()) {
                Err(Errno::EXIST) => {}
                made => {
                    return Ok(Self {
                        directory: made?,
                        parent,
                        name,
                        latest: 0,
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
        export
            .unlink(&self.parent, self.name.as_bytes(), AtFlags::REMOVEDIR)
            .err()?;
        export.path_of(&self.directory).ok()
    }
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
