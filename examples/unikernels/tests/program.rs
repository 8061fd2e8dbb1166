//! End-to-end tests that run the `unikernels` binary as a user would.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use example_support::cli;
use shfs::{HostFile, Store};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_unikernels");

#[test]
fn run_forwards_output_and_exit_code() {
    // Check only the end of the output, because the first run also prints a note that the image is
    // being built.
    let printed = cli::succeed(PROGRAM, &["run", "hello"]);
    assert!(printed.ends_with("hello from a unikernel\r\n"), "{printed}");
    let (code, printed) = cli::run(PROGRAM, &["run", "faults", "null"]);
    assert_eq!(code, Some(139), "{printed}");
    assert!(
        printed.contains("a null pointer") && printed.contains("faults/src/main.rs:21"),
        "{printed}"
    );
}

#[test]
fn wrong_arguments_are_refused_with_a_reason() {
    let (code, printed) = cli::run(PROGRAM, &["run", "nothing"]);
    assert_eq!(code, Some(2));
    assert!(
        printed.contains("the image nothing cannot be built"),
        "{printed}"
    );
    for arguments in [
        &["web"][..],
        &["web", "/nonexistent"],
        &["kv", "--measure", "0"],
        &["kvm", "nginx", "--requests", "0"],
    ] {
        cli::ends_with(2, PROGRAM, arguments);
    }
}

/// The server must recover after clients have exhausted its file descriptors.
#[test]
fn server_recovers_from_descriptor_exhaustion() {
    let directory = tempfile::tempdir().unwrap();
    let volume = directory.path().join("site.img");
    let file = File::create_new(&volume).unwrap();
    file.set_len(1 << 20).unwrap();
    drop(file);
    let file = File::options().read(true).write(true).open(&volume);
    let mut store = Store::make(HostFile::new(file.unwrap()).unwrap(), 8, [1; 16]).unwrap();
    store.put("index.html", b"hello").unwrap();
    let limited = format!("ulimit -n 64; exec '{PROGRAM}' web '{}'", volume.display());
    let mut server = Command::new("sh")
        .args(["-c", &limited])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let output = server.stdout.take().unwrap();
    BufReader::new(output).read_line(&mut line).unwrap();
    let port = line
        .trim()
        .rsplit(':')
        .next()
        .unwrap()
        .parse::<u16>()
        .unwrap();
    let connect = || TcpStream::connect(("127.0.0.1", port)).unwrap();
    let many: Vec<_> = (0..80).map(|_| connect()).collect();
    let mut last = connect();
    drop(many);
    last.set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    last.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    let read = last.read_to_string(&mut answer);
    server.kill().unwrap();
    server.wait().unwrap();
    assert!(answer.ends_with("\r\n\r\nhello"), "{read:?} {answer}");
}

#[test]
#[ignore = "long test"]
fn long_nginx_is_measured_under_kvm() {
    require!(program "apt-get");
    let table = cli::succeed(PROGRAM, &["kvm", "nginx", "--requests", "60"]);
    let rate = |row| cli::cells(&table, row)[1].parse::<u32>().unwrap();
    for guest in ["unikernel", "Debian"] {
        assert!((1..rate("bare")).contains(&rate(guest)), "{table}");
    }
}
