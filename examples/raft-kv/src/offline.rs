//! The subcommands that need no running cluster: `keys`, `recover` and `import`.

use std::ffi::OsString;
use std::io::{BufWriter, Write, stdout};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use raft_kv::directory::{Owner, publish, stage};
use raft_kv::source::Source;
use raft_server_reader::Directory;

#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// A backup, a stopped server's data directory, or a copy of one. It is not modified.
    #[arg(long, value_name = "FOLDER")]
    from: PathBuf,
    /// Print only the value of this key, verbatim.
    #[arg(long, value_name = "KEY")]
    value: Option<OsString>,
    /// End each key with a zero byte instead of a line end.
    #[arg(long)]
    null: bool,
}

/// Prints all keys, or one value. Exits with 1 if the requested key is absent.
pub(crate) fn keys(args: &KeysArgs) -> Result<ExitCode> {
    let work = tempfile::tempdir()?;
    let store = Source::read(&args.from, work.path())?.open()?;
    let rows = store.rows()?;
    let mut out = BufWriter::new(stdout());
    if let Some(key) = &args.value {
        let Some(value) = rows.get(key.as_bytes())? else {
            return Ok(ExitCode::FAILURE);
        };
        out.write_all(&value)?;
    } else {
        for row in rows.with_prefix("")? {
            out.write_all(&row?.0)?;
            out.write_all(if args.null { b"\0" } else { b"\n" })?;
        }
    }
    out.flush()?;
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// A backup, a stopped surviving server's data directory, or a copy of one. It is not modified.
    #[arg(long, value_name = "FOLDER")]
    from: PathBuf,
    #[command(flatten)]
    new: NewCluster,
    /// Accept the loss of any writes that the surviving server lacks.
    #[arg(long)]
    accept_loss: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The data directories of at least a majority of the old servers, or one backup. They are not
    /// modified.
    #[arg(long, value_name = "FOLDER", required = true, num_args = 1..)]
    from: Vec<PathBuf>,
    #[command(flatten)]
    new: NewCluster,
}

#[derive(Debug, Args)]
struct NewCluster {
    /// The data directory to create for the new cluster's first server.
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// The ID of the new cluster's first server; by default, the old server's ID.
    #[arg(long)]
    id: Option<u64>,
    /// The new cluster's name; by default the old one.
    #[arg(long)]
    cluster: Option<String>,
}

/// Reports the possible data loss, and creates the new cluster if `--accept-loss` is given.
pub(crate) fn recover(args: &RecoverArgs) -> Result<ExitCode> {
    let work = stage(&args.new.data, "unfinished-recovery-")?;
    report_reading(&args.from);
    let source = Source::read(&args.from, work.path())?;
    match source.last {
        Some(last) => writeln!(
            stdout(),
            "{} has the log up to entry {} of term {}\nentries that the other servers have \
             acknowledged after it are missing; this folder does not show how many there were",
            args.from.display(),
            last.index,
            last.term
        )?,
        None => writeln!(stdout(), "writes made after this backup are missing")?,
    }
    if !args.accept_loss {
        eprintln!(
            "raft-kv: nothing was changed. If no majority of the old servers can be started any \
             more, give --accept-loss"
        );
        return Ok(ExitCode::from(2));
    }
    args.new.create(&source)?;
    Ok(ExitCode::SUCCESS)
}

/// Creates a cluster with all writes that the servers of an earlier release have acknowledged.
pub(crate) fn import(args: &ImportArgs) -> Result<()> {
    let old = Directory::open_latest(&args.from)
        .context("nothing was imported (`raft-kv recover` takes any one directory)")?;
    let work = stage(&args.new.data, "unfinished-import-")?;
    report_reading(old.path());
    args.new.create(&Source::import(&old, work.path())?)
}

fn report_reading(directory: &Path) {
    log::info!(target: "progress", "reading {}", directory.display());
}

impl NewCluster {
    fn create(&self, source: &Source) -> Result<()> {
        let id = self.id.unwrap_or(source.owner.server);
        let cluster = self.cluster.as_ref().unwrap_or(&source.owner.cluster);
        let data = self.data.display();
        log::info!(target: "progress", "writing {data}");
        let owner = Owner {
            cluster: cluster.clone(),
            server: id,
        };
        publish(&source.found_cluster(&owner)?, &self.data)?;
        let named = match cluster.as_str() {
            "raft-kv" => String::new(),
            name => format!(" --cluster {name}"),
        };
        writeln!(
            stdout(),
            "{data} is the first server of a new cluster, which servers of the old one cannot \
             join. Start it, and add others with empty directories:\n  \
             raft-kv server --id {id} --peers {id}=HOST:PORT --data {data}{named}\n  \
             raft-kv server --id N --join --peers {id}=HOST:PORT,N=HOST:PORT --data EMPTY{named}\n  \
             raft-kv admin add N HOST:PORT --to HOST:PORT{named}"
        )?;
        Ok(())
    }
}
