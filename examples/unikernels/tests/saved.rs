//! Servers that resume from a snapshot file.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use example_support::cli;
use machine::devices::Section;
use machine::{Machine, greeting};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_unikernels");

/// A restored program, and a client connected to it.
struct Restored {
    program: Child,
    client: BufReader<TcpStream>,
}

impl Restored {
    fn new(file: &Path) -> Self {
        let mut program = Command::new(PROGRAM)
            .args(["program", "--port", "0", "--restore"])
            .arg(file)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut printed = String::new();
        let mut errors = BufReader::new(program.stderr.take().unwrap());
        errors.read_line(&mut printed).unwrap();
        let address = printed.trim().rsplit(' ').next().unwrap().parse();
        let address: SocketAddr = address.unwrap_or_else(|_| panic!("{printed}"));
        assert!(address.ip().is_loopback());
        let client = TcpStream::connect(address).unwrap();
        let timeout = Some(Duration::from_secs(60));
        client.set_read_timeout(timeout).unwrap();
        let client = BufReader::new(client);
        Self { program, client }
    }

    fn ask(&mut self, request: &str) -> String {
        let client = self.client.get_mut();
        client
            .write_all(format!("{request}\r\n").as_bytes())
            .unwrap();
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.client.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

impl Drop for Restored {
    fn drop(&mut self) {
        self.program.kill().unwrap();
        self.program.wait().unwrap();
    }
}

#[test]
fn redis_snapshot_restores_repeatedly() {
    require!(program "apt-get");
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("redis.vm");
    let arguments = format!(
        "program --save {} --port 0:6379 --memory 64 --package redis-server redis-server --protected-mode no --save",
        file.display()
    );
    let arguments: Vec<_> = arguments.split(' ').chain([""]).collect();
    cli::succeed(PROGRAM, &arguments);

    let [mut one, mut other] = [(); 2].map(|()| Restored::new(&file));
    assert_eq!(one.ask("SET k one"), "+OK");
    assert_eq!(other.ask("GET k"), "$-1", "each has memory of its own");
    assert_eq!((one.ask("GET k"), one.line()), ("$3".into(), "one".into()));
    // The restored clock shows the current time, and keys expire on time.
    assert_eq!(one.ask("TIME"), "*2");
    one.line();
    let guest_time = Duration::from_secs(one.line().parse().unwrap());
    one.line();
    one.line();
    let guest_time = SystemTime::UNIX_EPOCH + guest_time;
    let now = SystemTime::now();
    let difference = now
        .duration_since(guest_time)
        .unwrap_or_else(|ahead| ahead.duration());
    assert!(difference < Duration::from_secs(60), "{difference:?}");
    assert_eq!(one.ask("SET k soon PX 1"), "+OK");
    while one.ask("EXISTS k") != ":0" {}

    let name = file.to_str().unwrap();
    let (code, printed) = cli::run(PROGRAM, &["program", "--restore", name, "nginx"]);
    assert_eq!(code, Some(2), "{printed}");
    assert!(
        printed.contains("has /usr/bin/redis-server, not nginx"),
        "{printed}"
    );
    let wrong_port = ["program", "--port", "0:80", "--restore", name];
    let (code, printed) = cli::run(PROGRAM, &wrong_port);
    assert_eq!(code, Some(2), "{printed}");
    assert!(printed.contains("serves port 6379, not 80"), "{printed}");
}

#[test]
fn restore_rejects_invalid_snapshots() {
    let directory = tempfile::tempdir().unwrap();
    let [text, other] = ["text", "other"].map(|name| directory.path().join(name));
    std::fs::write(&text, "this is no machine").unwrap();
    let mut machine = Machine::builder(greeting(""))
        .memory(4 << 20)
        .build()
        .unwrap();
    let section = Section::new(1, &"another program's");
    machine
        .save_to_map(File::create_new(&other).unwrap(), &section)
        .unwrap();
    for (file, words) in [
        (&*text, "not a snapshot"),
        (&other, "a machine of another program's"),
        (Path::new("/nonexistent"), "No such file"),
    ] {
        let name = file.to_str().unwrap();
        let (code, printed) = cli::run(PROGRAM, &["program", "--restore", name]);
        assert_eq!(code, Some(2), "{printed}");
        assert!(
            printed.contains(name) && printed.contains(words),
            "{printed}"
        );
    }
}
