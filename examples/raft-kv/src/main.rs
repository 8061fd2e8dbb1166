//! A replicated key-value store: server, client, administration and a fault-injection demo.
#![forbid(unsafe_code)]

mod address;
mod admin;
mod bench;
mod clients;
mod demo;
mod dynamo;
mod offline;
mod rot;
mod server;

use std::ffi::OsString;
use std::io::{Read, Write, stdout};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use example_support::program;

use raft_kv::client::{self, Client, ReadConsistency};
use raft_kv::store::{Effect, Operation, Store, VALUE_MAX};
use raft_node::Security;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_bytes::ByteBuf;

/// A replicated key-value store.
#[derive(Debug, Parser)]
struct Command {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run one server.
    Server(server::ServerArgs),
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
    /// Create a cluster from the stopped servers' directories or a backup of 0.1.3 or earlier.
    Import(offline::ImportArgs),
    /// List the keys in a backup or a stopped server's data directory, or print one value.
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
    /// Server addresses; any member is enough.
    #[arg(
        long = "to",
        value_delimiter = ',',
        required = true,
        value_name = "HOST:PORT,...",
        value_parser = parse_list_address
    )]
    addresses: Vec<String>,
    /// The cluster's name.
    #[arg(long, default_value = "raft-kv")]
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
    address::check(given).map(|()| given.to_owned())
}

impl ClientArgs {
    fn client(&self) -> Result<Client> {
        self.client_of(&self.servers()?, self.timeout())
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout)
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
        Ok(self.connect(addresses)?.with_timeout(timeout).blocking())
    }

    /// A client for requests that may take long, if they make progress.
    fn patient_client_of(&self, addresses: &[String]) -> Result<Client> {
        Ok(self
            .connect(addresses)?
            .with_retry_timeout(self.timeout())
            .blocking())
    }

    fn connect(&self, addresses: &[String]) -> Result<raft_node::Client<Store>> {
        let security = self.security.clone().map_or_else(Security::from_env, Ok)?;
        Ok(raft_node::Client::new(&self.cluster, addresses, security))
    }
}

fn main() -> ExitCode {
    program::run("raft-kv", |command: Command| run(command.action))
}

fn run(action: Action) -> Result<ExitCode> {
    let write = |to: &ClientArgs, operation| anyhow::Ok(client::write(&to.client()?, &operation)?);
    let bytes = |argument: OsString| ByteBuf::from(argument.into_vec());
    match action {
        Action::Server(args) => {
            raise_file_limit();
            return server::run(&args);
        }
        Action::Get {
            key,
            exact,
            read,
            to,
        } => match to
            .client()
            .and_then(|it| Ok(client::get(&it, key.as_bytes(), read)?))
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
            let key = bytes(key);
            let value = read_value_argument(value)?;
            write(&to, Operation::Put { key, value })?;
        }
        Action::Delete { key, to } => {
            let key = bytes(key);
            write(&to, Operation::Delete { key })?;
        }
        Action::Append { key, value, to } => {
            let key = bytes(key);
            let value = read_value_argument(value)?;
            write(&to, Operation::Append { key, value })?;
        }
        Action::Cas {
            key,
            value,
            expect,
            to,
        } => {
            let operation = Operation::CompareAndSet {
                key: bytes(key),
                expected: expect.map(bytes),
                value: read_value_argument(value)?,
            };
            match write(&to, operation) {
                Ok(Effect::Swapped(true)) => {}
                Ok(_) => return Ok(ExitCode::FAILURE),
                Err(error) => return Ok(report_failed_request(&error)),
            }
        }
        Action::Admin { action } => admin::run(&action)?,
        Action::Backup { directory, to } => {
            let last = admin::backup(&to, &directory)?;
            writeln!(
                stdout(),
                "{} has the state up to entry {last}",
                directory.display()
            )?;
        }
        Action::Recover(args) => return offline::recover(&args),
        Action::Import(args) => offline::import(&args)?,
        Action::Keys(args) => return offline::keys(&args),
        Action::Rot { data } => {
            let record = rot::flip_a_bit(&data)?;
            writeln!(stdout(), "flipped a bit in record {record}")?;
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
fn read_value_argument(argument: OsString) -> Result<ByteBuf> {
    if argument != "-" {
        return Ok(argument.into_vec().into());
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
    Ok(value.into())
}

/// Allows as many connections as the system does.
fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    let _keeps_the_lower_limit = setrlimit(Resource::Nofile, raised);
}
