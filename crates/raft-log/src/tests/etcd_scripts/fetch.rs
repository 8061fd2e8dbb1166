//! Finds or downloads the scripts.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use super::script::Script;

const PACKAGE: &str = "golang-etcd-server-dev";
const PATH_IN_PACKAGE: &str = "usr/share/gocode/src/go.etcd.io/etcd/raft";

/// Returns all scripts in the subdirectory `kind`. If the scripts are unavailable, prints the
/// reason and returns an empty list.
pub(crate) fn scripts(kind: &str) -> Vec<Script> {
    let directory = match env::var_os("ETCD_SCRIPTS") {
        Some(directory) => PathBuf::from(directory),
        None => test_support::require!("debian-packages", download()),
    };
    let files = fs::read_dir(directory.join(kind)).expect("the scripts' directory");
    let paths = files.map(|file| file.expect("a file").path());
    let mut paths: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|ending| ending == "txt"))
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {kind}");
    eprintln!("{} scripts of {kind}", paths.len());
    paths.iter().map(|path| Script::read(path)).collect()
}

/// Downloads the scripts unless they are already cached. Tests may call this concurrently.
fn download() -> Result<PathBuf, String> {
    let program = env::current_exe().map_err(|error| error.to_string())?;
    let base = program.parent().ok_or("the test has no directory")?;
    let done = base.join("etcd-scripts");
    if !done.exists() {
        let part = tempfile::tempdir_in(base).map_err(|error| error.to_string())?;
        run_command(part.path(), "apt-get", &["download", "-q", PACKAGE])?;
        let package = fs::read_dir(part.path())
            .map_err(|error| error.to_string())?
            .filter_map(Result::ok)
            .find(|file| {
                file.path()
                    .extension()
                    .is_some_and(|ending| ending == "deb")
            })
            .ok_or("nothing was downloaded")?;
        let package = package.path();
        let package = package.to_str().ok_or("a strange name")?;
        run_command(part.path(), "dpkg", &["-x", package, "."])?;
        // The rename fails if a concurrent test has finished its download first.
        let _ = fs::rename(part.path(), &done);
    }
    Ok(done.join(PATH_IN_PACKAGE))
}

fn run_command(directory: &Path, name: &str, arguments: &[&str]) -> Result<(), String> {
    let output = Command::new(name)
        .args(arguments)
        .current_dir(directory)
        .output()
        .map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!(
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}
