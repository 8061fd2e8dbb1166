//! Servers that start when a client connects.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use example_support::cli;
use example_unikernels::image::Image;
use example_unikernels::on_demand::ports::parse;
use example_unikernels::on_demand::{Front, Policy};
use example_unikernels::program::Program;
use example_unikernels::{kv, process};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_unikernels");

fn connect(to: SocketAddr) -> BufReader<TcpStream> {
    let client = TcpStream::connect(to).unwrap();
    client
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    BufReader::new(client)
}

/// Sends a Redis request, and returns the response without a value's length line.
fn ask(client: &mut BufReader<TcpStream>, request: &str) -> String {
    client
        .get_mut()
        .write_all(format!("{request}\r\n").as_bytes())
        .unwrap();
    let mut line = String::new();
    client.read_line(&mut line).unwrap();
    if line.starts_with('$') && line != "$-1\r\n" {
        line.clear();
        client.read_line(&mut line).unwrap();
    }
    line.trim_end().to_owned()
}

fn policy(guests: usize, is_per_client: bool) -> Policy {
    Policy {
        guests,
        idle: Duration::ZERO,
        is_per_client,
    }
}

#[test]
fn guest_runs_while_port_has_clients() {
    let server = kv::description(&Image::build("kv").unwrap(), 8 << 20).unwrap();
    let front = Front::start(server, &[0, 0], policy(2, false)).unwrap();
    let [one, other] = front.addresses[..] else {
        panic!("{front:?}");
    };
    assert_eq!(front.counts(), [0; 3]);
    let mut first = connect(one);
    assert_eq!(ask(&mut first, "SET k one"), "+OK");
    assert_eq!(ask(&mut connect(one), "GET k"), "one", "they share a guest");
    let mut second = connect(other);
    assert_eq!(
        ask(&mut second, "GET k"),
        "$-1",
        "another port, another guest"
    );
    assert_eq!(front.counts(), [2, 2, 0]);
    drop(first);
    // The guest stops some time after its last client leaves. Retry until a new client gets a fresh
    // guest, which no longer has the key.
    while ask(&mut connect(one), "GET k") != "$-1" {}
    assert_eq!(ask(&mut second, "SET k two"), "+OK");
    assert!(front.counts()[1] >= 3, "{front:?}");
}

#[test]
fn client_beyond_guest_limit_is_refused() {
    let server = kv::description(&Image::build("kv").unwrap(), 8 << 20).unwrap();
    let front = Front::start(server, &[0], policy(3, true)).unwrap();
    let address = front.addresses[0];
    let mut clients: Vec<_> = (0..3).map(|_| connect(address)).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!(ask(client, &format!("SET k {number}")), "+OK");
    }
    let mut refused = connect(address);
    let error = refused.read_line(&mut String::new()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!(ask(client, "GET k"), number.to_string());
    }
    assert_eq!(front.counts(), [3, 3, 1]);
}

#[test]
fn redis_starts_for_each_client() {
    require!(program "apt-get");
    let redis = Program::of_packages(&["redis-server"], "redis-server").unwrap();
    let redis = redis.arguments(["--protected-mode", "no", "--save", ""]);
    let server = process::server(&redis, 64 << 20, 6379, "").unwrap();
    let front = Front::start(server, &[0], policy(20, true)).unwrap();
    for _ in 0..2 {
        let mut clients: Vec<_> = (0..10).map(|_| connect(front.addresses[0])).collect();
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(ask(client, "GET k"), "$-1");
            assert_eq!(ask(client, &format!("SET k {number}")), "+OK");
        }
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(ask(client, "GET k"), number.to_string());
        }
    }
}

#[test]
fn measure_reports_cold_start_latency() {
    let arguments = [
        "on-demand",
        "--port",
        "0",
        "--guests",
        "4",
        "--measure",
        "PING",
        "kv",
    ];
    let printed = cli::succeed(PROGRAM, &arguments);
    assert!(
        printed.contains("4 clients at once") && printed.contains("one more: refused"),
        "{printed}"
    );
}

#[test]
fn invalid_port_is_reported() {
    for (arguments, words) in [
        (&["--port", "1-0", "kv"][..], "a port of this host's"),
        (&["--port", "0:7", "kv"], "the server has port 6379"),
        (
            &["--port", "0", "program", "true"],
            "name the program's port",
        ),
        (
            &["--port", "0:7", "program", "true"],
            "takes no connections at port 7",
        ),
        (&["--port", "0", "--guests", "0", "kv"], "0 is not in"),
    ] {
        let (code, printed) = cli::run(PROGRAM, &[&["on-demand"], arguments].concat());
        assert_eq!(code, Some(2), "{printed}");
        assert!(printed.contains(words), "{printed}");
    }
}

#[test]
fn port_ranges_are_parsed() {
    assert_eq!(parse("6379"), Ok((vec![6379], None)));
    assert_eq!(parse("0"), Ok((vec![0], None)));
    assert_eq!(parse("8080:80"), Ok((vec![8080], Some(80))));
    assert_eq!(
        parse("7000-7002:6379"),
        Ok((vec![7000, 7001, 7002], Some(6379)))
    );
    assert_eq!(parse("65535-65535"), Ok((vec![65535], None)));
    for wrong in [
        "", "x", "1:", "1:0", "2-1", "0-3", "1-", "65536", "1:2:3", "-1",
    ] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}
