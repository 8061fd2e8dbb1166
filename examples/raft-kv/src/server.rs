//! The subcommand `server`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use raft_kv::directory::{BACKUP, Owner, STATE};
use raft_kv::store::{GROUP, Store};
use raft_node::{Config, DataDir, Inbox, Node, NodeError, NodeId, Security, Tcp, Transport};
use raft_server_reader::Directory;
use tokio::signal::unix::{SignalKind, signal};

use crate::address;

/// With `--faults`, this file in the data directory cuts the server off from its peers.
pub(crate) const CUT_OFF: &str = "cut-off";

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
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
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(20..=3_600_000))]
    election_timeout: u64,
    /// Serve `/metrics` over HTTP at this address.
    #[arg(long, value_name = "HOST:PORT")]
    metrics: Option<String>,
    /// MiB of log between two snapshots.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    snapshot_mib: u64,
    /// Drop all messages to peers while the data directory has a file `cut-off`, for tests.
    #[arg(long)]
    faults: bool,
}

/// Runs a server. Startup errors and a wrong directory exit with 2, other failures with 1.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &ServerArgs) -> Result<ExitCode> {
    let refuse = |error: &dyn std::fmt::Display| {
        eprintln!("raft-kv: {error:#}");
        Ok(ExitCode::from(2))
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let node = match start(args).await {
        Ok(node) => node,
        Err(error) => return refuse(&error),
    };
    let ended = tokio::select! {
        () = report_leaders(&node, args.id) => node.stopped().await,
        _ = terminate.recv() => node.shutdown().await,
        _ = tokio::signal::ctrl_c() => node.shutdown().await,
    };
    match ended {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) if matches!(*error, NodeError::Config(_) | NodeError::Superseded(_)) => {
            refuse(&error)
        }
        Err(error) => Err(error.into()),
    }
}

async fn start(args: &ServerArgs) -> Result<Node<Store>> {
    let peers = parse_peers(&args.peers)?;
    let id = args.id;
    ensure!(
        args.join || peers.contains_key(&id),
        "server {id} is no first member; give --join to add it later"
    );
    let address = (peers.get(&id).or(args.listen.as_ref()))
        .with_context(|| format!("--peers does not name server {id}, and there is no --listen"))?;
    let data = args.data.display();
    ensure!(
        !Directory::exists(&args.data),
        "{data} is from raft-kv 0.1.3 or earlier, and was left unchanged: stop all servers, and \
         run `raft-kv import --from DIRECTORY... --data NEW` with their directories"
    );
    ensure!(
        !args.data.join(BACKUP).exists(),
        "{data} is a backup: use `raft-kv recover` to create a data directory from it"
    );
    let security = Security::from_env()?;
    // The recorder must be installed before the node starts.
    if let Some(address) = &args.metrics {
        example_support::metrics::serve(security.listen(address).context(address.clone())?)?;
    }
    let transport = Switch {
        tcp: Tcp::bind(args.listen.as_ref().unwrap_or(address), security)?,
        cut_off: args.faults.then(|| args.data.join(CUT_OFF)),
    };
    let mut config = Config::new(&args.cluster, id, address);
    config.peers = peers.clone();
    config.election_timeout = Duration::from_millis(args.election_timeout);
    config.snapshot_bytes = args.snapshot_mib << 20;
    config.lease_reads = true;
    let disk = DataDir::open(&args.data)?;
    let map = args.data.join(STATE);
    let open = move |_| Store::open(&map);
    // A founder whose directory was emptied founds no second cluster: its first election waits for
    // all members, and they refuse it.
    let is_founder = !args.join && peers.keys().next() == Some(&id);
    let node = if disk.has_log() {
        Node::reopen(config, disk, transport, open).await?
    } else if is_founder {
        let node = Node::bootstrap(config, disk, transport, open).await?;
        node.create_group(GROUP, &peers).await?;
        node
    } else {
        Node::join(config, disk, transport, open).await?
    };
    let owner = Owner {
        cluster: args.cluster.clone(),
        server: id,
    };
    // The server must also start on a full disk, to accept deletes.
    if let Err(error) = owner.write(&args.data) {
        log::warn!("cannot write to {data}: {error:#}");
    }
    log::info!(target: "progress", "server {id}: listens at {address}");
    Ok(node)
}

/// Returns when the node stops.
async fn report_leaders(node: &Node<Store>, id: NodeId) {
    let Ok(mut leadership) = node.group(GROUP).leadership().await else {
        return;
    };
    let mut was_leader = false;
    loop {
        let now = *leadership.borrow_and_update();
        let is_leader = now.leader == Some(id);
        if is_leader {
            log::info!(target: "progress", "server {id}: leads term {}", now.term);
        } else if was_leader {
            log::info!(target: "progress", "server {id}: stepped down");
        }
        was_leader = is_leader;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

fn parse_peers(list: &[String]) -> Result<BTreeMap<NodeId, String>> {
    let mut peers = BTreeMap::new();
    // Accepts spaces and a trailing comma.
    let listed = list.iter().map(|peer| peer.trim());
    for peer in listed.filter(|peer| !peer.is_empty()) {
        let (id, address) = peer
            .split_once('=')
            .with_context(|| format!("not ID=HOST:PORT: {peer}"))?;
        let id: u64 = id
            .parse()
            .with_context(|| format!("{id:?} in {peer} is not a server's number"))?;
        address::check(address).map_err(anyhow::Error::msg)?;
        ensure!(
            peers.insert(id, address.to_owned()).is_none(),
            "server {id} is named twice"
        );
    }
    Ok(peers)
}

/// TCP that can be switched off. A link needs both directions, so it is enough to send nothing.
struct Switch {
    tcp: Tcp,
    cut_off: Option<PathBuf>,
}

impl Transport for Switch {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        self.tcp.start(inbox)
    }

    fn send(&mut self, address: &str, packet: Vec<u8>) {
        if !self.cut_off.as_ref().is_some_and(|file| file.exists()) {
            self.tcp.send(address, packet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(text: &str) -> Result<Vec<(u64, String)>> {
        let list = Vec::from_iter(text.split(',').map(str::to_owned));
        Ok(parse_peers(&list)?.into_iter().collect())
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
