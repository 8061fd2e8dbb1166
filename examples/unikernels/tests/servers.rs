//! Tests the server images through the host's loopback interface.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use example_unikernels::guest::Guest;
use example_unikernels::image::Image;
use example_unikernels::kv;
use example_unikernels::load::{self, KeyValue, Load, Page};
use example_unikernels::web;
use shfs::{HostFile, Store};
use test_support::require;

const TIMEOUT: Duration = Duration::from_secs(60);

#[track_caller]
fn ask(guest: &Guest, stream: &mut TcpStream, request: &str, length: usize) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = vec![0; length];
    if let Err(error) = stream.read_exact(&mut answer) {
        panic!("{error}; the guest printed:\n{}", guest.console());
    }
    String::from_utf8(answer).unwrap()
}

#[test]
fn kv_server_stores_and_returns_values() {
    let image = Image::build("kv").unwrap();
    let guest = Guest::start(kv::description(&image, 7 << 20).unwrap(), TIMEOUT).unwrap();

    // Concurrent connections, then a fragmented request.
    let load = Load {
        clients: 40,
        pipeline: 8,
        requests: 2_000,
    };
    for exchange in [KeyValue::Set, KeyValue::Get] {
        load::run(guest.address, load, &exchange).unwrap();
    }
    let mut client = TcpStream::connect(guest.address).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(ask(&guest, &mut client, "*1\r\n$4\r\nPI", 0), "");
    assert_eq!(ask(&guest, &mut client, "NG\r\n", 7), "+PONG\r\n");

    let before = guest.console();
    // Store a value that is larger than any buffer on its path, then enough such values to exhaust
    // memory.
    let value = "v".repeat(300_000);
    let set = |key: &str| format!("*3\r\n$3\r\nSET\r\n$1\r\n{key}\r\n$300000\r\n{value}\r\n");
    assert_eq!(ask(&guest, &mut client, &set("a"), 5), "+OK\r\n");
    let answer = ask(&guest, &mut client, "GET a\r\n", 300_011);
    assert!(answer.starts_with("$300000\r\nvvv"));
    let mut client = BufReader::new(client);
    let mut answers = Vec::new();
    for key in ["b", "c", "d", "e", "f", "g"] {
        client.get_mut().write_all(set(key).as_bytes()).unwrap();
        let mut answer = String::new();
        client.read_line(&mut answer).unwrap();
        answers.push(answer);
    }
    // Check only the first and sixth replies. The limit is 2 MiB, but connections that are closing
    // may still hold some memory.
    assert_eq!(answers[0], "+OK\r\n");
    assert!(answers[5].starts_with("-OOM "), "{answers:?}");
    assert_eq!(ask(&guest, client.get_mut(), "PING\r\n", 7), "+PONG\r\n");
    assert_eq!(guest.console(), before);
}

/// Sends an HTTP request, and returns the response's header and body.
fn get(client: &mut BufReader<TcpStream>, request: &str) -> (String, Vec<u8>) {
    client.get_mut().write_all(request.as_bytes()).unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(client.read_line(&mut head).unwrap() > 0, "{head}");
    }
    let length = head.split("Content-Length: ").nth(1);
    let length = length.and_then(|rest| rest.lines().next()?.parse().ok());
    let has_body = !request.starts_with("HEAD");
    let mut body = vec![0; length.filter(|_| has_body).unwrap_or(0)];
    client.read_exact(&mut body).unwrap();
    (head, body)
}

