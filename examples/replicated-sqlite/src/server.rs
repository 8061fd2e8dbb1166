//! One node, with its metrics and the socket on which it takes requests for backups.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{self, Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use raft_node::{Config, DataDir, Group, GroupId, Node, NodeId, Security, Tcp, backup};
use replicated_sqlite::Database;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::{CLUSTER, GROUP};

const BACKUP_SOCKET: &str = "backup.sock";
const DONE: &str = "done";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// This node's ID in --nodes.
    id: NodeId,
    /// The directory for its log and its database.
    data: PathBuf,
    /// How the node starts.
    #[arg(long)]
    start: Start,
    /// With `--start bootstrap`, begin with the database in this backup.
    #[arg(long)]
    restore: Option<PathBuf>,
    /// Serve metrics for Prometheus at this HOST:PORT.
    #[arg(long)]
    metrics: Option<String>,
    /// Compact the log whenever it has grown by this many bytes.
    #[arg(long, default_value_t = 16 << 20)]
    snapshot_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Start {
    /// Found a cluster of --nodes. Do this once, on one node.
    Bootstrap,
    /// Wait until a cluster adds this node.
    Join,
    /// Continue a node that has run before.
    Reopen,
}

pub(crate) async fn serve(
    options: Options,
    nodes: BTreeMap<NodeId, String>,
    security: Security,
) -> Result<()> {
    let is_founder = options.start == Start::Bootstrap;
    ensure!(
        is_founder || options.restore.is_none(),
        "--restore needs --start bootstrap"
    );
    // The recorder must be installed before the node starts.
    if let Some(address) = options.metrics {
        example_support::metrics::serve(security.listen(&address).context(address)?)?;
    }
    let address = nodes.get(&options.id).context("ID is not in --nodes")?;
    let mut config = Config::new(CLUSTER, options.id, address);
    config.snapshot_bytes = options.snapshot_bytes;
    config.peers = nodes.clone();
    let transport = Tcp::bind(address, security)?;
    let disk = DataDir::open(&options.data)?;
    let open = opener(options.data.clone());
    let node = match options.start {
        Start::Bootstrap => Node::bootstrap(config, disk, transport, open).await?,
        Start::Join => Node::join(config, disk, transport, open).await?,
        Start::Reopen => Node::reopen(config, disk, transport, open).await?,
    };
    if let Some(backup) = options.restore {
        node.restore_group(GROUP, &nodes, backup).await?;
    } else if is_founder {
        node.create_group(GROUP, &nodes).await?;
    }
    if let Err(error) = serve_backups(&options.data, node.group(GROUP)) {
        writeln!(io::stderr(), "this node cannot write backups: {error}")?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = node.stopped() => return Ok(result?),
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(node.shutdown().await?)
}

fn opener(data: PathBuf) -> impl Fn(GroupId) -> io::Result<Database> {
    move |group| Database::open(&data.join(format!("group-{group}")))
}

pub(crate) fn recover(data: &Path, file: &Path) -> Result<()> {
    ensure!(data.is_dir(), "{} is no directory", data.display());
    let file = backup_path(data, file)?;
    let (term, index) =
        backup::recover(DataDir::open(data)?, GROUP, opener(data.to_owned()), &file)?;
    let advice = "of several nodes' backups, restore the one with the highest term and index";
    Ok(writeln!(
        io::stdout(),
        "term {term}, index {index}: {advice}"
    )?)
}

/// Reads a path from each connection, writes a backup there, and answers with the result.
fn serve_backups(data: &Path, group: Group<Database>) -> io::Result<()> {
    let _left_by_the_last_run = fs::remove_file(data.join(BACKUP_SOCKET));
    let listener = UnixListener::bind(data.join(BACKUP_SOCKET))?;
    // The node writes wherever a request says, so only its own user may ask.
    fs::set_permissions(data.join(BACKUP_SOCKET), PermissionsExt::from_mode(0o600))?;
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let group = group.clone();
            tokio::spawn(async move {
                let mut path = Vec::new();
                (&mut socket).take(4_096).read_to_end(&mut path).await?;
                let result = group.backup(OsStr::from_bytes(&path)).await;
                let answer = result.map_or_else(|error| error.to_string(), |()| DONE.to_owned());
                socket.write_all(answer.as_bytes()).await
            });
        }
    });
    Ok(())
}

/// Returns `file` as an absolute path, unless a backup would replace one of the node's files.
fn backup_path(data: &Path, file: &Path) -> Result<PathBuf> {
    let file = path::absolute(file)?;
    let directory = file.parent().unwrap_or(&file);
    let is_in_data = fs::canonicalize(directory)
        .with_context(|| format!("cannot write to {}", directory.display()))?
        .starts_with(fs::canonicalize(data)?);
    ensure!(
        !(is_in_data && file.exists()),
        "{} is one of the node's files: choose a path outside {}",
        file.display(),
        data.display()
    );
    Ok(file)
}

pub(crate) async fn request_backup(data: &Path, file: &Path) -> Result<()> {
    let socket = UnixStream::connect(data.join(BACKUP_SOCKET)).await;
    let mut socket = socket.with_context(|| format!("no node runs in {}", data.display()))?;
    let file = backup_path(data, file)?;
    socket.write_all(file.as_os_str().as_bytes()).await?;
    socket.shutdown().await?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await?;
    ensure!(!answer.is_empty(), "the node has stopped during the backup");
    ensure!(answer == DONE, "the backup has failed: {answer}");
    Ok(())
}
