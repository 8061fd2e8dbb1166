//! A closed-loop benchmark: each client has one request in flight. All clients share a thread.

use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use mio::{Events, Poll, Token};

use raft_kv::protocol::{Effect, Hello, Numbered, Operation, ReadConsistency, Reply, Request};
use raft_kv::server::resolve;
use raft_server::internal::{Stream, frame};

use crate::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    to: ClientArgs,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=4096))]
    clients: u64,
    /// Maximum number of connections, which the clients share.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(1..=4096))]
    connections: u64,
    /// Duration of the measurement.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(0..=1_048_576))]
    bytes: u64,
    /// Number of distinct keys, each of 8 bytes.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// The kind of request.
    #[arg(long, value_enum, default_value_t = Load::Put)]
    load: Load,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    Put,
    Get,
    GetLease,
    GetStale,
}

pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    let mut left = ATTEMPTS;
    let (mut generator, seconds) = loop {
        left -= 1;
        match measure(args) {
            Err(error) if left > 0 => eprintln!("raft-kv: retrying: {error:#}"),
            measured => break measured?,
        }
    };
    let latencies = &mut generator.latencies;
    ensure!(!latencies.is_empty(), "no request completed");
    latencies.sort_unstable();
    let at = |part: usize| latencies[(latencies.len() * part / 100).min(latencies.len() - 1)];
    writeln!(
        stdout(),
        "raft-kv: {} clients, {} connections: {:.0} a second, p50 {:.3} ms, p99 {:.3} ms",
        args.clients,
        generator.streams.len(),
        f64::from(u32::try_from(latencies.len())?) / seconds,
        at(50).as_secs_f64() * 1e3,
        at(99).as_secs_f64() * 1e3,
    )?;
    Ok(())
}

/// A failed measurement, for example after a leader change, is repeated.
const ATTEMPTS: u32 = 3;

fn measure(args: &BenchArgs) -> Result<(LoadGenerator<'_>, f64)> {
    let leader = find_leader(&args.to)?;
    let mut generator = LoadGenerator::connect(args, &leader)?;
    generator.run(Instant::now() + Duration::from_secs(1))?; // sessions, caches
    generator.latencies.clear();
    let began = Instant::now();
    generator.run(began + Duration::from_secs(args.seconds))?;
    Ok((generator, began.elapsed().as_secs_f64()))
}

fn find_leader(to: &ClientArgs) -> Result<String> {
    let mut client = to.client()?;
    client.write(Operation::Delete { key: b"" })?;
    let status = client.status()?;
    let address = status
        .addresses
        .iter()
        .find(|(id, _)| Some(*id) == status.leader);
    Ok(address.context("the cluster has no leader")?.1.clone())
}

/// One logical client. Its index is the request number on its connection.
struct BenchClient {
    stream: usize,
    session: Option<u64>,
    sequence: u64,
    sent_at: Instant,
}

struct LoadGenerator<'a> {
    args: &'a BenchArgs,
    poll: Poll,
    streams: Vec<Stream>,
    clients: Vec<BenchClient>,
    random: u64,
    value: Vec<u8>,
    latencies: Vec<Duration>,
}

impl<'a> LoadGenerator<'a> {
    fn connect(args: &'a BenchArgs, leader: &str) -> Result<Self> {
        let poll = Poll::new()?;
        let count = usize::try_from(args.connections.min(args.clients))?;
        let security = args.to.security()?;
        let address = resolve(leader)?;
        let mut streams = Vec::new();
        for index in 0..count {
            let mut stream = Stream::connect(leader, address, &security)?;
            stream.register(poll.registry(), Token(index))?;
            let cluster = args.to.cluster.clone();
            stream.push(&Hello::Client { cluster });
            streams.push(stream);
        }
        let clients = (0..usize::try_from(args.clients)?).map(|number| BenchClient {
            stream: number % count,
            session: None,
            sequence: 0,
            sent_at: Instant::now(),
        });
        let mut generator = Self {
            args,
            poll,
            streams,
            clients: clients.collect(),
            random: 1,
            value: vec![b'v'; usize::try_from(args.bytes)?],
            latencies: Vec::new(),
        };
        for number in 0..generator.clients.len() {
            generator.send_request(number)?;
        }
        Ok(generator)
    }

    fn run(&mut self, until: Instant) -> Result<()> {
        let mut events = Events::with_capacity(1024);
        let mut scratch = vec![0; 64 << 10];
        for index in 0..self.streams.len() {
            self.streams[index].flush()?;
        }
        while Instant::now() < until {
            self.poll
                .poll(&mut events, Some(Duration::from_millis(100)))?;
            for event in &events {
                let index = event.token().0;
                if event.is_readable() {
                    self.receive(index, &mut scratch)?;
                }
                self.streams[index].flush()?;
            }
        }
        Ok(())
    }

    fn receive(&mut self, index: usize, scratch: &mut [u8]) -> Result<()> {
        let stream = &mut self.streams[index];
        let is_open = stream.fill(scratch)?;
        let mut input = std::mem::take(&mut stream.input);
        let mut rest = input.as_slice();
        while let Some((payload, bytes)) = frame::first(rest)? {
            rest = &rest[bytes..];
            let reply: Numbered<Reply> = frame::decode(payload)?;
            self.handle_reply(usize::try_from(reply.number)?, reply.body)?;
        }
        let taken = input.len() - rest.len();
        input.drain(..taken);
        self.streams[index].input = input;
        // Check for a closed connection last, because the server's final reply may contain a more
        // useful error.
        ensure!(is_open, "the server closed a connection");
        Ok(())
    }

    fn handle_reply(&mut self, number: usize, reply: Reply) -> Result<()> {
        let client = self
            .clients
            .get_mut(number)
            .context("a reply has an unknown request number")?;
        match reply {
            Reply::Effect(Effect::Opened(session)) => client.session = Some(session),
            Reply::Effect(Effect::Done) | Reply::Value(_) => {
                self.latencies.push(client.sent_at.elapsed());
            }
            // The server is applying backpressure, so retry. Keep the first attempt's send time, so
            // that the latency includes the retry.
            Reply::Busy(why) if why.starts_with("writes arrive faster") => {
                let sent_at = client.sent_at;
                self.send_request(number)?;
                self.clients[number].sent_at = sent_at;
                return Ok(());
            }
            Reply::Busy(why) => bail!("the server rejected a client: {why}"),
            Reply::NotLeader { .. } => bail!("another server leads now"),
            other => bail!("unexpected: {other:?}"),
        }
        self.send_request(number)
    }

    fn send_request(&mut self, number: usize) -> Result<()> {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        let key = format!("{:08}", (self.random >> 33) % self.args.keys);
        let client = &mut self.clients[number];
        let get = |currency| Request::Get {
            key: key.as_bytes(),
            currency,
        };
        let body = match (self.args.load, client.session) {
            (Load::Put, None) => Request::Open,
            (Load::Put, Some(session)) => {
                client.sequence += 1;
                Request::Write {
                    session,
                    sequence: client.sequence,
                    operation: Operation::Put {
                        key: key.as_bytes(),
                        value: &self.value,
                    },
                }
            }
            (Load::Get, _) => get(ReadConsistency::Linearizable),
            (Load::GetLease, _) => get(ReadConsistency::Lease),
            (Load::GetStale, _) => get(ReadConsistency::Stale),
        };
        client.sent_at = Instant::now();
        let numbered = Numbered {
            number: u64::try_from(number)?,
            body,
        };
        let sent = self.streams[client.stream].push(&numbered);
        ensure!(sent, "the server is too slow");
        Ok(())
    }
}
