//! Finds host programs in `PATH` and the standard directories.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use crate::error::ErrorContext;
use crate::{Error, Result};

/// The path of a program.
pub fn find(name: &str) -> Option<PathBuf> {
    let mut files = search_dirs().into_iter().map(|dir| dir.join(name));
    files.find(|file| is_program(file))
}

/// A command with the extended `PATH`, so that it finds its own helpers, as `dpkg-deb` needs `tar`.
pub fn command(name: &str) -> Result<Command> {
    let program = find(name).ok_or_else(|| missing_program_error(name))?;
    let mut command = Command::new(program);
    let dirs = env::join_paths(search_dirs()).map_err(io::Error::other);
    command.env("PATH", dirs.doing(|| format!("run {name}"))?);
    Ok(command)
}

/// The error for a program that the host lacks.
pub(crate) fn missing_program_error(name: &str) -> Error {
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
fn search_dirs() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let named = env::split_paths(&path).filter(|dir| dir.is_absolute());
    let mut dirs: Vec<_> = named.collect();
    for usual in STANDARD_DIRS.map(PathBuf::from) {
        if !dirs.contains(&usual) {
            dirs.push(usual);
        }
    }
    dirs
}

fn is_program(file: &Path) -> bool {
    let metadata = file.metadata();
    metadata.is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

const STANDARD_DIRS: [&str; 4] = ["/usr/bin", "/bin", "/usr/sbin", "/sbin"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_locates_programs_and_names_missing_ones() {
        assert!(find("sh").is_some());
        assert!(
            missing_program_error("apt-cache")
                .to_string()
                .contains("Debian or Ubuntu")
        );
        // A directory is not a program.
        assert!(find(".").is_none());
        let error = command("softmetal-no-such-program").unwrap_err();
        assert!(error.to_string().contains("softmetal-no-such-program"));
    }
}
