//! Fuzzes `FUNCTION(const uint8_t *data, size_t size)` of a shared library, guided by coverage.
//!
//! `fuzz_function LIBRARY FUNCTION [RUNS]` exits with 1 after a crash, and with 2 after an error.

#![expect(clippy::print_stdout, reason = "a command-line program")]

mod elf;
mod fuzzer;

use std::error::Error;
use std::process::ExitCode;

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("fuzz_function: {error}");
        ExitCode::from(2)
    })
}

fn run() -> Result<ExitCode, Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (path, function, runs) = match &arguments[..] {
        [path, function] => (path, function, 1_000_000),
        [path, function, runs] => (path, function, runs.parse()?),
        _ => return Err("usage: fuzz_function LIBRARY FUNCTION [RUNS]".into()),
    };
    let library = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    let Some((input, exit)) = fuzzer::fuzz(&library, function, runs)? else {
        println!("no crash in {runs} runs");
        return Ok(ExitCode::SUCCESS);
    };
    println!("crash with \"{}\": {exit}", input.escape_ascii());
    Ok(ExitCode::FAILURE)
}
