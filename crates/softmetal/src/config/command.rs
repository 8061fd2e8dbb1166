//! Runs a host program in the guest, with the caller's directory and environment.

use std::env;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::quoted;

use super::dirs::SharedDir;
use super::environment::{exec_with, is_shell_name, words};
use super::{Config, ConsoleArg};

impl Config {
    /// Adds the settings that a host program implies: the host's root, the current directory, and a
    /// script that starts it.
    pub(super) fn with_command(mut self) -> Result<Self> {
        if self.program.command.is_empty() {
            // A recording must not depend on this host's environment.
            let is_recorded = self.state.is_recorded();
            if self.storage.host_tools
                && !is_recorded
                && let Some(run) = &mut self.program.run
            {
                run.insert_str(0, &export_user_paths(|name| env::var(name).ok()));
            }
            return Ok(self);
        }
        self.program.quiet = !self.program.verbose;
        // virtio-console needs one exit per buffer, not per byte. A custom kernel may lack its
        // driver.
        let at_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        if !at_terminal && self.payload.custom_kernel().is_none() {
            self.devices.console = ConsoleArg::Virtio;
        }
        let here = env::current_dir().context("cannot read the current directory")?;
        let exec = format!("exec{}", words(&self.program.command));
        if self.storage.root.is_some() {
            self.program.run = Some(exec);
            return Ok(self);
        }
        self.storage.host_tools = true;
        self.add_share(&here, "")?;
        let program = Path::new(&self.program.command[0]);
        let in_var_tmp =
            || hidden_in(&["/var/tmp"], &here, program).filter(|_| self.has_full_setup());
        if let Some(dir) = hidden(&here, program).or_else(in_var_tmp) {
            self.add_share(&dir, ":ro")?;
        }
        let enter = format!("cd {} || exit\n", quoted(text(&here)?));
        self.program.run = Some(match self.has_full_setup() {
            true => {
                enter + git_discovery(&here) + &exec_with(env::vars_os(), &self.program.command)
            }
            // The guest sets LANG, which the caller may not have.
            false => format!("unset LANG\n{}{enter}{exec}", environment(env::vars_os())),
        });
        Ok(self)
    }

    /// Shares a directory, unless an existing share contains it. Appending keeps the first share as
    /// the working directory.
    fn add_share(&mut self, dir: &Path, how: &str) -> Result<()> {
        let shared = self.shared_dirs()?;
        let contains_dir = |other: &SharedDir| {
            other.at == other.path.to_string_lossy() && dir.starts_with(&other.path)
        };
        if !shared.iter().any(contains_dir) {
            self.storage
                .share
                .push(format!("{}{how}", text(dir)?).into());
        }
        Ok(())
    }
}

/// Lets git find a repository above `here`, which is a mount point only in the guest.
fn git_discovery(here: &Path) -> &'static str {
    match here.ancestors().position(|path| path.join(".git").exists()) {
        Some(1..) => "export GIT_DISCOVERY_ACROSS_FILESYSTEM=1\n",
        _ => "",
    }
}

/// The directory to share if the guest's own `/tmp` or `/run` would hide `program`. It is the
/// topmost one below these, because a program may need its whole project.
pub(crate) fn hidden(here: &Path, program: &Path) -> Option<PathBuf> {
    hidden_in(&GUEST_MOUNTS, here, program)
}

fn hidden_in(places: &[&str], here: &Path, program: &Path) -> Option<PathBuf> {
    let program = here.join(program).canonicalize().ok()?;
    let place = places.iter().find(|place| program.starts_with(place))?;
    let inside = program.strip_prefix(place).ok()?;
    let dir = Path::new(place).join(inside.components().next()?);
    (dir != program && !dir.starts_with(here)).then_some(dir)
}

/// The environment for the minimal setup, as shell commands: without `TMPDIR`, and without the
/// variables that a shell cannot name.
fn environment(variables: impl Iterator<Item = (OsString, OsString)>) -> String {
    let mut script = String::new();
    for (name, value) in variables {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            continue;
        };
        if is_shell_name(name) && !NOT_INHERITED.contains(&name) {
            script += &format!("export {name}={}\n", quoted(value));
        }
    }
    script
}

/// Shell commands that export the user's `PATH` and locale. Rust's tools also need their
/// directories, because the guest's home is empty.
fn export_user_paths(variable: impl Fn(&str) -> Option<String>) -> String {
    let path = variable("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).filter(|dir| dir.is_absolute());
    let mut script = String::new();
    if let Some(path) = env::join_paths(dirs).ok().filter(|path| !path.is_empty()) {
        script += &format!("export PATH={}:$PATH\n", quoted(&path.to_string_lossy()));
    }
    for name in ["LANG", "LC_ALL", "LC_CTYPE"] {
        if let Some(value) = variable(name) {
            script += &format!("export {name}={}\n", quoted(&value));
        }
    }
    for (name, dir) in [("CARGO_HOME", ".cargo"), ("RUSTUP_HOME", ".rustup")] {
        let usual = || {
            let usual = Path::new(&variable("HOME")?).join(dir);
            usual.is_dir().then(|| usual.to_string_lossy().into_owned())
        };
        if let Some(place) = variable(name).or_else(usual) {
            script += &format!("export {name}={}\n", quoted(&place));
        }
    }
    script
}

pub(crate) fn text(path: &Path) -> Result<&str> {
    match path.to_str() {
        Some(text) => Ok(text),
        None => bail!("{} must be UTF-8 to reach the guest", path.display()),
    }
}

/// Host directories that the guest mounts over.
const GUEST_MOUNTS: [&str; 2] = ["/tmp", "/run"];
/// Variables that describe this process, and are not passed on.
const NOT_INHERITED: [&str; 5] = ["_", "OLDPWD", "PWD", "SHLVL", "TMPDIR"];

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn environment_is_quoted() {
        let value = "it's $HOME\nand \"more\"";
        let variables = [("A_1", value), ("B.C", "x"), ("PWD", "/"), ("2D", "x")];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let script = environment(variables.into_iter()) + "printf %s \"$A_1\"";
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), value);
        assert_eq!(script.matches("export").count(), 1, "{script}");
    }

    #[test]
    fn exports_user_paths() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".rustup")).unwrap();
        let home = home.path().to_str().unwrap();
        let script = export_user_paths(|name| match name {
            "PATH" => Some("/it's/bin:here:/opt/x/bin".to_owned()),
            "HOME" => Some(home.to_owned()),
            _ => None,
        });
        let expected = format!(
            "export PATH='/it'\\''s/bin:/opt/x/bin':$PATH\nexport RUSTUP_HOME='{home}/.rustup'\n"
        );
        assert_eq!(script, expected);
        assert_eq!(export_user_paths(|_| None), "");
    }

    #[test]
    fn program_under_tmp_is_shared() {
        let here = Path::new("/usr");
        assert_eq!(hidden(here, Path::new("bin/env")), None);
        assert_eq!(hidden(here, Path::new("env")), None);
        let place = tempfile::tempdir_in("/tmp").unwrap();
        let program = place.path().join("debug/deps/test");
        std::fs::create_dir_all(program.parent().unwrap()).unwrap();
        std::fs::write(&program, "").unwrap();
        assert_eq!(hidden(here, &program).as_deref(), Some(place.path()));
        assert_eq!(hidden(place.path(), Path::new("debug/deps/test")), None);
    }
}
