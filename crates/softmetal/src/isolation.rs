//! `--isolate`: checks the options, and restarts this program without the user's environment.

use std::env;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, bail};
use linux_guests::output;

use crate::config::Config;
use crate::description::{self, ChosenKernel};
use crate::sandbox::{isolation_obstacle, parent_directory};

/// The environment variable that makes `x86-dbt` verify that every memory access of translated code
/// stays within guest memory.
const CHECK_DATA_FLOW: &str = "SOFTMETAL_CHECK_DATA_FLOW";

/// The variables that locate the cache and its packages, or configure this program.
const OWN_VARIABLES: [&str; 10] = [
    "APT_CONFIG",
    "HOME",
    "LD_PRELOAD",
    "PATH",
    "RUST_BACKTRACE",
    "RUST_LOG",
    CHECK_DATA_FLOW,
    "SOFTMETAL_DEBIAN_MIRROR",
    "TMPDIR",
    "XDG_CACHE_HOME",
];

/// Checks that the host supports `--isolate`, then re-executes this program with only the allowed
/// environment variables. Merely unsetting the others would leave their values in memory.
pub(crate) fn prepare(config: &Config) -> Result<()> {
    if let Some(obstacle) = isolation_obstacle() {
        bail!("--isolate cannot confine the VMM, since {obstacle}: see \"softmetal doctor\"");
    }
    let shares = config.shared_dirs()?;
    for inner in shares.iter().filter(|share| share.read_only) {
        let mut writable = shares.iter().filter(|share| !share.read_only);
        if let Some(outer) = writable.find(|outer| inner.path.starts_with(&outer.path)) {
            bail!(
                "--isolate cannot keep {} read-only inside the writable {}: share the outer directory with :ro, and name the writable ones in it",
                inner.path.display(),
                outer.path.display()
            );
        }
    }
    check_output_directories(config)?;
    let is_kept = |name: &OsStr| {
        let named = config.program.env.iter().map(String::as_str);
        named.chain(OWN_VARIABLES).any(|kept| name == kept)
            || name.as_encoded_bytes().starts_with(b"SOFT_KVM")
    };
    let check = env::var_os(CHECK_DATA_FLOW).filter(|value| !value.is_empty());
    if env::vars_os().all(|(name, _)| is_kept(&name)) && check.is_some() {
        return Ok(());
    }
    // Download packages before clearing the environment, which may contain proxy settings. Suppress
    // the messages, because the re-executed process prints them again.
    if config.has_generated_initramfs() {
        output::hold_back();
        ChosenKernel::obtain(config)?;
        description::packages(&config.payload)?;
    }
    let mut line = env::args_os();
    let error = Command::new(env::current_exe()?)
        .arg0(line.next().unwrap_or_default())
        .args(line)
        .env_clear()
        .envs(env::vars_os().filter(|(name, _)| is_kept(name)))
        .env(CHECK_DATA_FLOW, check.unwrap_or_else(|| "1".into()))
        .exec();
    Err(error).context("--isolate cannot restart this program")
}

/// Checks that the directory of a snapshot or recording exposes no other files, since the VMM gets
/// access to all of it.
fn check_output_directories(config: &Config) -> Result<()> {
    let (outputs, shares) = (description::output_files(config), config.shared_dirs()?);
    let own: Vec<_> = outputs
        .iter()
        .flat_map(|path| path.canonicalize())
        .collect();
    for path in outputs
        .iter()
        .filter(|path| path.is_file() || !path.exists())
    {
        let named = || format!("cannot write {}", path.display());
        let dir = parent_directory(path).canonicalize().with_context(named)?;
        let is_shared = shares
            .iter()
            .any(|share| !share.read_only && dir.starts_with(&share.path));
        let mut entries = dir.read_dir().with_context(named)?.flatten();
        if !is_shared && entries.any(|entry| !own.contains(&entry.path())) {
            bail!(
                "--isolate would expose the other files in {}: put {} in a directory of its own",
                dir.display(),
                path.display()
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn isolated_output_needs_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let line = format!("run --isolate --record {}/run", dir.path().display());
        for (name, is_accepted) in [("run", true), ("run.log", true), ("private", false)] {
            fs::write(dir.path().join(name), "").unwrap();
            let checked = check_output_directories(&Config::from_line(&line));
            assert_eq!(checked.is_ok(), is_accepted, "{name}");
        }
    }
}
