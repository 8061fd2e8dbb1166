//! Runs a host program in the guest, with the caller's directory and environment.

use std::env;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use linux_guests::initramfs::{Overlay, Program, quoted};

use super::dirs::SharedDir;
use super::environment::{exec_with, is_shell_name, quote_arguments};
use super::named_paths::NamedPaths;
use super::{Config, ConsoleArg, exports, project};
use crate::invocation::warn;

impl Config {
    /// Adds the settings that a host program implies: the host's root, the current directory, and a
    /// script that starts it.
    pub(super) fn with_command(mut self) -> Result<Self> {
        if self.program.command.is_empty() {
            // Do not export the user's paths in a recorded or replayed run, because a recording
            // must not depend on this host's environment.
            let is_recorded = self.state.is_recorded();
            if self.storage.host_tools
                && !is_recorded
                && !self.program.isolate
                && let Some(run) = &mut self.program.run
            {
                run.insert_str(0, &export_user_paths(|name| env::var(name).ok()));
            }
            return self.with_host_view();
        }
        if !self.payload.install.is_empty() && self.program.warm_into.is_none() {
            warn(
                "warning: --install adds packages to busybox, which a program after -- does not see: use --run 'COMMAND', or install the package on the host",
            );
        }
        self.program.quiet = !self.program.verbose;
        // Prefer virtio-console, because it needs one VM exit per buffer rather than one per byte.
        // A custom kernel may lack the driver. At a terminal, keep the serial console where stored
        // digests depend on it, or where it may be the only one.
        let keeps_serial = io::stdin().is_terminal()
            && io::stdout().is_terminal()
            && (self.processor.icount
                || self.is_explicit("--machine")
                || self.is_explicit("--console"));
        if !keeps_serial && self.payload.custom_kernel().is_none() {
            self.devices.console = ConsoleArg::Virtio;
        }
        let here = env::current_dir().context("cannot read the current directory")?;
        let exec = format!("exec{}", quote_arguments(&self.program.command));
        if self.storage.root.is_some() {
            let named = self.env_option_variables()?.into_iter();
            let exports = named
                .map(|(name, value)| format!("export {}\n", quoted(&format!("{name}={value}"))));
            self.program.run = Some(exports.collect::<String>() + &exec);
            return Ok(self);
        }
        self.storage.host_tools = true;
        if !self.program.isolate {
            self.add_implied_shares(&here)?;
        } else if self.storage.share.is_empty() {
            bail!(
                "--isolate shares only the directories that you name: add --share . or --share .:ro"
            );
        }
        // Start the program in the current directory if that is shared, or else in the first shared
        // directory.
        let (mut script, mut directory) = (String::new(), self.shared_dirs()?.swap_remove(0).at);
        if self.is_shared(&here)? {
            path_as_utf8(&here)?.clone_into(&mut directory);
            script = format!("cd {} || exit\n", quoted(&directory));
        }
        let variables = self.program_environment()?;
        self.program.run = Some(match self.has_full_setup() {
            true => {
                let mut all: Vec<_> = self.program_environment()?.collect();
                if self.needs_git_discovery(&here)? {
                    script += &format!("export {GIT_DISCOVERY}=1\n");
                    all.insert(0, (GIT_DISCOVERY.into(), "1".into()));
                }
                let program = Program::new(self.program.command.clone(), all, directory);
                self.program.direct_program = Some(program);
                script + &exec_with(variables, &self.program.command)
            }
            // Unset the guest's default LANG first, because the caller's environment may not have
            // it.
            false => format!("unset LANG\n{}{script}{exec}", export_variables(variables)),
        });
        self.with_host_view()
    }

    /// Decides how a guest with the host's programs sees the files outside its shares.
    fn with_host_view(mut self) -> Result<Self> {
        let Some(run) = self
            .program
            .run
            .as_ref()
            .filter(|_| self.storage.host_tools)
        else {
            return Ok(self);
        };
        let shares: Vec<PathBuf> = self
            .shared_dirs()?
            .into_iter()
            .map(|dir| dir.at.into())
            .collect();
        let named = match (&self.program.command[..], shares.first()) {
            ([], Some(here)) => NamedPaths::find(&[run.into()], &[], here, &shares),
            (command, _) => {
                let variables: Vec<_> = self.program_environment()?.collect();
                NamedPaths::find(command, &variables, &env::current_dir()?, &shares)
            }
        };
        let has_overlay = self.mirrors_host() && self.payload.write_initrd.is_none();
        // A restored guest would lose these files, because the VMM does not know its command.
        let shows_named = has_overlay && !self.program.isolate && self.state.save.is_none();
        if self.program.warm_into.is_none() {
            self.check_unreachable_paths(&named, shows_named)?;
        }
        if shows_named {
            self.storage.named = named;
        }
        let named = &self.storage.named;
        self.storage.overlay = has_overlay.then(|| {
            Overlay::root()
                .with_isolation(self.program.isolate)
                .with_temporary_files(named.existing.union(&named.parents).cloned().collect())
        });
        Ok(self)
    }

