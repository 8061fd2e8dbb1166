//! A closed-loop benchmark: each client has one request in flight.

use std::io::{Write, stdout};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use raft_kv::store::{GROUP, Operation, Store};
use raft_node::Client;
use serde_bytes::ByteBuf;
use tokio::task::JoinSet;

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

/// The time for connections and caches, which is not measured.
const WARM_UP: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &BenchArgs) -> Result<()> {
    let first = args
        .to
        .connect(&args.to.servers()?)?
        .with_timeout(args.to.timeout());
    first.query(GROUP, &ByteBuf::new()).await?;
    let status = first.status(GROUP).await?;
    let leader = status
        .leadership
        .leader
        .and_then(|id| status.addresses.get(&id));
    let leader = [leader.context("the cluster has no leader")?.clone()];
    let connect = |_| Ok(args.to.connect(&leader)?.with_timeout(args.to.timeout()));
    let connections = (0..args.connections.min(args.clients)).map(connect);
    let connections = connections.collect::<Result<Vec<_>>>()?;

    let begin = Instant::now() + WARM_UP;
    let duration = Duration::from_secs(args.seconds);
    let mut clients = JoinSet::new();
    for (number, client) in (0..args.clients).zip(connections.iter().cycle()) {
        let requests = Requests {
            client: client.clone(),
            load: args.load,
            keys: args.keys,
            value: vec![b'v'; usize::try_from(args.bytes)?],
            random: number,
        };
        clients.spawn(requests.measure(begin, begin + duration));
    }
    let mut latencies = Vec::new();
    while let Some(of_client) = clients.join_next().await {
        latencies.extend(of_client??);
    }
    ensure!(!latencies.is_empty(), "no request completed");
    latencies.sort_unstable();
    let millis_at = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3;
    writeln!(
        stdout(),
        "raft-kv: {} clients, {} connections: {:.0} a second, p50 {:.3} ms, p99 {:.3} ms",
        args.clients,
        connections.len(),
        latencies.len() as f64 / duration.as_secs_f64(),
        millis_at(50),
        millis_at(99),
    )?;
    Ok(())
}

/// One logical client.
struct Requests {
    client: Client<Store>,
    load: Load,
    keys: u64,
    value: Vec<u8>,
    random: u64,
}

impl Requests {
    /// Returns the latencies of the requests that end between the two times.
    async fn measure(mut self, begin: Instant, end: Instant) -> Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        loop {
            let sent_at = Instant::now();
            self.send().await?;
            match Instant::now() {
                now if now >= end => return Ok(latencies),
                now if now >= begin => latencies.push(now - sent_at),
                _ => {}
            }
        }
    }

    async fn send(&mut self) -> Result<()> {
        let key = format!(
            "{:08}",
            seeded_rng::splitmix64(&mut self.random) % self.keys
        );
        let key = ByteBuf::from(key);
        let client = &self.client;
        match self.load {
            Load::Put => {
                let value = ByteBuf::from(&self.value[..]);
                client
                    .propose(GROUP, &Operation::Put { key, value })
                    .await?;
            }
            Load::Get => _ = client.query(GROUP, &key).await?,
            Load::GetLease => _ = client.query_leased(GROUP, &key).await?,
            Load::GetStale => _ = client.query_stale(GROUP, &key).await?,
        }
        Ok(())
    }
}
