//! Finds host programs in `PATH` and the standard directories.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use crate::error::Named;
use crate::{Error, Result};

/// The path of a program.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let mut files = folders().into_iter().map(|folder| folder.join(name));
    files.find(|file| is_program(file))
}

/// A command with the extended `PATH`, so that it finds its own helpers, as `dpkg-deb` needs `tar`.
pub(crate) fn command(name: &str) -> Result<Command> {
    let program = find(name).ok_or_else(|| missing(name))?;
    let mut command = Command::new(program);
    let folders = env::join_paths(folders()).map_err(io::Error::other);
    command.env("PATH", folders.doing(|| format!("run {name}"))?);
    Ok(command)
}

/// The error for a program that the host lacks.
pub(crate) fn missing(name: &str) -> Error {
    let remedy = match name {
        "busybox" => "install the package busybox",
        "dpkg-deb" => "install the package dpkg",
        "mke2fs" | "e2fsck" | "debugfs" => "install the package e2fsprogs",
        "apt-get" | "apt-cache" | "apt-config" => {
            "packages are downloaded with apt, so run this in a Debian or Ubuntu container; \
             a kernel file of your own needs only busybox"
        }
        _ => "",
    };
    Error::missing(format!("there is no {name} on this host"), remedy)
}

/// The absolute entries of `PATH`, followed by the standard directories.
fn folders() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let named = env::split_paths(&path).filter(|folder| folder.is_absolute());
    let mut folders: Vec<_> = named.collect();
    for usual in USUAL.map(PathBuf::from) {
        if !folders.contains(&usual) {
            folders.push(usual);
        }
    }
    folders
}

fn is_program(file: &Path) -> bool {
    let metadata = file.metadata();
    metadata.is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

const USUAL: [&str; 4] = ["/usr/bin", "/bin", "/usr/sbin", "/sbin"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_and_missing_ones_named() {
        assert!(find("sh").is_some());
        assert!(
            missing("apt-cache")
                .to_string()
                .contains("Debian or Ubuntu")
        );
        // A directory is not a program.
        assert!(find(".").is_none());
        let error = command("softmetal-no-such-program").unwrap_err();
        assert!(error.to_string().contains("softmetal-no-such-program"));
    }
}
