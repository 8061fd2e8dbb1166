//! Disks with ext4, made and judged by programs of the package e2fsprogs.

use std::path::Path;
use std::process::Output;

use crate::error::Named;
use crate::{Error, Result, programs};

/// Whether a disk begins as ext4 does, or its forerunners.
#[must_use]
pub fn begins(disk: &[u8]) -> bool {
    // `s_magic` of the superblock, which begins at 1024.
    disk.get(1080..1082) == Some(&[0x53, 0xef])
}

/// Makes a disk of so many MiB with an empty file system.
///
/// # Errors
///
/// When e2fsprogs is not there, or says no.
pub fn make(disk: &Path, mebibytes: u32) -> Result<()> {
    let size = format!("{mebibytes}M");
    let made = run("mke2fs", &["-q", "-t", "ext4"], disk, &[&size])?;
    ensure_accepted("mke2fs", &made, &[0])
}

/// Plays a disk's journal, as a guest does that mounts it after a loss of power, and finds nothing
/// wrong afterwards.
///
/// # Errors
///
/// With what is wrong, and as [`make`].
pub fn check(disk: &Path) -> Result<()> {
    // The first puts right what a journal leaves to it, and refuses what is broken.
    for (options, accepts) in [("-fp", &[0, 1][..]), ("-fn", &[0])] {
        let checked = run("e2fsck", &[options], disk, &[])?;
        ensure_accepted("e2fsck", &checked, accepts)?;
    }
    Ok(())
}

/// What a file on the disk holds.
///
/// # Errors
///
/// When it is not there, and as [`make`].
pub fn read(disk: &Path, file: &str) -> Result<Vec<u8>> {
    debug(disk, &format!("cat {file}"))
}

/// Copies all files of the disk into a folder of this host, which must be there.
///
/// # Errors
///
/// What the folder does not take, and as [`make`].
pub fn copy(disk: &Path, into: &Path) -> Result<()> {
    debug(disk, &format!("rdump / \"{}\"", into.display())).map(drop)
}

fn debug(disk: &Path, request: &str) -> Result<Vec<u8>> {
    let answered = run("debugfs", &["-R", request], disk, &[])?;
    let said = String::from_utf8_lossy(&answered.stderr);
    // It says its version first, and succeeds whatever happens. Who is not root has all files as
    // one's own.
    let said: Vec<_> = said
        .lines()
        .skip(1)
        .filter(|line| !line.ends_with("while changing ownership"))
        .collect();
    match said.is_empty() {
        true => Ok(answered.stdout),
        false => Err(Error::program("debugfs", said.join(" "))),
    }
}

fn run(name: &str, before: &[&str], disk: &Path, after: &[&str]) -> Result<Output> {
    let mut command = programs::command(name)?;
    let ended = command.args(before).arg(disk).args(after).output();
    ended.doing(|| format!("run {name}"))
}

fn ensure_accepted(name: &str, ended: &Output, accepts: &[i32]) -> Result<()> {
    let code = ended.status.code().unwrap_or(-1);
    let said = [&ended.stdout[..], &ended.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    match accepts.contains(&code) {
        true => Ok(()),
        false => Err(Error::program(name, said.trim())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "system test"]
    fn disks_are_made_checked_and_read() {
        test_support::require!("mke2fs", programs::find("mke2fs"));
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path().join("disk");
        make(&disk, 8).unwrap();
        check(&disk).unwrap();
        let mut bytes = std::fs::read(&disk).unwrap();
        assert!(begins(&bytes) && !begins(&[0; 4096]));
        assert!(read(&disk, "/none").is_err());
        copy(&disk, folder.path()).unwrap();
        assert!(folder.path().join("lost+found").is_dir());
        assert!(copy(&disk, &folder.path().join("none")).is_err());
        // The group descriptors.
        bytes[4096..8192].fill(7);
        std::fs::write(&disk, bytes).unwrap();
        assert!(check(&disk).is_err());
    }
}
