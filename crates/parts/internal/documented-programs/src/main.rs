//! Runs the program of the user docs that `DOCUMENTED_PROGRAM` names, with a logger. Without that
//! variable, it lists their names.

use std::env;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

#[expect(
    warnings,
    clippy::all,
    reason = "the pages' doctests are not linted either"
)]
mod pages {
    use crate::Program;
    include!(concat!(env!("OUT_DIR"), "/programs.rs"));
}

struct Program {
    name: &'static str,
    page: &'static str,
    start: fn() -> ExitCode,
}

fn main() -> io::Result<ExitCode> {
    // The arguments belong to the program, which may also start itself again as a worker.
    let Ok(name) = env::var("DOCUMENTED_PROGRAM") else {
        for program in pages::PROGRAMS {
            writeln!(io::stdout(), "{}", program.name)?;
        }
        return Ok(ExitCode::SUCCESS);
    };
    let mut programs = pages::PROGRAMS.iter();
    let program = programs.find(|program| program.name == name);
    let program = program.ok_or_else(|| io::Error::other(format!("no page shows {name}")))?;
    // As in a doctest, relative paths start at the page's package.
    let mut folders = Path::new(program.page).ancestors();
    let package = folders.find(|folder| folder.join("Cargo.toml").exists());
    env::set_current_dir(package.ok_or(io::ErrorKind::NotFound)?)?;
    env_logger::builder().parse_filters("warn").init();
    Ok((program.start)())
}
