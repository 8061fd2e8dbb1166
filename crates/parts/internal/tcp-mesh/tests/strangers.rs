//! Strangers among the peers, and frames.

use std::cell::Cell;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::{Duration, Instant};

use seeded_rng::splitmix64;
use tcp_mesh::{Acceptor, Inbox, Listener, Port, Security, Stream, frame, retry};

/// A timeout that only a hanging test reaches.
const NEVER: Duration = Duration::from_secs(600);

fn listen() -> (Port, SocketAddr) {
    let listener = Security::Loopback.listen("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn greeting(node: u8) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::encode(&(*b"node", node), &mut bytes).unwrap();
    bytes
}

fn greet(stream: &mut Stream, inbox: &mut Inbox) -> io::Result<u8> {
    let (_, node): ([u8; 4], u8) = inbox.receive(stream, |bytes| frame::decode(bytes, 64))?;
    Ok(node)
}

fn connect(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

fn next_peer(acceptor: &mut Acceptor<Port, Inbox>) -> u8 {
    let start = Instant::now();
    let accepted = retry(|| start.elapsed() > NEVER, || acceptor.try_accept(greet));
    accepted.unwrap().2
}

/// Nothing here has a timeout that could end a wait for a stranger, so such a wait hangs the test.
#[test]
fn exactly_the_peers_are_accepted_in_any_order_of_strangers_and_peers() {
    for seed in 0..50 {
        let mut state = seed;
        let (listener, address) = listen();
        let mut acceptor = Acceptor::new(listener);
        let mut open = Vec::new();
        let mut slow_peers = Vec::new();
        for node in 0..20 {
            let random = splitmix64(&mut state).to_le_bytes();
            let greeting = greeting(node);
            let (start, rest) = greeting.split_at(usize::from(random[1]) % greeting.len());
            match random[0] % 8 {
                0 => drop(connect(address, start)),
                1 => open.push(connect(address, start)),
                2 => open.push(connect(address, b"GET /health HTTP/1.1\r\n\r\n")),
                3 => open.push(connect(address, &random)),
                4 => open.push(connect(address, &u32::MAX.to_le_bytes())),
                5 => slow_peers.push((node, connect(address, start), rest.to_vec())),
                6 => {
                    open.push(connect(address, &greeting));
                    assert_eq!(next_peer(&mut acceptor), node, "seed {seed}");
                }
                _ => assert!(acceptor.try_accept(greet).is_err(), "seed {seed}"),
            }
        }
        for (node, mut stream, rest) in slow_peers.into_iter().rev() {
            stream.write_all(&rest).unwrap();
            assert_eq!(next_peer(&mut acceptor), node, "seed {seed}");
        }
        let error = retry(|| true, || acceptor.try_accept(greet)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut, "seed {seed}");
    }
}

#[test]
fn stranger_may_reset_its_connection() {
    let (listener, address) = listen();
    let mut acceptor = Acceptor::new(listener);
    let stranger = connect(address, b"");
    // Closing a socket that has unread bytes resets the connection.
    let is_answered = Cell::new(false);
    let answer = |stream: &mut Stream, _: &mut Inbox| {
        stream.write_all(b"?")?;
        is_answered.set(true);
        Err::<(), _>(ErrorKind::WouldBlock.into())
    };
    retry(|| is_answered.get(), || acceptor.try_accept(answer)).unwrap_err();
    stranger.peek(&mut [0]).unwrap();
    drop(stranger);
    let _peer = connect(address, &greeting(1));
    assert_eq!(next_peer(&mut acceptor), 1);
}

#[test]
fn oldest_of_too_many_silent_strangers_is_closed() {
    let (listener, address) = listen();
    let mut acceptor = Acceptor::new(listener);
    let mut strangers = Vec::new();
    for _ in 0..129 {
        strangers.push(connect(address, b""));
        assert!(acceptor.try_accept(greet).is_err());
    }
    let _peer = connect(address, &greeting(1));
    assert_eq!(next_peer(&mut acceptor), 1);
    assert_eq!(strangers[0].read(&mut [0]).unwrap(), 0);
}

/// Endless silent connections to a process with few descriptors. Each clone of `open` is one.
struct Flood {
    open: Rc<()>,
    limit: usize,
}

impl Listener for Flood {
    type Stream = Rc<()>;

    fn accept_nonblocking(&self) -> io::Result<Rc<()>> {
        if Rc::strong_count(&self.open) == self.limit {
            return Err(io::Error::other("too many open files"));
        }
        Ok(Rc::clone(&self.open))
    }
}

#[test]
fn silent_strangers_leave_half_of_the_descriptors() {
    for limit in [64, 128, 256] {
        let descriptors = Rc::new(());
        let open = Rc::clone(&descriptors);
        let mut acceptor = Acceptor::new(Flood { open, limit });
        for call in 0..20 {
            let silent = |_: &mut _, (): &mut ()| Err::<(), _>(ErrorKind::WouldBlock.into());
            acceptor.try_accept(silent).unwrap_err();
            let connections = Rc::strong_count(&descriptors) - 2;
            // The first calls find the limit.
            assert!(call < 4 || connections <= limit / 2, "{connections}");
        }
    }
}

#[test]
fn frames_of_any_length_arrive_in_order() {
    let messages = [0, 1, 200_000, 3, 65_530].map(|length| "x".repeat(length));
    let mut bytes = Vec::new();
    for message in &messages {
        frame::encode(message, &mut bytes).unwrap();
    }
    assert_eq!(bytes[..11], *b"\x01\0\0\0\0\x02\0\0\0\x01x");
    let mut stream = &bytes[..];
    let mut inbox = Inbox::default();
    let mut receive = || inbox.receive(&mut stream, |it| frame::decode::<String>(it, 1 << 20));
    for message in messages {
        assert_eq!(receive().unwrap(), message);
    }
    assert_eq!(receive().unwrap_err().kind(), ErrorKind::UnexpectedEof);
}