    /// Refuses to run another program than the host would. Warns of other paths now, because a
    /// command may wait forever for a FIFO.
    fn check_unreachable_paths(&self, named: &NamedPaths, shows_named: bool) -> Result<()> {
        if let Some(path) = named.channels.first() {
            warn(format_args!(
                "the socket or FIFO {path:?} does not connect the guest to the host: use standard input and output, or TCP with --net-outside"
            ));
        }
        if let Some(link) = named
            .links
            .first()
            .filter(|_| !self.program.command.is_empty())
        {
            warn(format_args!(
                "the link {link:?} leads to a temporary file that the guest does not get: add --share DIR for its target"
            ));
        }
        if let Some((path, script)) = named.in_scripts.first_key_value() {
            warn(format_args!(
                "{script:?} names {path:?}, a temporary file that the guest does not get: add --share DIR if it needs the host's"
            ));
        }
        // A guest with an overlay reports its output itself.
        let outputs = named.arguments.iter().filter(|_| !self.mirrors_host());
        let is_hidden = |path: &&PathBuf| self.has_full_setup() || !path.starts_with("/var/tmp");
        if !shows_named && let Some(path) = named.program.iter().find(is_hidden) {
            bail!(
                "PATH leads to {}, through a temporary directory that this guest does not get: add --share DIR:ro",
                path.display()
            );
        }
        if !shows_named && let Some(path) = named.existing.iter().chain(outputs).find(is_hidden) {
            warn(format_args!(
                "{} is not shared with the host, and any output there is discarded: use a path in the project, or add --share DIR",
                path.display()
            ));
        }
        Ok(())
    }

    fn add_implied_shares(&mut self, here: &Path) -> Result<()> {
        let home = exports::home();
        // Share the project's directories implicitly, unless the user has already shared the
        // current directory. Skip this when saving a snapshot, because the user must name every
        // share again to restore it.
        if self.mirrors_host() && self.state.save.is_none() && !self.is_shared(here)? {
            for dir in project::writable_dirs(here, home.as_deref(), &self.program.command) {
                self.add_share(&dir, "")?;
            }
        }
        self.add_share(here, "")?;
        // The overlay shows the program. Other guests need a share, as does a saved one.
        if self.mirrors_host() && self.state.save.is_none() {
            return Ok(());
        }
        let program = Path::new(&self.program.command[0]);
        let in_var_tmp = || {
            program_dir_hidden_by(&["/var/tmp"], here, program).filter(|_| self.has_full_setup())
        };
        if let Some(dir) = hidden_program_dir(here, program).or_else(in_var_tmp) {
            self.add_share(&dir, ":ro")?;
        }
        Ok(())
    }

    /// Whether git in the guest must search across file systems to find the repository. This is the
    /// case if a mount point that exists only in the guest lies between `here` and the repository's
    /// root.
    fn needs_git_discovery(&self, here: &Path) -> Result<bool> {
        let repository = here.ancestors().find(|path| path.join(".git").exists());
        let Some(repository) = repository.filter(|dir| *dir != here && !self.program.isolate)
        else {
            return Ok(false);
        };
        let is_between =
            |dir: &SharedDir| here.starts_with(&dir.at) && !repository.starts_with(&dir.at);
        Ok(!self.mirrors_host() || self.shared_dirs()?.iter().any(is_between))
    }

    /// Whether a share makes `dir` available at its host path.
    fn is_shared(&self, dir: &Path) -> Result<bool> {
        let contains_dir = |other: &SharedDir| {
            other.at == other.path.to_string_lossy() && dir.starts_with(&other.path)
        };
        Ok(self.shared_dirs()?.iter().any(contains_dir))
    }

    /// Shares a directory, unless an existing share contains it. Appending keeps the first share as
    /// the working directory.
    fn add_share(&mut self, dir: &Path, how: &str) -> Result<()> {
        if !self.is_shared(dir)? {
            self.storage
                .share
                .push(format!("{}{how}", path_as_utf8(dir)?).into());
        }
        Ok(())
    }
}

/// Returns the directory to share if the guest's own `/tmp` or `/run` would hide `program`. This is
/// the program's topmost ancestor below that mount point, because the program may need other files
/// of its project.
pub(crate) fn hidden_program_dir(here: &Path, program: &Path) -> Option<PathBuf> {
    program_dir_hidden_by(&GUEST_MOUNTS, here, program)
}

fn program_dir_hidden_by(places: &[&str], here: &Path, program: &Path) -> Option<PathBuf> {
    let program = here.join(program).canonicalize().ok()?;
    let place = places.iter().find(|place| program.starts_with(place))?;
    let inside = program.strip_prefix(place).ok()?;
    let dir = Path::new(place).join(inside.components().next()?);
    (dir != program && !dir.starts_with(here)).then_some(dir)
}

/// Returns shell commands that export the environment in the minimal setup. Skips `TMPDIR` and
/// variables whose names are not valid in a shell.
fn export_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> String {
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

/// Returns shell commands that export the user's `PATH` and locale. The directories of the Rust
/// toolchain are exported too, because the guest's home directory is empty.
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

pub(crate) fn path_as_utf8(path: &Path) -> Result<&str> {
    match path.to_str() {
        Some(text) => Ok(text),
        None => bail!("{} must be UTF-8 to reach the guest", path.display()),
    }
}

const GIT_DISCOVERY: &str = "GIT_DISCOVERY_ACROSS_FILESYSTEM";
/// Host directories that the guest mounts over.
const GUEST_MOUNTS: [&str; 2] = ["/tmp", "/run"];
/// Environment variables that are specific to this process and are not passed to the guest.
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
        let script = export_variables(variables.into_iter()) + "printf %s \"$A_1\"";
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), value);
        assert_eq!(script.matches("export").count(), 1, "{script}");
    }

    #[test]
    fn script_exports_the_users_path_and_toolchain_directories() {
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
        assert_eq!(hidden_program_dir(here, Path::new("bin/env")), None);
        assert_eq!(hidden_program_dir(here, Path::new("env")), None);
        let place = tempfile::tempdir_in("/tmp").unwrap();
        let program = place.path().join("debug/deps/test");
        std::fs::create_dir_all(program.parent().unwrap()).unwrap();
        std::fs::write(&program, "").unwrap();
        assert_eq!(
            hidden_program_dir(here, &program).as_deref(),
            Some(place.path())
        );
        assert_eq!(
            hidden_program_dir(place.path(), Path::new("debug/deps/test")),
            None
        );
    }
}
