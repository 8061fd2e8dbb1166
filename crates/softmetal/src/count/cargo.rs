//! `count -- cargo ...`: cargo compiles on the host, and starts this program again as the runner
//! of each program that it has built.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, iter};

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::quoted;

use super::results::{Results, Setting};
use super::{Counted, guest};
use crate::config::{Config, path_as_utf8};
use crate::{invocation, kernels};

pub(super) fn is_command(config: &Config) -> bool {
    let program = config.program.command.first().map(Path::new);
    program.is_some_and(|program| program.ends_with("cargo"))
}

/// Runs cargo, and joins the results of its programs.
pub(super) fn run(config: &Config) -> Result<Counted> {
    let words = guest::command_arguments(config)?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let (script, parts) = (dir.path().join("runner"), dir.path().join("parts"));
    // Reject a path with white space, because cargo splits its runner variable there.
    if path_as_utf8(&script)?.contains(char::is_whitespace) {
        bail!("cargo cannot start {script:?}: set TMPDIR to a directory without spaces");
    }
    fs::write(&script, runner_script(config, &parts)?)
        .with_context(|| script.display().to_string())?;
    fs::write(&parts, "").with_context(|| parts.display().to_string())?;
    let runner = format!("/bin/sh {}", script.display());
    let status = Command::new(&words[0])
        .args(&words[1..])
        .envs(RUNNERS.map(|name| (name, &runner)))
        .status()
        .with_context(|| format!("cannot start {}", words[0]))?;
    if !status.success() {
        return Ok(Err(ExitCode::from(kernels::shell_exit_code(status))));
    }
    let mut all = Results::new(Setting::new(), Vec::new());
    for line in fs::read_to_string(&parts)?.lines() {
        all.join(serde_json::from_str(line).context("cannot read a program's results")?);
    }
    all.setting.insert("command".to_owned(), words.join(" "));
    Ok(Ok(all))
}

/// Returns the shell script that cargo uses as its runner. The script starts this program again
/// with the same options. It first changes to the current directory, so that relative paths in the
/// options still resolve.
fn runner_script(config: &Config, parts: &Path) -> Result<String> {
    let subcommand = invocation::subcommand().map(Into::into);
    let options = subcommand.into_iter().chain(config.raw_options.clone());
    let line = iter::once(env::current_exe()?.into_os_string()).chain(options);
    let line = line.chain(["--count-into".into(), parts.into()]);
    let line: Result<Vec<_>> = line
        .map(|word| Ok(quoted(path_as_utf8(word.as_ref())?)))
        .collect();
    Ok(format!(
        "folder=$PWD\ncd {} || exit\nexec {} --count-in \"$folder\" -- \"$@\"\n",
        quoted(path_as_utf8(&env::current_dir()?)?),
        line?.join(" ")
    ))
}

/// Appends one program's results to the file `parts`. The process that started cargo reads that
/// file after cargo exits.
pub(super) fn append_results(parts: &Path, results: &Results) -> Result<()> {
    let line = serde_json::to_string(results)? + "\n";
    let file = File::options().append(true).open(parts);
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
    written.with_context(|| parts.display().to_string())
}

/// Cargo's environment variables that programs need to find their files and libraries.
pub(super) fn forwarded_variables() -> BTreeMap<String, String> {
    let variable = |name: &str| Some((name.to_owned(), env::var(name).ok()?));
    let names = ["CARGO_MANIFEST_DIR", "LD_LIBRARY_PATH"];
    names.into_iter().filter_map(variable).collect()
}

/// Derives the package and target name from the path of an executable that cargo has built.
pub(super) fn target_name(file: &str) -> String {
    match (env::var("CARGO_PKG_NAME"), without_hash(file)) {
        (Ok(package), target) if package != target => format!("{package}/{target}"),
        (_, target) => target.to_owned(),
    }
}

/// Strips cargo's hash suffix, which changes with dependency and compiler versions.
fn without_hash(file: &str) -> &str {
    let is_hash = |end: &str| end.len() == 16 && end.bytes().all(|byte| byte.is_ascii_hexdigit());
    match file.rsplit_once('-') {
        Some((name, hash)) if is_hash(hash) => name,
        _ => file,
    }
}

const RUNNERS: [&str; 2] = [
    "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER",
    "CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_RUNNER",
];