#[test]
fn files_of_a_volume_are_served() {
    let volume = tempfile::NamedTempFile::new().unwrap();
    volume.as_file().set_len(8 << 20).unwrap();
    let mut store =
        Store::make(HostFile::new(volume.reopen().unwrap()).unwrap(), 8, [9; 16]).unwrap();
    let page = Page(b"<h1>hello</h1>".repeat(50));
    store.put("index.html", &page.0).unwrap();
    store.put("docs/index.html", &page.0).unwrap();
    let large: Vec<u8> = (0..400_000).map(|number| b"shfs"[number / 9 % 4]).collect();
    for number in 0..10 {
        store.put(&format!("large/{number}"), &large).unwrap();
    }
    let image = Image::build("web").unwrap();
    let guest = Guest::start(
        web::description(&image, volume.path(), 8 << 20).unwrap(),
        TIMEOUT,
    )
    .unwrap();

    let load = Load {
        clients: 20,
        pipeline: 4,
        requests: 1_000,
    };
    load::run(guest.address, load, &page).unwrap();

    let client = TcpStream::connect(guest.address).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    let client = &mut BufReader::new(client);
    let (head, body) = get(client, "GET / HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(
        head.contains("Content-Type: text/html") && body == page.0,
        "{head}"
    );
    let tag = head.split("ETag: ").nth(1).unwrap().lines().next().unwrap();
    let (head, _) = get(
        client,
        &format!("GET / HTTP/1.1\r\nHost: x\r\nIf-None-Match: {tag}\r\n\r\n"),
    );
    assert!(head.starts_with("HTTP/1.1 304 "), "{head}");
    let (head, _) = get(client, "HEAD / HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(head.contains("Content-Length: 700\r\n"), "{head}");
    let (head, _) = get(client, "GET /none HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 404 "), "{head}");
    // Together, these files are larger than the cache.
    for number in 0..10 {
        let (_, body) = get(
            client,
            &format!("GET /large/{number} HTTP/1.1\r\nHost: x\r\n\r\n"),
        );
        assert!(body == large);
    }
    let (head, _) = get(client, "GET /large HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 404 "), "{head}");
    let (head, _) = get(client, "GET /docs HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(head.contains("\r\nLocation: /docs/\r\n"), "{head}");
    let (head, _) = get(client, "GET / HTTP/2.0\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
    assert_eq!(client.read(&mut [0]).unwrap(), 0, "the server closes then");
    assert_eq!(guest.console().lines().count(), 1, "{}", guest.console());
}

/// Creates a volume that contains `files`, and starts a web server for it.
fn web(files: &[(&str, &[u8])]) -> (tempfile::NamedTempFile, Guest) {
    let volume = tempfile::NamedTempFile::new().unwrap();
    volume.as_file().set_len(8 << 20).unwrap();
    let device = HostFile::new(volume.reopen().unwrap()).unwrap();
    let mut store = Store::make(device.without_flushes(), 8, [9; 16]).unwrap();
    for (name, contents) in files {
        store.put(name, contents).unwrap();
    }
    let image = Image::build("web").unwrap();
    let description = web::description(&image, volume.path(), 8 << 20).unwrap();
    let guest = Guest::start(description, TIMEOUT).unwrap();
    (volume, guest)
}

fn connect(guest: &Guest) -> BufReader<TcpStream> {
    let client = TcpStream::connect(guest.address).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(client)
}

/// There are more connections than memory allows, so the server must evict idle ones.
#[test]
fn idle_http_connections_do_not_block_new_ones() {
    let (_volume, guest) = web(&[("index.html", b"hello")]);
    let mut connected = Vec::new();
    for _ in 0..250 {
        let mut client = connect(&guest);
        let (_, body) = get(&mut client, "GET / HTTP/1.1\r\nHost: x\r\n\r\n");
        assert_eq!(body, b"hello", "{}", guest.console());
        connected.push(client);
    }
    assert_eq!(guest.console().lines().count(), 1, "{}", guest.console());
}

#[test]
fn large_files_are_served_concurrently() {
    let photo: Vec<u8> = (0..500_000_u32).map(|at| at.to_le_bytes()[1]).collect();
    let names = ["a.jpg", "b.jpg", "c.jpg", "d.jpg", "e.jpg", "f.jpg"];
    let (_volume, guest) = web(&names.map(|name| (name, &photo[..])));
    let (guest, photo) = (&guest, &photo);
    std::thread::scope(|scope| {
        for name in names.iter().cycle().take(24) {
            scope.spawn(move || {
                let request = format!("GET /{name} HTTP/1.1\r\nHost: x\r\n\r\n");
                let (head, body) = get(&mut connect(guest), &request);
                assert!(body == *photo, "{head}{}", guest.console());
            });
        }
    });
}

/// Idle key-value clients are not evicted; a new client gets an error instead.
#[test]
fn excess_clients_are_rejected() {
    let image = Image::build("kv").unwrap();
    let guest = Guest::start(kv::description(&image, 8 << 20).unwrap(), TIMEOUT).unwrap();
    let mut connected = Vec::new();
    let refused = loop {
        let mut client = connect(&guest);
        client.get_mut().write_all(b"PING\r\n").unwrap();
        let mut answer = String::new();
        let read = client.read_line(&mut answer);
        if answer != "+PONG\r\n" {
            break (read, answer);
        }
        connected.push(client);
        assert!(connected.len() < 1000, "all of them were let in");
    };
    assert!(
        connected.len() > 40,
        "{} clients, then {refused:?}",
        connected.len()
    );
    assert_eq!(refused.1, "-ERR max number of clients reached\r\n");
    for client in &mut connected {
        client.get_mut().write_all(b"SET k v\r\n").unwrap();
        let mut answer = String::new();
        client.read_line(&mut answer).unwrap();
        assert_eq!(answer, "+OK\r\n");
    }
}

#[test]
fn extra_memory_is_usable_for_values() {
    let image = Image::build("kv").unwrap();
    let guest = Guest::start(kv::description(&image, 64 << 20).unwrap(), TIMEOUT).unwrap();
    let mut client = connect(&guest);
    let value = "v".repeat(1_000_000);
    for key in 10..50 {
        let set = format!("*3\r\n$3\r\nSET\r\n$2\r\n{key}\r\n$1000000\r\n{value}\r\n");
        client.get_mut().write_all(set.as_bytes()).unwrap();
        let mut answer = String::new();
        client.read_line(&mut answer).unwrap();
        assert_eq!(answer, "+OK\r\n", "{key}");
    }
}

/// Together the responses exceed the server's memory, and one client never reads its response. All
/// other clients must get a response, and the value must stay intact.
#[test]
fn server_survives_concurrent_large_reads() {
    const LENGTH: usize = 700_000;
    let image = Image::build("kv").unwrap();
    let guest = Guest::start(kv::description(&image, 8 << 20).unwrap(), TIMEOUT).unwrap();
    let value = "v".repeat(LENGTH);
    let mut first = connect(&guest);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${LENGTH}\r\n{value}\r\n");
    first.get_mut().write_all(set.as_bytes()).unwrap();
    let mut answer = String::new();
    first.read_line(&mut answer).unwrap();
    assert_eq!(answer, "+OK\r\n");

    let get = "GET k\r\n".repeat(4);
    let mut slow = connect(&guest);
    slow.get_mut().write_all(get.as_bytes()).unwrap();
    let guest = &guest;
    let whole: usize = std::thread::scope(|scope| {
        let clients = (0..24).map(|_| {
            let get = &get;
            scope.spawn(move || {
                let mut client = connect(guest);
                client.get_mut().write_all(get.as_bytes()).unwrap();
                let mut whole = 0;
                for _ in 0..4 {
                    let mut head = String::new();
                    client.read_line(&mut head).unwrap();
                    if head == format!("${LENGTH}\r\n") {
                        let mut body = vec![0; LENGTH + 2];
                        client.read_exact(&mut body).unwrap();
                        assert!(body[..LENGTH].iter().all(|byte| *byte == b'v'));
                        whole += 1;
                    } else if head.starts_with("-ERR max") {
                        // The server closes the connection after the "max number of clients" error.
                        break;
                    } else {
                        assert!(head.starts_with("-OOM "), "{head:?}");
                    }
                }
                whole
            })
        });
        let clients: Vec<_> = clients.collect();
        let counts = clients.into_iter().map(|client| client.join().unwrap());
        counts.sum()
    });
    assert!(
        whole > 24,
        "{whole} whole answers; the guest printed:\n{}",
        guest.console()
    );
    drop(slow);
    first.get_mut().write_all(b"STRLEN k\r\n").unwrap();
    let mut length = String::new();
    first.read_line(&mut length).unwrap();
    assert_eq!(length, format!(":{LENGTH}\r\n"), "{}", guest.console());
}

/// Redis clients send the whole value before they read the reply.
#[test]
fn oversized_value_is_rejected_without_disconnect() {
    let image = Image::build("kv").unwrap();
    let guest = Guest::start(kv::description(&image, 8 << 20).unwrap(), TIMEOUT).unwrap();
    let mut client = connect(&guest);
    let mut set = b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$5000000\r\n".to_vec();
    set.resize(set.len() + 5_000_000, b'v');
    set.extend(b"\r\n");
    client.get_mut().write_all(&set).unwrap();
    let mut answer = String::new();
    client.read_line(&mut answer).unwrap();
    assert!(answer.starts_with("-ERR a key or a value"), "{answer:?}");
    // A protocol error closes the connection, even while the client is still sending.
    let mut wrong = b"*1\r\n$999999999\r\n".to_vec();
    wrong.resize(3_000_000, b'v');
    let _gone = client.get_mut().write_all(&wrong);
    let mut rest = Vec::new();
    let _reset = client.read_to_end(&mut rest);
    assert!(rest.is_empty() || rest.starts_with(b"-ERR Protocol error"));
    let mut other = connect(&guest);
    other.get_mut().write_all(b"GET k\r\n").unwrap();
    let mut none = String::new();
    other.read_line(&mut none).unwrap();
    assert_eq!(none, "$-1\r\n", "{}", guest.console());
}

#[test]
#[ignore = "long test"]
fn long_nginx_serves_from_a_container() {
    require!("apt-get", linux_guests::debian::has_apt());
    let container = web::forms().unwrap().container;
    let guest = Guest::start(container, Duration::from_secs(120)).unwrap();
    let load = Load {
        clients: 2,
        pipeline: 1,
        requests: 10,
    };
    load::run(guest.address, load, &web::page()).unwrap();
}
