//! Creates, checks and reads ext4 images with e2fsprogs.

use std::path::Path;
use std::process::Output;

use crate::error::ErrorContext;
use crate::{Error, Result, programs};

/// Whether `disk` has an ext2, ext3 or ext4 superblock.
#[must_use]
pub fn begins(disk: &[u8]) -> bool {
    // `s_magic` of the superblock, which begins at 1024.
    disk.get(1080..1082) == Some(&[0x53, 0xef])
}

/// Creates an image of `mebibytes` MiB with an empty file system.
///
/// # Errors
///
/// If e2fsprogs is missing or fails.
pub fn make(disk: &Path, mebibytes: u32) -> Result<()> {
    let size = format!("{mebibytes}M");
    let made = run_tool("mke2fs", &["-q", "-t", "ext4"], disk, &[&size])?;
    ensure_accepted("mke2fs", &made, &[0])
}

/// Replays the journal, as a mount after a power loss would, then checks the file system.
///
/// # Errors
///
/// If the file system is damaged, or for the same reasons as [`make`].
pub fn check(disk: &Path) -> Result<()> {
    // The first pass replays the journal and makes safe repairs; the second must find nothing.
    for (options, accepts) in [("-fp", &[0, 1][..]), ("-fn", &[0])] {
        let checked = run_tool("e2fsck", &[options], disk, &[])?;
        ensure_accepted("e2fsck", &checked, accepts)?;
    }
    Ok(())
}

/// Reads a file from the image.
///
/// # Errors
///
/// If the file does not exist, or for the same reasons as [`make`].
pub fn read(disk: &Path, file: &str) -> Result<Vec<u8>> {
    run_debugfs(disk, &format!("cat {file}"))
}

/// Copies all files from the image into an existing host directory.
///
/// # Errors
///
/// If the directory cannot be written, or for the same reasons as [`make`].
pub fn copy(disk: &Path, into: &Path) -> Result<()> {
    run_debugfs(disk, &format!("rdump / \"{}\"", into.display())).map(drop)
}

fn run_debugfs(disk: &Path, request: &str) -> Result<Vec<u8>> {
    let answered = run_tool("debugfs", &["-R", request], disk, &[])?;
    let text = String::from_utf8_lossy(&answered.stderr);
    // debugfs always exits with 0, so check stderr. Skip its version banner, and the chown errors
    // that non-root users get.
    let text: Vec<_> = text
        .lines()
        .skip(1)
        .filter(|line| !line.ends_with("while changing ownership"))
        .collect();
    match text.is_empty() {
        true => Ok(answered.stdout),
        false => Err(Error::program("debugfs", text.join(" "))),
    }
}

fn run_tool(name: &str, before: &[&str], disk: &Path, after: &[&str]) -> Result<Output> {
    let mut command = programs::command(name)?;
    let ended = command.args(before).arg(disk).args(after).output();
    ended.doing(|| format!("run {name}"))
}

fn ensure_accepted(name: &str, ended: &Output, accepts: &[i32]) -> Result<()> {
    let code = ended.status.code().unwrap_or(-1);
    let text = [&ended.stdout[..], &ended.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    match accepts.contains(&code) {
        true => Ok(()),
        false => Err(Error::program(name, text.trim())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "system test"]
    fn ext4_image_can_be_created_checked_and_read() {
        test_support::require!("mke2fs", programs::find("mke2fs"));
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        make(&disk, 8).unwrap();
        check(&disk).unwrap();
        let mut bytes = std::fs::read(&disk).unwrap();
        assert!(begins(&bytes) && !begins(&[0; 4096]));
        assert!(read(&disk, "/none").is_err());
        copy(&disk, dir.path()).unwrap();
        assert!(dir.path().join("lost+found").is_dir());
        assert!(copy(&disk, &dir.path().join("none")).is_err());
        // Corrupt the group descriptors.
        bytes[4096..8192].fill(7);
        std::fs::write(&disk, bytes).unwrap();
        assert!(check(&disk).is_err());
    }
}
