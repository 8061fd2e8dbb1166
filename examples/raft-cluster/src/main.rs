//! A list of numbers, replicated by Raft. The leader is killed in the middle of a command.

mod demo;
mod list;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use example_support::demo::event;
use raft_node::{Client, Config, DataDir, GroupId, Node, NodeId, Tcp};

use list::List;

const CLUSTER: &str = "raft-cluster";
const GROUP: GroupId = 1;

/// Replicate a list. Without a command, start three nodes on this host and kill their leader.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// Run one node until it is killed.
    Node {
        /// This node's position among the addresses, from 1.
        #[arg(long)]
        id: NodeId,
        /// The directory for this node's log.
        #[arg(long)]
        data: PathBuf,
        /// The HOST:PORT of each node, in the same order on all hosts.
        #[arg(required = true)]
        addresses: Vec<String>,
    },
    /// Append numbers, and check that the list then counts from 1 to the last of them.
    Client {
        /// The first number to append.
        #[arg(long, default_value_t = 1)]
        first: u32,
        /// The last number to append.
        #[arg(long)]
        last: u32,
        /// The HOST:PORT of each node.
        #[arg(required = true)]
        addresses: Vec<String>,
    },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    match cli_output::arguments::<Args>().role {
        Some(Role::Node {
            id,
            data,
            addresses,
        }) => node(id, &data, addresses).await,
        Some(Role::Client {
            first,
            last,
            addresses,
        }) => client(first, last, addresses).await,
        None => demo::run(),
    }
}

async fn node(id: NodeId, data: &Path, addresses: Vec<String>) -> Result<()> {
    let members: BTreeMap<NodeId, String> = (1..).zip(addresses).collect();
    let address = members
        .get(&id)
        .context("--id must be between 1 and the number of addresses")?;
    let mut config = Config::new(CLUSTER, id, address);
    // The default of 1 s suits slower networks.
    config.election_timeout = Duration::from_millis(300);

    // A restarted node finds its log in the directory, and applies it to an empty list.
    let (disk, transport) = (DataDir::open(data)?, Tcp::bind(address, None)?);
    let node = Node::start(config, disk, transport, move |_| Ok(List::new(id))).await?;
    let name = format!("node {id}");
    event(&name, format!("listens on {address}"));

    // Each member may repeat this call at each start.
    let group = node.create_group(GROUP, &members).await?;

    // The node works on threads of its own. This loop only reports elections.
    let mut leadership = group.leadership().await?;
    loop {
        let now = *leadership.borrow_and_update();
        if now.leader == Some(id) {
            event(&name, format!("leads term {}", now.term));
        }
        if leadership.changed().await.is_err() {
            return Ok(node.stopped().await?);
        }
    }
}

async fn client(first: u32, last: u32, addresses: Vec<String>) -> Result<()> {
    let client = Client::<List>::new(CLUSTER, addresses, None);
    for number in first..=last {
        // If a node fails, the client repeats the command at another. It is still applied once.
        let length = client.propose(GROUP, &number).await?;
        event(
            "client",
            format!("has appended {number} at position {length}"),
        );
    }

    // The query is linearizable, so it sees every command that was acknowledged.
    let list = client.query(GROUP, &()).await?;
    ensure!(
        list.iter().copied().eq(1..=last),
        "the list is {list:?}, but it should count from 1 to {last}"
    );
    event("client", format!("reads {list:?}, which is correct"));
    Ok(())
}
