//! The disk files of the hosts, and the check of their content at the end.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use linux_guests::{ext4, new_file};
use tempfile::{Builder, TempDir};

use super::clients::Answer;
use super::judge::judge_disk;
use crate::disk;
use crate::guest::ANSWERS;

/// One disk file per host, in a directory that is deleted at the end of the demonstration.
#[derive(Debug)]
pub(crate) struct DiskCopies {
    folder: TempDir,
    /// The user's disk file.
    file: Option<PathBuf>,
}

impl DiskCopies {
    /// Creates the disk of the first host, named `first`: a copy of `file`, or an empty disk.
    pub(crate) fn new(file: Option<&Path>, first: &str) -> Result<Self> {
        let mut private = Builder::new();
        private.permissions(PermissionsExt::from_mode(0o700));
        let Some(file) = file else {
            let folder = private.tempdir()?;
            ext4::make(&folder.path().join(first), SIZE)?;
            return Ok(Self { folder, file: None });
        };
        if !file.exists() {
            ext4::make(file, SIZE)?;
        }
        let named = || file.display().to_string();
        let file = file.canonicalize().with_context(named)?;
        ensure!(file.is_file(), "{} is not a regular file", file.display());
        // In the same directory, so that the final copy can replace the file atomically.
        let parent = file.parent().context("a file is in a folder")?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let folder = private
            .prefix(&format!("{name}.hosts-"))
            .tempdir_in(parent)?;
        // Locks the file against other writers during the copy.
        let unchanged = disk::open(&file)?;
        copy(&file, &folder.path().join(first))?;
        drop(unchanged);
        let file = Some(file);
        Ok(Self { folder, file })
    }

    /// Gives another host a copy of the disk of `first`.
    pub(crate) fn share(&self, first: &str, host: &str) -> Result<()> {
        copy(&self.of(first), &self.of(host))
    }

    /// Path of a host's disk file.
    pub(crate) fn of(&self, host: &str) -> PathBuf {
        self.folder.path().join(host)
    }

    /// Deletes the copy of a lost host.
    pub(crate) fn forget(&self, host: &str) -> Result<()> {
        Ok(fs::remove_file(self.of(host))?)
    }

    /// Checks that the surviving host's disk is intact and has every answer that a client received,
    /// and returns what is wrong. If nothing is, the user's file is replaced by that disk.
    pub(crate) fn finish(self, host: &str, answers: &[Answer]) -> Result<Option<String>> {
        let disk = self.of(host);
        let wrong = match ext4::check(&disk).and_then(|()| ext4::read(&disk, ANSWERS)) {
            Ok(kept) => judge_disk(&String::from_utf8_lossy(&kept), answers),
            Err(error) => Some(format!("{error:#}")),
        };
        if let Some(wrong) = wrong {
            let folder = self.folder.keep();
            let disk = folder.join(host);
            return Ok(Some(format!("{wrong} (in {})", disk.display())));
        }
        if let Some(file) = &self.file {
            fs::set_permissions(&disk, file.metadata()?.permissions())?;
            // Synced before the rename, so that a power failure cannot lose both.
            let named = || file.display().to_string();
            fs::File::open(&disk)?.sync_all().with_context(named)?;
            fs::rename(&disk, file).with_context(named)?;
            new_file::sync_name(file).with_context(named)?;
        }
        Ok(None)
    }
}

/// Copies a file with its holes, sharing blocks where the host's file system can.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let mut command = Command::new("cp");
    let copied = command.arg("--sparse=always").args([from, to]).status();
    let copied = copied.context("cp")?;
    ensure!(copied.success(), "cannot copy {}", from.display());
    Ok(())
}

/// Size of a newly created disk in MiB.
const SIZE: u32 = 64;
