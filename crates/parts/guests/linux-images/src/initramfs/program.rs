//! A program that the supervisor starts without a shell.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use super::plan::Field::{Bytes, Number, Text};
use super::plan::{Call, Plan, W_OK, code};
use super::{RamDisk, scripts};

/// The arguments, environment and working directory of a program.
#[derive(Clone, Debug)]
pub struct Program {
    arguments: Vec<OsString>,
    variables: Vec<(OsString, OsString)>,
    directory: String,
}

impl Program {
    /// The variables that the guest's init and shells set, and that a program does not inherit.
    pub const SET_BY_GUEST: &str = "HOME LANG LOGNAME OLDPWD SHELL SHLVL TERM USER";
    /// The variables that name a directory for temporary files. The guest creates it, or else drops
    /// the variable.
    pub const DIRECTORIES: [&str; 2] = ["TMPDIR", "XDG_RUNTIME_DIR"];

    /// Describes a program. The first argument is looked up in `PATH`. If a variable is given
    /// twice, the later value applies.
    #[must_use]
    pub fn new(
        arguments: Vec<OsString>,
        mut variables: Vec<(OsString, OsString)>,
        directory: String,
    ) -> Self {
        variables.insert(0, ("PATH".into(), scripts::PATH.into()));
        variables.push(("PWD".into(), directory.clone().into()));
        variables.retain(|(name, _)| name != "_");
        variables.reverse();
        variables.sort_by(|one, other| one.0.cmp(&other.0));
        variables.dedup_by(|one, other| one.0 == other.0);
        Self {
            arguments,
            variables,
            directory,
        }
    }

    pub(super) fn plan_execution(&self, plan: &mut Plan) {
        plan.call(Call::Chdir, &[Text(&self.directory)])
            .or_fail("enter the working directory");
        for name in Self::SET_BY_GUEST.split(' ') {
            plan.step(code::SET_VARIABLE, &[Text(name)]);
        }
        for (name, value) in &self.variables {
            let bytes = value.as_encoded_bytes();
            if Self::DIRECTORIES.iter().any(|directory| name == directory) {
                let parent = Path::new(value)
                    .parent()
                    .map(Path::as_os_str)
                    .unwrap_or_default();
                plan.step(code::CREATE_DIRECTORY, &[Bytes(parent.as_encoded_bytes())])
                    .call(Call::Mkdir, &[Bytes(bytes), Number(0o700)])
                    .call(Call::Access, &[Bytes(bytes), Number(W_OK)])
                    .and();
            }
            let variable = [name.as_encoded_bytes(), b"=", bytes].concat();
            plan.step(code::SET_VARIABLE, &[Bytes(&variable)]);
        }
        let paths = self.paths().join(OsStr::new("\0"));
        let words = std::iter::once(&paths).chain(&self.arguments);
        let fields: Vec<_> = words.map(|word| Bytes(word.as_encoded_bytes())).collect();
        plan.step(code::EXECUTE, &fields);
    }

    /// The values of [`DIRECTORIES`](Self::DIRECTORIES).
    pub(super) fn created_directories(&self) -> impl Iterator<Item = &Path> {
        self.variables
            .iter()
            .filter(|(name, _)| Self::DIRECTORIES.iter().any(|directory| name == directory))
            .map(|(_, value)| Path::new(value))
    }

    /// The candidate paths of the program.
    fn paths(&self) -> Vec<OsString> {
        let program = self.arguments.first().cloned().unwrap_or_default();
        if program.as_encoded_bytes().contains(&b'/') {
            return vec![program];
        }
        let search = self.variables.iter().filter(|(name, _)| name == "PATH");
        let dirs = search.flat_map(|(_, dirs)| std::env::split_paths(dirs));
        dirs.map(|dir| dir.join(&program).into()).collect()
    }
}

impl<'a> RamDisk<'a> {
    /// Names the program that the commands execute, if they do nothing else. With the full setup
    /// and as root, a [supervisor](Self::with_supervisor) then needs no shell.
    #[must_use]
    pub fn with_direct_program(self, direct_program: Option<&'a Program>) -> Self {
        Self {
            direct_program,
            ..self
        }
    }
}
