//! A list of numbers, replicated by Raft. The leader is killed in the middle of a command.

mod demo;
mod list;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use example_support::demo::event;
use raft_node::{Client, Config, DataDir, GroupId, Node, NodeId, Security, Tcp};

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
        /// This node's ID among the addresses.
        #[arg(long)]
        id: NodeId,
        /// The directory for this node's log.
        #[arg(long)]
        data: PathBuf,
        /// How the node starts.
        #[arg(long)]
        start: Start,
        /// The [ID=]HOST:PORT of each node. An ID defaults to the position, from 1.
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
    /// Replace a member, for example one that has lost its disk, by a node that waits to join.
    Replace {
        /// The ID of the member.
        #[arg(long)]
        old: NodeId,
        /// The ID of the new node among the addresses.
        #[arg(long)]
        new: NodeId,
        /// The [ID=]HOST:PORT of each node.
        #[arg(required = true)]
        addresses: Vec<String>,
    },
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Start {
    /// Found a cluster of all the addresses. Do this once, on one node.
    Bootstrap,
    /// Wait until a cluster adds this node.
    Join,
    /// Continue a node that has run before.
    Reopen,
}

type Addresses = BTreeMap<NodeId, String>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    match Args::parse().role {
        Some(Role::Node {
            id,
            data,
            start,
            addresses,
        }) => node(id, &data, start, by_id(&addresses)?).await,
        Some(Role::Client {
            first,
            last,
            addresses,
        }) => client(first, last, by_id(&addresses)?).await,
        Some(Role::Replace {
            old,
            new,
            addresses,
        }) => replace(old, new, by_id(&addresses)?).await,
        None => demo::run(),
    }
}

fn by_id(addresses: &[String]) -> Result<Addresses> {
    let parse = |(position, text): (NodeId, &String)| match text.split_once('=') {
        Some((id, address)) => Ok((
            id.parse().context("an ID must be a number")?,
            address.into(),
        )),
        None => Ok((position, text.clone())),
    };
    let nodes: Addresses = (1..).zip(addresses).map(parse).collect::<Result<_>>()?;
    ensure!(nodes.len() == addresses.len(), "two nodes have the same ID");
    Ok(nodes)
}

async fn node(id: NodeId, data: &Path, start: Start, members: Addresses) -> Result<()> {
    let address = members
        .get(&id)
        .context("--id must be the ID or the position of an address")?;
    let mut config = Config::new(CLUSTER, id, address);
    // The default of 1 s suits slower networks.
    config.election_timeout = Duration::from_millis(300);

    let transport = Tcp::bind(address, Security::from_env()?)?;
    // A restarted node finds its log in the directory, and applies it to an empty list.
    let disk = DataDir::open(data)?;
    let open = move |_| Ok(List::new(id));
    let node = match start {
        Start::Bootstrap => Node::bootstrap(config, disk, transport, open).await?,
        Start::Join => Node::join(config, disk, transport, open).await?,
        Start::Reopen => Node::reopen(config, disk, transport, open).await?,
    };
    let name = format!("node {id}");
    event(&name, format!("listens on {address}"));

    if start == Start::Bootstrap {
        node.create_group(GROUP, &members).await?;
    }

    // The node works on threads of its own. This loop only reports elections.
    let mut leadership = node.group(GROUP).leadership().await?;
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

async fn replace(old: NodeId, new: NodeId, addresses: Addresses) -> Result<()> {
    let address = addresses
        .get(&new)
        .context("--new must be the ID of an address")?;
    let client = Client::<List>::new(CLUSTER, addresses.values(), Security::from_env()?);
    Ok(client.move_member(GROUP, old, new, address).await?)
}

async fn client(first: u32, last: u32, addresses: Addresses) -> Result<()> {
    let client = Client::<List>::new(CLUSTER, addresses.values(), Security::from_env()?);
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
