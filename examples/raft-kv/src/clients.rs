//! Clients that print their invocations and responses for a linearizability checker.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;
use std::{fmt, process, thread};

use anyhow::Result;
use clap::Args;

use raft_kv::client::{self, Client, ReadConsistency};
use raft_kv::store::{Effect, Operation};
use raft_node::Error;
use serde_bytes::ByteBuf;

use crate::ClientArgs;

#[derive(Debug, Args)]
pub(crate) struct ClientsArgs {
    #[command(flatten)]
    to: ClientArgs,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=256))]
    clients: u64,
    /// Number of distinct keys; fewer keys cause more contention.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Milliseconds between a response and the next request.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(..=3_600_000))]
    pause: u64,
    /// Requests per client; unlimited by default.
    #[arg(long)]
    count: Option<u64>,
    /// Prefix of all values, to keep them unique across processes.
    #[arg(long, default_value = "")]
    prefix: String,
    /// Read consistency; by default, half of the reads are linearizable and half use leases.
    #[arg(long, value_enum)]
    read: Option<ReadConsistency>,
    /// Seed of the random requests.
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

pub(crate) fn run(args: &ClientsArgs) -> Result<()> {
    let clients = (0..args.clients).map(|number| {
        Ok(HistoryClient {
            args,
            number,
            client: args.to.client()?,
            random: args.seed ^ number << 32,
            read: None,
        })
    });
    let clients: Vec<_> = clients.collect::<Result<_>>()?;
    thread::scope(|threads| {
        for mut client in clients {
            threads.spawn(move || {
                (0..args.count.unwrap_or(u64::MAX)).for_each(|step| client.run_operation(step));
            });
        }
    });
    Ok(())
}

struct HistoryClient<'a> {
    args: &'a ClientsArgs,
    number: u64,
    client: Client,
    random: u64,
    /// The key that was read last, and its value.
    read: Option<(u64, String)>,
}

impl HistoryClient<'_> {
    fn run_operation(&mut self, step: u64) {
        let new = format!("{}{}.{step}", self.args.prefix, self.number);
        let key = self.random_below(self.args.keys);
        let answer = match (self.random_below(8), self.read.take()) {
            (0, Some((key, old))) => self.compare_and_set(key, &old, &new),
            (0..=3, _) => self.write(key, &new),
            (kind, _) => self.read(key, kind),
        };
        print_event(format_args!("{} {answer}", self.number));
        thread::sleep(Duration::from_millis(self.args.pause));
    }

    fn write(&mut self, key: u64, new: &str) -> String {
        print_event(format_args!("{} :invoke write {key} {new}", self.number));
        let put = Operation::put(key.to_string(), new);
        completion_event(&client::write(&self.client, &put))
    }

    fn compare_and_set(&mut self, key: u64, old: &str, new: &str) -> String {
        print_event(format_args!(
            "{} :invoke cas {key} {old} {new}",
            self.number
        ));
        let swap = Operation::CompareAndSet {
            key: ByteBuf::from(key.to_string()),
            expected: Some(ByteBuf::from(old)),
            value: ByteBuf::from(new),
        };
        completion_event(&client::write(&self.client, &swap))
    }

    fn read(&mut self, key: u64, kind: u64) -> String {
        print_event(format_args!("{} :invoke read {key}", self.number));
        // Lease reads are also linearizable, as long as the servers' clocks do not drift.
        let consistency = self.args.read.unwrap_or(match kind {
            4 | 5 => ReadConsistency::Lease,
            _ => ReadConsistency::Linearizable,
        });
        match client::get(&self.client, key.to_string().as_bytes(), consistency) {
            Ok(Some(value)) => {
                let value = String::from_utf8_lossy(&value).into_owned();
                let answer = format!(":ok {value}");
                self.read = Some((key, value));
                answer
            }
            Ok(None) => ":ok nil".to_owned(),
            Err(_) => ":fail".to_owned(),
        }
    }

    fn random_below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005);
        self.random = self.random.wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % limit
    }
}

/// The event that completes a write. After an error, the outcome is unknown.
fn completion_event(effect: &Result<Effect, Error>) -> String {
    let answer = match effect {
        Ok(Effect::Swapped(false)) => ":ok false",
        Ok(_) => ":ok",
        Err(_) => ":info",
    };
    answer.to_owned()
}

/// Prints one event. Exits if the reader is gone, as the history would be incomplete.
fn print_event(line: fmt::Arguments<'_>) {
    if let Err(error) = writeln!(io::stdout(), "{line}") {
        if error.kind() != ErrorKind::BrokenPipe {
            eprintln!("raft-kv: cannot write to standard output: {error}");
        }
        process::exit(1);
    }
}
