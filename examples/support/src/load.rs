//! A load generator. Each client pipelines a batch of requests, and checks every response before it
//! sends the next batch.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// The parameters of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of concurrent connections.
    pub clients: usize,
    /// Requests in flight per connection.
    pub pipeline: usize,
    /// Requests in all, rounded up to whole rounds.
    pub requests: usize,
}

/// A kind of request, with its expected response.
pub trait Exchange {
    /// Appends request `number` to `to`.
    fn request(&self, number: usize, to: &mut Vec<u8>);
    /// Reads and checks the response to request `number`.
    ///
    /// # Errors
    ///
    /// When the response is missing or wrong.
    fn answer(&self, number: usize, from: &mut dyn BufRead) -> Result<()>;
}

/// Sends the load to a local server, and returns the elapsed time.
///
/// # Errors
///
/// When the connection fails, or a response is wrong.
///
/// # Panics
///
/// When the address is not 127.0.0.1, so that no other host is put under load.
pub fn run(server: SocketAddr, load: Load, exchange: &dyn Exchange) -> Result<Duration> {
    assert_eq!(
        server.ip(),
        Ipv4Addr::LOCALHOST,
        "load is for this host alone"
    );
    let mut clients = Vec::new();
    for _ in 0..load.clients {
        let stream = TcpStream::connect(server).with_context(|| server.to_string())?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        clients.push(BufReader::new(stream));
    }
    let rounds = load.requests.div_ceil(load.clients * load.pipeline);
    let began = Instant::now();
    let mut requests = Vec::new();
    for round in 0..rounds {
        let first = round * load.clients * load.pipeline;
        let number = |client, slot| first + client * load.pipeline + slot;
        for (client, stream) in clients.iter_mut().enumerate() {
            requests.clear();
            for slot in 0..load.pipeline {
                exchange.request(number(client, slot), &mut requests);
            }
            stream.get_mut().write_all(&requests)?;
        }
        for (client, stream) in clients.iter_mut().enumerate() {
            for slot in 0..load.pipeline {
                let number = number(client, slot);
                let answer = exchange.answer(number, stream);
                answer.with_context(|| format!("the answer to request {number}"))?;
            }
        }
    }
    Ok(began.elapsed())
}

/// Redis requests on 10,000 keys. GET expects the values that SET wrote.
#[derive(Clone, Copy, Debug)]
pub enum KeyValue {
    /// Writes each key.
    Set,
    /// Reads each key.
    Get,
}

impl KeyValue {
    const KEYS: usize = 10_000;

    fn value(number: usize) -> String {
        // Three bytes, like redis-benchmark's values.
        format!("{:03}", number % 1000)
    }
}

impl Exchange for KeyValue {
    fn request(&self, number: usize, to: &mut Vec<u8>) {
        let key = number % Self::KEYS;
        let _ = match self {
            Self::Set => {
                let value = Self::value(key);
                write!(
                    to,
                    "*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n$3\r\n{value}\r\n"
                )
            }
            Self::Get => write!(to, "*2\r\n$3\r\nGET\r\n$16\r\nkey:{key:012}\r\n"),
        };
    }

    fn answer(&self, number: usize, from: &mut dyn BufRead) -> Result<()> {
        let expected = match self {
            Self::Set => "+OK\r\n".to_owned(),
            Self::Get => format!("$3\r\n{}\r\n", Self::value(number % Self::KEYS)),
        };
        expect(from, expected.as_bytes())
    }
}

/// GET of one page, as web browsers send it.
#[derive(Clone, Debug)]
pub struct Page(pub Vec<u8>);

impl Exchange for Page {
    fn request(&self, _: usize, to: &mut Vec<u8>) {
        to.extend(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n");
    }

    fn answer(&self, _: usize, from: &mut dyn BufRead) -> Result<()> {
        let mut line = String::new();
        let mut length = None;
        let mut is_first = true;
        while line != "\r\n" {
            line.clear();
            ensure!(from.read_line(&mut line)? > 0, "the connection ended");
            ensure!(
                !is_first || line == "HTTP/1.1 200 OK\r\n",
                "unexpected status line {line:?}"
            );
            is_first = false;
            if let Some((name, value)) = line.split_once(": ")
                && name.eq_ignore_ascii_case("content-length")
            {
                length = value.trim().parse::<usize>().ok();
            }
        }
        ensure!(
            length == Some(self.0.len()),
            "unexpected Content-Length {length:?}"
        );
        let mut body = vec![0; self.0.len()];
        from.read_exact(&mut body)?;
        ensure!(body == self.0, "the response has the wrong body");
        Ok(())
    }
}

fn expect(from: &mut dyn BufRead, expected: &[u8]) -> Result<()> {
    let mut answer = [0; 64];
    let answer = &mut answer[..expected.len()];
    from.read_exact(answer)?;
    ensure!(
        answer == expected,
        "unexpected response {:?}",
        String::from_utf8_lossy(answer)
    );
    Ok(())
}

/// How long to wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(30);
