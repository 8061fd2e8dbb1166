//! A replicated key-value store: its servers, a client, what an admin does, and a demonstration
//! that it holds.
#![forbid(unsafe_code)]

#[macro_use]
extern crate cli_output;

mod admin;
mod bench;
mod clients;
mod demo;
mod dynamo;
mod remains;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand};
use cli_output::Stdout;

use raft_kv::client::Client;
use raft_kv::names::check;
use raft_kv::protocol::{Effect, Operation, ReadConsistency, VALUE_MAX};
use raft_kv::server::{Misplaced, Server, Settings, raise_file_limit, resolve};
use raft_kv::tls::Tls;

/// A replicated key-value store.
#[derive(Debug, Parser)]
struct Command {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Run one server.
    Server(ServerArgs),
    /// Tell a key's value; exits with 1 if there is none, and with 3 if nobody says whether there
    /// is one.
    Get {
        key: OsString,
        /// Write the value alone, without an end of line after it.
        #[arg(long)]
        exact: bool,
        /// How current it must be; a stale one comes from the first server named.
        #[arg(long, value_enum, default_value_t = ReadConsistency::Linearizable)]
        read: ReadConsistency,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Set a key's value.
    Put {
        key: OsString,
        /// The value; `-` takes all of the standard input, as it is.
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
        /// What to add; `-` takes all of the standard input, as it is.
        value: OsString,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Set a key's value if it is as expected; exits with 1 if it is not, and with 3 if nobody says
    /// whether it is.
    Cas {
        key: OsString,
        /// The new value; `-` takes all of the standard input, as it is.
        value: OsString,
        /// The value wanted before; without it there must be none.
        #[arg(long)]
        expect: Option<OsString>,
        #[command(flatten)]
        to: ClientArgs,
    },
    /// Look at the cluster and change it.
    Admin {
        #[command(subcommand)]
        what: admin::Admin,
    },
    /// Begin a new cluster with the folder of one server, when the others are lost for good.
    Recover(remains::RecoverArgs),
    /// List the keys in a stopped server's folder, or print one value; needs no other server.
    Keys(remains::KeysArgs),
    /// Flip a bit in a stopped server's log, as a disk may.
    Rot {
        /// Its folder.
        data: PathBuf,
    },
    /// Measure a cluster that runs, at its leader.
    Bench(bench::BenchArgs),
    /// Write and read until stopped, and print what was asked and answered, for a checker.
    Clients(clients::ClientsArgs),
    /// Kill, corrupt, cut off and replace servers under load, and check what the clients saw.
    Demo(demo::DemoArgs),
    /// Show what clients would see of servers that answer by themselves, as Dynamo's do.
    Dynamo(dynamo::DynamoArgs),
}

/// Where the cluster is.
#[derive(Clone, Debug, Args)]
struct ClientArgs {
    /// Where servers listen; one that knows the leader is enough.
    #[arg(
        long = "to",
        value_delimiter = ',',
        required = true,
        value_name = "HOST:PORT,...",
        value_parser = address
    )]
    addresses: Vec<String>,
    /// Refuse to talk to another cluster than this.
    #[arg(long, default_value = "")]
    cluster: String,
    /// Milliseconds after which to give up.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    timeout: u64,
    #[command(flatten)]
    tls: TlsArgs,
}

/// An address that can be, or what is after a last comma.
fn address(given: &str) -> Result<String, String> {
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

    /// Where it was told that servers are.
    fn servers(&self) -> Result<Vec<String>> {
        let given = self.addresses.iter().filter(|address| !address.is_empty());
        let given: Vec<_> = given.cloned().collect();
        ensure!(!given.is_empty(), "--to names no server");
        Ok(given)
    }

    /// The same for some servers only.
    fn client_of(&self, addresses: &[String], timeout: Duration) -> Result<Client> {
        let client = Client::new(&self.cluster, addresses, timeout);
        Ok(client.with_tls(self.tls.load()?.as_ref()))
    }
}

/// By what it knows the others, and they it. All files are PEM.
#[derive(Clone, Debug, Default, Args)]
struct TlsArgs {
    /// Speak TLS with those who show a certificate of this authority, and with nobody else.
    #[arg(long, value_name = "FILE", requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// The certificate to show; a server's names the host at which others reach it.
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The certificate's key.
    #[arg(long, value_name = "FILE", requires = "tls_ca")]
    tls_key: Option<PathBuf>,
}

impl TlsArgs {
    fn load(&self) -> Result<Option<Tls>> {
        match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(authority), Some(certificate), Some(key)) => {
                Ok(Some(Tls::from_pem(authority, certificate, key)?))
            }
            _ => Ok(None),
        }
    }
}

