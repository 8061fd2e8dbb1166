//! The options that select a Linux program, its files and its environment.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result};
use example_unikernels::program::Program;

#[derive(Debug, clap::Args)]
pub(crate) struct ProgramArgs {
    /// Take the program from this Debian package, which is downloaded with its dependencies but not
    /// installed.
    #[arg(long, value_name = "NAME")]
    package: Vec<String>,
    /// Copy this file or directory into the guest, at the same path unless a second path is given.
    #[arg(long, value_name = "PATH[:PATH]")]
    file: Vec<String>,
    /// Set an environment variable.
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Pass all of standard input to the program.
    #[arg(long)]
    stdin: bool,
    /// The program, and its arguments.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

impl ProgramArgs {
    /// The program's name, if one is given.
    pub(crate) fn name(&self) -> Option<&str> {
        self.command.first().map(String::as_str)
    }

    pub(crate) fn build_program(&self) -> Result<Program> {
        let (name, arguments) = self.command.split_first().context("no program")?;
        let packages: Vec<_> = self.package.iter().map(String::as_str).collect();
        let mut program = match &packages[..] {
            [] => Program::of_host(name),
            packages => Program::of_packages(packages, name),
        }?;
        for file in &self.file {
            let (from, to) = file.split_once(':').unwrap_or((file, file));
            program = program.files(Path::new(from), to)?;
        }
        for variable in &self.env {
            program = program.variable(variable)?;
        }
        if self.stdin {
            let mut input = Vec::new();
            std::io::stdin().read_to_end(&mut input)?;
            program = program.input(input);
        }
        Ok(program.arguments(arguments))
    }
}
