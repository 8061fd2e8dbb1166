//! Differential tests of system calls: each program in `calls/` must print the same on the host's
//! Linux and as a unikernel.

use std::path::Path;
use std::process::{Command, Stdio};

use example_unikernels::image::Image;
use example_unikernels::program::Program;
use machine::Machine;
use test_support::require;

/// Compiles a program, runs it on the host and as a unikernel, and compares the output.
#[track_caller]
fn compare(name: &str, memory_mib: u64) {
    require!(program "cc");
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/calls");
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join(name);
    let mut compiler = Command::new("cc");
    compiler.args(["-std=gnu23", "-O1", "-pthread"]);
    compiler.arg("-o").arg(&program);
    let compiled = compiler.arg(sources.join(format!("{name}.c"))).status();
    assert!(compiled.unwrap().success());
    let program = program.to_str().unwrap();
    // Reset all signals to their defaults, because ignored signals are inherited, such as SIGHUP
    // under nohup.
    let mut linux = Command::new("env");
    linux.args(["--default-signal", program]);
    let linux = linux.stdin(Stdio::null()).output().unwrap();
    let linux = String::from_utf8(linux.stdout).unwrap();
    let program = Program::of_host(program).unwrap();
    let mut machine = Machine::builder(Image::build("linux").unwrap().kernel().unwrap())
        .initrd(program.archive().unwrap())
        .command_line(&program.command_line())
        .memory(memory_mib << 20)
        .build()
        .unwrap();
    machine.run_to_end().unwrap();
    let own = machine.console();
    let differ = linux
        .lines()
        .zip(own.lines())
        .filter(|(linux, own)| linux != own);
    let differ: Vec<_> = differ.collect();
    assert!(differ.is_empty(), "Linux, and not Linux: {differ:#?}");
    assert_eq!(linux.lines().count(), own.lines().count(), "{own}");
}

#[test]
fn files_match_linux() {
    compare("files", 32);
}

#[test]
fn locks_match_linux() {
    compare("locks", 32);
}

#[test]
fn pipes_match_linux() {
    compare("pipes", 32);
}

#[test]
fn process_inheritance_matches_linux() {
    compare("processes", 64);
}

#[test]
fn threads_match_linux() {
    compare("threads", 32);
}

#[test]
fn signals_match_linux() {
    compare("signals", 32);
}

#[test]
fn clocks_match_linux() {
    compare("times", 32);
}

#[test]
fn memory_mappings_match_linux() {
    compare("memory", 32);
}

/// This test needs no NIC, because it uses only local sockets.
#[test]
fn sockets_match_linux() {
    compare("sockets", 32);
}