#[derive(Debug, Args)]
struct ServerArgs {
    /// Its name, a number.
    #[arg(long)]
    id: u64,
    /// All first members and where they listen, this one too.
    #[arg(
        long,
        value_delimiter = ',',
        required = true,
        value_name = "ID=HOST:PORT,..."
    )]
    peers: Vec<String>,
    /// Its folder, made if it is not there.
    #[arg(long)]
    data: PathBuf,
    /// Where to listen, if not where the peers are told.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The cluster's name; servers of another are refused.
    #[arg(long, default_value = "raft-kv")]
    cluster: String,
    /// It is no first member: it waits until `admin add` tells the leader of it.
    #[arg(long)]
    join: bool,
    /// Milliseconds of silence after which another server may lead.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(10..=3_600_000))]
    election_timeout: u64,
    /// Serve `/metrics` there, over HTTP.
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// MiB of log between two snapshots.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    snapshot_mib: u64,
    /// Allow tests to cut it off from others.
    #[arg(long)]
    faults: bool,
    #[command(flatten)]
    tls: TlsArgs,
}

fn main() -> ExitCode {
    match run(cli_output::arguments::<Command>().what) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("raft-kv: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(what: What) -> Result<ExitCode> {
    let write = |to: &ClientArgs, operation| anyhow::Ok(to.client()?.write(operation)?);
    match what {
        What::Server(args) => return serve(&args),
        What::Get {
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
                if let Err(error) = Stdout.write_all(&value).and_then(|()| Stdout.flush()) {
                    return Ok(unanswered(&error.into()));
                }
            }
            Ok(None) => return Ok(ExitCode::FAILURE),
            Err(error) => return Ok(unanswered(&error)),
        },
        What::Put { key, value, to } => {
            let (key, value) = (key.as_bytes(), &value_of(value)?);
            write(&to, Operation::Put { key, value })?;
        }
        What::Delete { key, to } => {
            let key = key.as_bytes();
            write(&to, Operation::Delete { key })?;
        }
        What::Append { key, value, to } => {
            let (key, value) = (key.as_bytes(), &value_of(value)?);
            write(&to, Operation::Append { key, value })?;
        }
        What::Cas {
            key,
            value,
            expect,
            to,
        } => {
            let operation = Operation::CompareAndSet {
                key: key.as_bytes(),
                expected: expect.as_ref().map(|it| it.as_bytes()),
                value: &value_of(value)?,
            };
            match write(&to, operation) {
                Ok(Effect::Swapped(true)) => {}
                Ok(_) => return Ok(ExitCode::FAILURE),
                Err(error) => return Ok(unanswered(&error)),
            }
        }
        What::Admin { what } => admin::run(&what)?,
        What::Recover(args) => return remains::recover(&args),
        What::Keys(args) => return remains::keys(&args),
        What::Rot { data } => {
            let entry = raft_kv::folder::flip_a_bit(&data)?;
            println!("flipped a bit in entry {entry}");
        }
        What::Bench(args) => {
            raise_file_limit();
            bench::run(&args)?;
        }
        What::Clients(args) => clients::run(&args)?,
        What::Demo(args) => demo::run(&args)?,
        What::Dynamo(args) => dynamo::run(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// What a question to which 1 is an answer exits with if there is none.
fn unanswered(error: &anyhow::Error) -> ExitCode {
    eprintln!("raft-kv: {error:#}");
    ExitCode::from(3)
}

/// The value that an argument gives, or the standard input.
fn value_of(argument: OsString) -> Result<Vec<u8>> {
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

/// What keeps it from starting is told apart from what stops it later.
fn serve(args: &ServerArgs) -> Result<ExitCode> {
    let started = settings(args).and_then(Server::start);
    match started {
        Ok(server) => match server.run() {
            Err(error) if !error.is::<Misplaced>() => Err(error),
            Err(error) => Ok(refused(&error)),
            Ok(()) => Ok(ExitCode::SUCCESS),
        },
        Err(error) => Ok(refused(&error)),
    }
}

fn refused(error: &anyhow::Error) -> ExitCode {
    eprintln!("raft-kv: {error:#}");
    ExitCode::from(2)
}

fn settings(args: &ServerArgs) -> Result<Settings> {
    let mut peers = BTreeMap::new();
    // Lists are written with blanks, and copied with the last comma.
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
        tls: args.tls.load()?,
        faults: args.faults,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(text: &str) -> Result<Vec<(u64, String)>> {
        let words = ["raft-kv", "server", "--id=1", "--data=x", "--peers", text];
        let What::Server(args) = Command::parse_from(words).what else {
            panic!("not a server");
        };
        Ok(settings(&args)?.peers.into_iter().collect())
    }

    #[test]
    fn servers_are_listed_as_people_write_them() {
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
