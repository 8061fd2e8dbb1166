//! A replicated key-value store: server, client, administration and a fault-injection demo.
#![forbid(unsafe_code)]

mod admin;
mod bench;
mod clients;
mod demo;
mod dynamo;
mod offline;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read, Write, stdout};
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use example_support::program;

use raft_kv::client::Client;
use raft_kv::protocol::{Effect, Operation, ReadConsistency, VALUE_MAX};
use raft_kv::server::{Misplaced, Server, Settings, raise_file_limit, resolve};
use raft_server::Security;
use raft_server::internal::check;

/// A replicated key-value store.
#[derive(Debug, Parser)]
struct Command {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run one server.
    Server(ServerArgs),
    /// Print a key's value; exits with 1 if the key is absent, and with 3 if the request fails.
    Get {
        key: OsString,
        /// Print the value without a trailing newline.
        #[arg(long)]
        exact: bool,
        /// Read consistency; a stale read goes to the first server in --to.
        #[arg(long, value_enum, default_value_t = ReadConsistency::Linearizable)]
        read: ReadConsistency,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Set a key's value.
    Put {
        key: OsString,
        /// The value; `-` reads it verbatim from standard input.
        value: OsString,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Remove a key.
    Delete {
        key: OsString,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Add to the end of a key's value.
    Append {
        key: OsString,
        /// The bytes to append; `-` reads them verbatim from standard input.
        value: OsString,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Compare and set a key's value; exits with 1 on a mismatch, and with 3 if the request fails.
    Cas {
        key: OsString,
        /// The new value; `-` reads it verbatim from standard input.
        value: OsString,
        /// The expected value; without this option, the key must be absent.
        #[arg(long)]
        expect: Option<OsString>,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Inspect or reconfigure the cluster.
    Admin {
        #[command(subcommand)]
        action: admin::Admin,
    },
    /// Copy the state of a running cluster, with all writes acknowledged so far.
    Backup {
        /// The directory to create; `recover` and `keys` read it.
        directory: PathBuf,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Create a new cluster from a backup or a data directory, after a permanent loss of quorum.
    Recover(offline::RecoverArgs),
    /// List the keys in a stopped server's data directory, or print one value.
    Keys(offline::KeysArgs),
    /// Flip a bit in a stopped server's log, to simulate disk corruption.
    Rot {
        /// The server's data directory.
        data: PathBuf,
    },
    /// Benchmark the leader of a running cluster.
    Bench(bench::BenchArgs),
    /// Read and write until stopped, and print the history for a linearizability checker.
    Clients(clients::ClientsArgs),
    /// Kill, corrupt, partition and replace servers under load, and check the clients' history.
    Demo(demo::DemoArgs),
    /// Simulate a Dynamo-style store, and show its availability and its anomalies.
    Dynamo(dynamo::DynamoArgs),
}

/// Options for connecting to the cluster.
#[derive(Clone, Debug, Args)]
struct ClientArgs {
    /// Server addresses; one that knows the leader is enough.
    #[arg(
        long = "to",
        value_delimiter = ',',
        required = true,
        value_name = "HOST:PORT,...",
        value_parser = parse_list_address
    )]
    addresses: Vec<String>,
    /// Refuse to connect to a cluster with another name.
    #[arg(long, default_value = "")]
    cluster: String,
    /// Milliseconds after which to give up.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    timeout: u64,
    /// The demo's own credentials.
    #[arg(skip)]
    security: Option<Security>,
}

/// Validates one address of a comma-separated list. Accepts the empty string, which a trailing
/// comma produces.
fn parse_list_address(given: &str) -> Result<String, String> {
    let given = given.trim();
    if given.is_empty() {
        return Ok(String::new());
    }
    check(given).map(|()| given.to_owned())
}

impl ClientArgs {
    fn client(&self) -> Result<Client> {
        self.client_of(&self.servers()?, Duration::from_millis(self.timeout))
    }

    /// The addresses in `--to`.
    fn servers(&self) -> Result<Vec<String>> {
        let given = self.addresses.iter().filter(|address| !address.is_empty());
        let given: Vec<_> = given.cloned().collect();
        ensure!(!given.is_empty(), "--to names no server");
        Ok(given)
    }

    /// Like [`client`](Self::client), but for the given servers and timeout.
    fn client_of(&self, addresses: &[String], timeout: Duration) -> Result<Client> {
        let client = Client::new(&self.cluster, addresses, timeout);
        Ok(client.with_security(self.security()?))
    }

    fn security(&self) -> Result<Security> {
        Ok(self.security.clone().map_or_else(Security::from_env, Ok)?)
    }
}

#[derive(Debug, Args)]
struct ServerArgs {
    /// This server's ID.
    #[arg(long)]
    id: u64,
    /// All initial members with their addresses, including this server.
    #[arg(
        long,
        value_delimiter = ',',
        required = true,
        value_name = "ID=HOST:PORT,..."
    )]
    peers: Vec<String>,
    /// The data directory; created if missing.
    #[arg(long)]
    data: PathBuf,
    /// The address to bind, if it differs from this server's entry in --peers.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The cluster's name; servers that belong to another cluster are refused.
    #[arg(long, default_value = "raft-kv")]
    cluster: String,
    /// Join an existing cluster: wait until `admin add` has added this server.
    #[arg(long)]
    join: bool,
    /// Milliseconds without a heartbeat before an election starts.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(10..=3_600_000))]
    election_timeout: u64,
    /// Serve `/metrics` over HTTP at this address.
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// MiB of log between two snapshots.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    snapshot_mib: u64,
    /// Allow clients to inject partitions, for tests.
    #[arg(long)]
    faults: bool,
}

fn main() -> ExitCode {
    program::run("raft-kv", |command: Command| run(command.action))
}

fn run(action: Action) -> Result<ExitCode> {
    let write = |to: &ClientArgs, operation| anyhow::Ok(to.client()?.write(operation)?);
    match action {
        Action::Server(args) => return serve(&args),
        Action::Get {
            key,
            exact,
            read,
            to,
        } => match to
            .client()
            .and_then(|mut of| Ok(of.get(key.as_bytes(), read)?))
        {
            Ok(Some(mut value)) => {
                if !exact {
                    value.push(b'\n');
                }
                if let Err(error) = stdout().write_all(&value).and_then(|()| stdout().flush()) {
                    return Ok(report_failed_request(&error.into()));
                }
            }
            Ok(None) => return Ok(ExitCode::FAILURE),
            Err(error) => return Ok(report_failed_request(&error)),
        },
        Action::Put { key, value, to } => {
            let (key, value) = (key.as_bytes(), &read_value_argument(value)?);
            write(&to, Operation::Put { key, value })?;
        }
        Action::Delete { key, to } => {
            let key = key.as_bytes();
            write(&to, Operation::Delete { key })?;
        }
        Action::Append { key, value, to } => {
            let (key, value) = (key.as_bytes(), &read_value_argument(value)?);
            write(&to, Operation::Append { key, value })?;
        }
        Action::Cas {
            key,
            value,
            expect,
            to,
        } => {
            let operation = Operation::CompareAndSet {
                key: key.as_bytes(),
                expected: expect.as_ref().map(|it| it.as_bytes()),
                value: &read_value_argument(value)?,
            };
            match write(&to, operation) {
                Ok(Effect::Swapped(true)) => {}
                Ok(_) => return Ok(ExitCode::FAILURE),
                Err(error) => return Ok(report_failed_request(&error)),
            }
        }
        Action::Admin { action } => admin::run(&action)?,
        Action::Backup { directory, to } => {
            let last = to.client()?.backup(&directory)?.index;
            writeln!(
                stdout(),
                "{} has the state up to entry {last}",
                directory.display()
            )?;
        }
        Action::Recover(args) => return offline::recover(&args),
        Action::Keys(args) => return offline::keys(&args),
        Action::Rot { data } => {
            let entry = raft_server::internal::flip_a_bit(&data)?;
            writeln!(stdout(), "flipped a bit in entry {entry}")?;
        }
        Action::Bench(args) => {
            raise_file_limit();
            bench::run(&args)?;
        }
        Action::Clients(args) => clients::run(&args)?,
        Action::Demo(args) => demo::run(&args)?,
        Action::Dynamo(args) => dynamo::run(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Reports a failed `get` or `cas`. They exit with 3, because 1 is a negative result.
fn report_failed_request(error: &anyhow::Error) -> ExitCode {
    eprintln!("raft-kv: {error:#}");
    ExitCode::from(3)
}

/// Returns the value of an argument, or reads standard input if it is `-`.
fn read_value_argument(argument: OsString) -> Result<Vec<u8>> {
    if argument != "-" {
        return Ok(argument.into_vec());
    }
    let mut value = Vec::new();
    let most = u64::try_from(VALUE_MAX)?;
    std::io::stdin()
        .take(most + 1)
        .read_to_end(&mut value)
        .context("the standard input")?;
    ensure!(
        value.len() <= VALUE_MAX,
        "the standard input has more than the {VALUE_MAX} bytes that a value may have"
    );
    Ok(value)
}

/// Runs a server. Startup errors and a wrong cluster exit with 2, other failures with 1.
fn serve(args: &ServerArgs) -> Result<ExitCode> {
    let started = settings(args).and_then(Server::start);
    match started {
        Ok(server) => match server.run() {
            Err(error) if !error.is::<Misplaced>() => Err(error),
            Err(error) => Ok(report_refusal(&error)),
            Ok(()) => Ok(ExitCode::SUCCESS),
        },
        Err(error) => Ok(report_refusal(&error)),
    }
}

fn report_refusal(error: &anyhow::Error) -> ExitCode {
    eprintln!("raft-kv: {error:#}");
    ExitCode::from(2)
}

fn settings(args: &ServerArgs) -> Result<Settings> {
    let mut peers = BTreeMap::new();
    // Accepts spaces and a trailing comma.
    let listed = args.peers.iter().map(|peer| peer.trim());
    for peer in listed.filter(|peer| !peer.is_empty()) {
        let (id, address) = peer
            .split_once('=')
            .with_context(|| format!("not ID=HOST:PORT: {peer}"))?;
        let id: u64 = id
            .parse()
            .with_context(|| format!("{id:?} in {peer} is not a server's number"))?;
        check(address).map_err(anyhow::Error::msg)?;
        ensure!(
            peers.insert(id, address.to_owned()).is_none(),
            "server {id} is named twice"
        );
    }
    let listen = match (&args.listen, peers.get(&args.id)) {
        (Some(listen), _) | (None, Some(listen)) => resolve(listen)?,
        (None, None) => bail!(
            "--peers does not name server {}, and there is no --listen",
            args.id
        ),
    };
    ensure!(
        args.join || peers.contains_key(&args.id),
        "server {} is no first member; give --join to add it later",
        args.id
    );
    let metrics = args.metrics.as_deref().map(resolve).transpose()?;
    Ok(Settings {
        id: args.id,
        cluster: args.cluster.clone(),
        listen,
        peers,
        join: args.join,
        folder: args.data.clone(),
        election_timeout: Duration::from_millis(args.election_timeout),
        metrics: metrics.map(|address: SocketAddr| address),
        snapshot_bytes: args.snapshot_mib << 20,
        security: Security::from_env()?,
        faults: args.faults,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(text: &str) -> Result<Vec<(u64, String)>> {
        let words = ["raft-kv", "server", "--id=1", "--data=x", "--peers", text];
        let Action::Server(args) = Command::parse_from(words).action else {
            panic!("not a server");
        };
        Ok(settings(&args)?.peers.into_iter().collect())
    }

    #[test]
    fn peer_list_accepts_spaces_and_trailing_comma() {
        let expected = [(1, "127.0.0.1:7001"), (2, "127.0.0.1:7002")];
        let expected = expected.map(|(id, address)| (id, address.to_owned()));
        for text in [
            "1=127.0.0.1:7001,2=127.0.0.1:7002",
            "1=127.0.0.1:7001, 2=127.0.0.1:7002,",
        ] {
            assert_eq!(peers(text).unwrap(), expected, "{text:?}");
        }
        for (text, reason) in [
            (
                "x=127.0.0.1:7001",
                "\"x\" in x=127.0.0.1:7001 is not a server's number",
            ),
            ("127.0.0.1:7001", "not ID=HOST:PORT: 127.0.0.1:7001"),
            ("1=a:1,1=b:1", "server 1 is named twice"),
        ] {
            let error = format!("{:#}", peers(text).unwrap_err());
            assert!(error.starts_with(reason), "{error}");
        }
    }
}
