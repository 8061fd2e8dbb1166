//! Makes sure that what a write-back has written is on the disk.

use std::fs::File;

use host_directory::{Export, host, is_remote};
use rustix::fs::{OFlags, fsync, syncfs};
use rustix::io::{Errno, Result};

use crate::directory::nodes::{Identity, identity};

/// More files are flushed with their file system, which takes one commit of its journal.
const FILES_MAX: usize = 32;

/// The files and directories that have changed since the last [`sync`](Self::sync).
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    files: Vec<(Identity, File)>,
    /// There are more files, on the file systems of the listed ones.
    has_others: bool,
}

impl Unsynced {
    pub(super) fn add(&mut self, export: &Export, file: &File) -> Result<()> {
        let added = identity(&host::status(file)?);
        if self.files.iter().any(|(listed, _)| *listed == added) {
            return Ok(());
        }
        if self.files.len() >= FILES_MAX {
            // `syncfs` does not reach the server of every remote file system.
            if is_remote(file)? {
                self.sync()?;
            } else {
                self.has_others = true;
                if self.files.iter().any(|(listed, _)| listed.1 == added.1) {
                    return Ok(());
                }
            }
        }
        match export.reopen(file, OFlags::RDONLY) {
            Ok(opened) => self.files.push((added, opened)),
            // A symbolic link or a special file is stored with its directory.
            Err(Errno::ACCESS) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) fn sync(&mut self) -> Result<()> {
        let Self { files, has_others } = std::mem::take(self);
        let mut devices = Vec::new();
        for ((_, device, _), file) in &files {
            if !has_others {
                sync_file(file)?;
            } else if !devices.contains(device) {
                devices.push(*device);
                syncfs(file)?;
                sync_file(file)?;
            }
        }
        Ok(())
    }
}

fn sync_file(file: &File) -> Result<()> {
    match fsync(file) {
        // Some file systems cannot flush a directory.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        result => result,
    }
}

/// Closes a written file. NFS and FUSE report a full quota only now, and `drop` would ignore it.
pub(super) fn close(file: File) -> Result<()> {
    nix::unistd::close(file).map_err(|error| Errno::from_raw_os_error(error as i32))
}
