//! Runs unmodified Linux programs as unikernels, and compares them with the host.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use example_support::cli;
use example_unikernels::guest::Guest;
use example_unikernels::load::{self, KeyValue, Load};
use example_unikernels::process;
use example_unikernels::program::Program;
use test_support::require;

const UNIKERNELS: &str = env!("CARGO_BIN_EXE_unikernels");

/// Runs a program with `input` on its standard input.
fn output(program: &str, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(program);
    let piped = command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut running = piped.spawn().unwrap();
    running
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    running.wait_with_output().unwrap()
}

/// Runs a program here and as a unikernel: both must print the same bytes, and end with the same
/// code.
#[track_caller]
fn compare(command: &[&str], input: &str) {
    require!(program command[0]);
    let expected = output(command[0], &command[1..], input);
    let arguments = [&["program", "--stdin"], command].concat();
    let found = output(UNIKERNELS, &arguments, input);
    let text = String::from_utf8_lossy(&found.stdout);
    assert!(expected.stdout == found.stdout, "{command:?}: {text}");
    assert_eq!(expected.status.code(), found.status.code(), "{command:?}");
}

#[test]
fn program_output_matches_linux() {
    let lines = "pear 3\napple 1\n\"quince\" 2\r\n";
    // Covers dynamic linking, floating point, quoted arguments and the exit code.
    let script = "{ n += $2; print \"<\" $1 \">\", sqrt(n) } END { exit n }";
    compare(&["awk", script], lines);
    // Covers binary output and threads.
    let long: String = (0..40_000).map(|number| format!("{number}\n")).collect();
    compare(&["xz", "-T3", "--block-size=100000", "-c"], &long);
    // Covers creating, writing, seeking in, truncating and deleting files.
    let queries = "create table t(a integer primary key, b);
        with recursive n(i) as (select 1 union all select i + 1 from n where i < 2000) insert into t select i, hex(i * i) from n;
        create index i on t(b);
        delete from t where a % 3 = 0;
        vacuum;
        select count(*), sum(length(b)), max(b) from t; pragma integrity_check;";
    compare(&["sqlite3", "-batch", "/tmp/softmetal-test.db"], queries);
    let _ = std::fs::remove_file("/tmp/softmetal-test.db");
}

/// The script makes the shell fork, and execute itself.
#[test]
fn shell_subprocesses_match_linux() {
    let script = "exec 2>/dev/null; x=here; (x=there; echo $x; exit 4); echo $x $?
        printf 'one\\ntwo\\n' | while read -r line; do echo \"<$line>\"; done
        for i in 1 2 3; do (exit $i) & wait $!; echo $?; done
        sh -c 'echo \"$0 $1\"; kill -9 $$' a 'b c'; echo $?
        trap 'echo caught' USR1; (kill -USR1 $$); echo \"$(echo in | tr a b 2>/dev/null || echo no tr)\" | wc -l 2>/dev/null || echo no wc
        exit 3";
    let text = |output: Output| {
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    // The initramfs has no other programs, so the host's run must not find any either.
    let linux = output(
        "env",
        &[
            "-i",
            "PATH=/nonexistent",
            "/bin/sh",
            "-c",
            &script.replace("sh -c", "/bin/sh -c"),
        ],
        "",
    );
    let own = output(
        UNIKERNELS,
        &[
            "program",
            "--env",
            "PATH=/nonexistent",
            "/bin/sh",
            "-c",
            &script.replace("sh -c", "/bin/sh -c"),
        ],
        "",
    );
    assert_eq!(text(own), text(linux));
}

#[test]
fn invalid_program_options_are_reported() {
    for (arguments, words) in [
        (
            &["softmetal-none"][..],
            "there is no program softmetal-none",
        ),
        (&["--port", "x", "true"], "a port, or two"),
        (&["--env", "ip=1", "true"], "has the name of an option"),
        (&["--file", "/nonexistent", "true"], "/nonexistent"),
    ] {
        let (code, printed) = cli::run(UNIKERNELS, &[&["program"], arguments].concat());
        assert_eq!(code, Some(2), "{printed}");
        assert!(printed.contains(words), "{printed}");
    }
}

/// Python needs its standard library's files, which are not ELF dependencies.
#[test]
#[ignore = "long test"]
fn long_python_imports_standard_modules() {
    require!(program "apt-get");
    let script = "import json, sqlite3; print(json.dumps([sum(range(10))]))";
    let arguments = ["program", "--package", "python3", "python3", "-c", script];
    let printed = cli::output(UNIKERNELS, &arguments);
    assert_eq!(String::from_utf8_lossy(&printed.stdout).trim(), "[45]");
}

#[test]
#[ignore = "long test"]
fn long_webassembly_runs_in_its_interpreter() {
    require!(program "apt-get");
    // (module (func (export "f") (result i32) (i32.mul (i32.const 6) (i32.const 7))))
    let module = b"\0asm\x01\0\0\0\x01\x05\x01\x60\0\x01\x7f\x03\x02\x01\0\
        \x07\x05\x01\x01f\0\0\x0a\x09\x01\x07\0\x41\x06\x41\x07\x6c\x0b";
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(module).unwrap();
    let file = format!("{}:/a.wasm", file.path().display());
    let arguments = [
        "program",
        "--package",
        "wabt",
        "--file",
        &file,
        "wasm-interp",
        "/a.wasm",
        "--run-all-exports",
    ];
    let printed = cli::output(UNIKERNELS, &arguments);
    assert_eq!(
        String::from_utf8_lossy(&printed.stdout).trim(),
        "f() => i32:42"
    );
}

/// Debian's unmodified Redis, under a load that checks each response.
#[test]
fn unmodified_redis_serves_requests() {
    require!(program "apt-get");
    let redis = Program::of_packages(&["redis-server"], "redis-server").unwrap();
    let arguments = "--protected-mode no --appendonly no --save";
    let redis = redis.arguments(arguments.split(' ')).arguments([""]);
    let description = process::server(&redis, 64 << 20, 6379, "Ready to accept").unwrap();
    let guest = Guest::start(description, Duration::from_secs(120)).unwrap();
    let load = Load {
        clients: 20,
        pipeline: 8,
        requests: 2_000,
    };
    for exchange in [KeyValue::Set, KeyValue::Get] {
        if let Err(error) = load::run(guest.address, load, &exchange) {
            panic!("{error:#}; the guest printed:\n{}", guest.console());
        }
    }
}

/// Go's runtime bypasses libc, and makes its own system calls for threads, signals and time.
#[test]
fn go_program_runs() {
    require!(program "apt-get");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("here.json");
    std::fs::write(&file, r#"{"names": ["one", "two"]}"#).unwrap();
    let file = format!("{}:/here.json", file.display());
    let arguments = [
        "program",
        "--package",
        "gron",
        "--file",
        &file,
        "gron",
        "/here.json",
    ];
    let (code, printed) = cli::run(UNIKERNELS, &arguments);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains(r#"json.names[1] = "two";"#), "{printed}");
}
