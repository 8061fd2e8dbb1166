//! Differential tests of system calls: each program in `calls/` must print the same on the host's
//! Linux and as a unikernel.

use std::path::Path;
use std::process::{Command, Stdio};

use example_support::cli;
use test_support::require;

const UNIKERNELS: &str = env!("CARGO_BIN_EXE_unikernels");

/// Compiles a program, and runs it both ways.
#[track_caller]
fn compare(name: &str, memory: &str) {
    require!(program "cc");
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/calls");
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join(name);
    let mut compiler = Command::new("cc");
    compiler.args(["-O1", "-pthread", "-o"]).arg(&program);
    let compiled = compiler.arg(sources.join(format!("{name}.c"))).status();
    assert!(compiled.unwrap().success());
    let program = program.to_str().unwrap();
    let linux = Command::new(program).stdin(Stdio::null()).output().unwrap();
    let arguments = ["program", "--memory", memory, program];
    let own = cli::output(UNIKERNELS, &arguments);
    let said = String::from_utf8_lossy(&own.stderr);
    let [linux, own] = [linux.stdout, own.stdout].map(|text| String::from_utf8(text).unwrap());
    let differ = linux
        .lines()
        .zip(own.lines())
        .filter(|(linux, own)| linux != own);
    let differ: Vec<_> = differ.collect();
    assert!(
        differ.is_empty(),
        "Linux, and not Linux: {differ:#?}\n{said}"
    );
    assert_eq!(linux.lines().count(), own.lines().count(), "{own}\n{said}");
}

#[test]
fn files_are_what_they_are_on_linux() {
    compare("files", "32");
}

#[test]
fn locks_are_what_they_are_on_linux() {
    compare("locks", "32");
}

#[test]
fn pipes_are_what_they_are_on_linux() {
    compare("pipes", "32");
}

#[test]
fn processes_and_what_they_take_along_are_what_they_are_on_linux() {
    compare("processes", "64");
}

#[test]
fn threads_are_what_they_are_on_linux() {
    compare("threads", "32");
}

#[test]
fn signals_are_what_they_are_on_linux() {
    compare("signals", "32");
}

#[test]
fn clocks_are_what_they_are_on_linux() {
    compare("times", "32");
}

#[test]
fn maps_are_what_they_are_on_linux() {
    compare("memory", "32");
}

/// Local sockets work without a NIC.
#[test]
fn sockets_are_what_they_are_on_linux() {
    compare("sockets", "32");
}
