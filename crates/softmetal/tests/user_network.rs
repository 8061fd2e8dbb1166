//! User networking through host sockets, on loopback only. Skipped without apt.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use test_support::require;

use crate::common::{boot, run};

/// Responds to each connection with the number of bytes that its first line requests, and a
/// trailer.
fn server() -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            thread::spawn(move || serve_connection(socket));
        }
    });
    port
}

fn serve_connection(mut socket: TcpStream) {
    let mut line = Vec::new();
    let mut byte = [0];
    while socket.read_exact(&mut byte).is_ok() && byte != *b"\n" {
        line.push(byte[0]);
    }
    let count: usize = String::from_utf8(line).unwrap().parse().unwrap();
    let _ = socket.write_all(&vec![b'x'; count]);
    let _ = socket.write_all(b"\nend\n");
}

#[test]
#[ignore = "system test"]
fn guest_reaches_host_if_allowed() {
    require!(program "apt-get");
    let (port, files) = (server(), UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let udp = files.local_addr().unwrap().port();
    thread::spawn(move || {
        let mut bytes = [0; 100];
        let (_, from) = files.recv_from(&mut bytes).unwrap();
        // Reply with TFTP data block 1. It is shorter than a full block, which marks it as the last
        // (RFC 1350).
        files.send_to(b"\0\x03\0\x01asked\n", from).unwrap();
    });
    // The last command connects to port 1, where nothing listens, and must be refused.
    let commands = format!(
        "for n in 1 2 3 4; do echo 3000000 | nc 10.0.2.2 {port} | tail -c 5 & done; wait; \
         echo 3000000 | nc 10.0.2.2 {port} | wc -c; tftp -g -r file -l - 10.0.2.2 {udp}; nc 10.0.2.2 1 || echo refused"
    );
    let ended = run(&["--net-outside", "--run", &commands]);
    let all = format!("{}3000005\nasked\nrefused\n", "\nend\n".repeat(4));
    assert_eq!((ended.out, ended.code), (all, Some(0)), "{}", ended.errors);
    let closed = run(&[
        "--net",
        "virtio",
        "--run",
        &format!("nc -w 5 10.0.2.2 {port}"),
    ]);
    assert_eq!(closed.code, Some(1), "{closed:?}");
}

#[test]
#[ignore = "system test"]
fn host_reaches_forwarded_port() {
    require!(program "apt-get");
    let commands = "echo from the guest | nc -l -p 80 > /tmp/got; cat /tmp/got";
    let mut child = boot(&["--forward", "0:80", "--run", commands])
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = std::io::BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    while !line.starts_with("forward: 127.0.0.1:") {
        line.clear();
        assert_ne!(
            std::io::BufRead::read_line(&mut said, &mut line).unwrap(),
            0
        );
    }
    let port = line.split([':', ' ']).nth(3).unwrap().parse().unwrap();
    let rest = thread::spawn(move || std::io::copy(&mut said, &mut std::io::sink()));
    // Connections are reset until the guest listens.
    let answer = (0..10_000).find_map(|_| {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
        socket.write_all(b"from the host\n").ok()?;
        socket.shutdown(std::net::Shutdown::Write).ok()?;
        let mut answer = String::new();
        socket.read_to_string(&mut answer).ok()?;
        (!answer.is_empty()).then_some(answer)
    });
    assert_eq!(answer.as_deref(), Some("from the guest\n"));
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "from the host\n");
    rest.join().unwrap().unwrap();
}
