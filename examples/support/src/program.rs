//! The `main` of an example: it parses the options, shows the log, and reports an error.

use std::io::{self, ErrorKind, Write};
use std::process::{ExitCode, Termination};

use anyhow::Result;
use clap::Parser;

/// The status that a shell reports for a program that SIGPIPE has ended.
pub const CLOSED_PIPE: u8 = 141;

/// Runs `body` with the options. An error gives the exit code 1.
pub fn run<A: Parser, T: Termination>(name: &str, body: impl FnOnce(A) -> Result<T>) -> ExitCode {
    run_or_exit_with(1, name, body)
}

/// Like [`run`], for a program whose exit code 1 is a [`verdict`]. An error gives 2.
pub fn run_check<A: Parser, T: Termination>(
    name: &str,
    body: impl FnOnce(A) -> Result<T>,
) -> ExitCode {
    run_or_exit_with(2, name, body)
}

/// The exit code of a check.
pub fn verdict(has_passed: bool) -> ExitCode {
    match has_passed {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

fn run_or_exit_with<A: Parser, T: Termination>(
    failure: u8,
    name: &str,
    body: impl FnOnce(A) -> Result<T>,
) -> ExitCode {
    init_logger();
    let outcome = match A::try_parse() {
        Ok(options) => body(options).map(Termination::report),
        Err(usage) if usage.use_stderr() => usage.exit(),
        // `exit` would succeed even if the text of `--help` cannot be written.
        Err(help) => help.print().map(|()| ExitCode::SUCCESS).map_err(Into::into),
    };
    let error = match outcome {
        Ok(code) => return code,
        Err(error) => error,
    };
    // A reader such as `head -1` has left. That needs no message, but the work is unfinished.
    let outermost = error.chain().next();
    let io_error = outermost.and_then(|error| error.downcast_ref::<io::Error>());
    if io_error.is_some_and(|error| error.kind() == ErrorKind::BrokenPipe) {
        return ExitCode::from(CLOSED_PIPE);
    }
    eprintln!("{name}: {error:#}");
    ExitCode::from(failure)
}

/// Shows warnings, errors and progress, or what `RUST_LOG` selects.
fn init_logger() {
    let mut logger = env_logger::builder();
    logger
        .parse_filters("warn,progress=info")
        .parse_default_env();
    logger.format(|out, record| match record.target() {
        "progress" => writeln!(out, "{}", record.args()),
        target => writeln!(out, "[{:<5} {target}] {}", record.level(), record.args()),
    });
    logger.init();
}
