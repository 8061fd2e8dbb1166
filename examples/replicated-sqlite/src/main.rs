//! A replicated SQLite database: its servers and its client.

mod server;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Context, Error, Result, ensure};
use clap::{Parser, Subcommand};
use raft_node::{Client, NodeId, Security, Status};
use replicated_sqlite::{Database, Sql};

const CLUSTER: &str = "replicated-sqlite";
const GROUP: u64 = 1;

/// Replicate an SQLite database.
#[derive(Parser)]
struct Args {
    /// The [ID=]HOST:PORT of each node, separated by commas. IDs default to positions, from 1.
    #[arg(long, required = true, value_delimiter = ',')]
    nodes: Vec<String>,
    #[command(subcommand)]
    role: Role,
}

#[derive(Subcommand)]
enum Role {
    /// Run one node until it gets SIGTERM or SIGINT.
    Serve(server::Options),
    /// Run statements as one transaction, exactly once.
    Execute(Sql),
    /// Run statements that only read.
    Query(Sql),
    /// Show the cluster's ID, its leader and its members.
    Status,
    /// Add a node of --nodes that is waiting to join.
    Add { id: NodeId },
    /// Remove a member, which then deletes its database.
    Remove { id: NodeId },
    /// Replace a member by a node of --nodes that is waiting to join.
    Replace { old: NodeId, new: NodeId },
    /// Let the node that runs on this host in the directory DATA write a backup.
    Backup { data: PathBuf, file: PathBuf },
    /// Write a backup from the directory DATA of a stopped node, which cannot start afterwards.
    Recover { data: PathBuf, file: PathBuf },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let Args { nodes, role } = Args::parse();
    let addresses = nodes.iter().filter_map(|it| it.rsplit('=').next());
    let security = Security::from_env()?;
    let client = Client::<Database>::new(CLUSTER, addresses, security.clone());
    let nodes = parse_nodes(&nodes)?;
    let address = |id| nodes.get(&id).context("ID is not in --nodes");
    let outcome = match role {
        Role::Execute(sql) => client.propose(GROUP, &sql.typed()).await?,
        Role::Query(sql) => client.query(GROUP, &sql.typed()).await?,
        Role::Serve(options) => return server::serve(options, nodes, security).await,
        Role::Status => return Ok(print_status(&client.status(GROUP).await?)?),
        Role::Add { id } => return Ok(client.add_member(GROUP, id, address(id)?).await?),
        Role::Remove { id } => return Ok(client.remove_member(GROUP, id).await?),
        Role::Replace { old, new } => {
            return Ok(client.move_member(GROUP, old, new, address(new)?).await?);
        }
        Role::Backup { data, file } => return server::request_backup(&data, &file).await,
        Role::Recover { data, file } => return server::recover(&data, &file),
    };
    for row in outcome.map_err(Error::msg)? {
        writeln!(io::stdout(), "{}", row.join(", "))?;
    }
    Ok(())
}

fn parse_nodes(nodes: &[String]) -> Result<BTreeMap<NodeId, String>> {
    let mut addresses = BTreeMap::new();
    for (position, node) in (1..).zip(nodes) {
        let (id, address) = match node.split_once('=') {
            Some((id, address)) => (id.parse().context("an ID must be a number")?, address),
            None => (position, node.as_str()),
        };
        let is_new = addresses.insert(id, address.to_owned()).is_none();
        ensure!(is_new, "--nodes has the ID {id} twice");
    }
    Ok(addresses)
}

fn print_status(status: &Status) -> io::Result<()> {
    let mut output = io::stdout();
    if let Some(id) = status.cluster_id {
        writeln!(output, "cluster {id:016x}, term {}", status.leadership.term)?;
    }
    for (id, address) in &status.addresses {
        let role = match status.voters.contains(id) {
            _ if status.leadership.leader == Some(*id) => "leader",
            true => "voter",
            false => "learner",
        };
        let outage = match status.followers.get(id) {
            _ if status.unreachable.contains(id) => Some("unreachable"),
            _ if *id == status.node => status.outage.as_deref().or(status.write_refusal.as_deref()),
            follower => follower.and_then(|it| it.outage.as_deref()),
        };
        writeln!(
            output,
            "node {id} at {address}: {role}, {}",
            outage.unwrap_or("up")
        )?;
    }
    Ok(())
}
