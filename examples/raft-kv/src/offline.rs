//! The subcommands that work on a data directory without a running cluster: `keys` and `recover`.

use std::ffi::OsString;
use std::io::{BufWriter, Write, stdout};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use raft_kv::KeyValue;
use raft_server::internal::owner_of;
use raft_server::recover::RecoverySource;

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
    let wanted = args.value.as_ref().map(|key| key.as_bytes());
    let mut out = BufWriter::new(stdout());
    let mut found = wanted.is_none();
    RecoverySource::<KeyValue>::read(&args.from)?.values(|key, value| {
        match wanted {
            None => {
                out.write_all(key)?;
                out.write_all(if args.null { b"\0" } else { b"\n" })?;
            }
            Some(wanted) if wanted == key => {
                found = true;
                out.write_all(value)?;
            }
            Some(_) => {}
        }
        Ok(())
    })?;
    out.flush()?;
    Ok(if found {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// A backup, a stopped surviving server's data directory, or a copy of one. It is not modified.
    #[arg(long, value_name = "FOLDER")]
    from: PathBuf,
    /// The data directory to create for the new cluster's first server.
    #[arg(long, value_name = "FOLDER")]
    data: PathBuf,
    /// The ID of the new cluster's first server; by default, the old server's ID.
    #[arg(long)]
    id: Option<u64>,
    /// The new cluster's name; by default the old one.
    #[arg(long)]
    cluster: Option<String>,
    /// Accept the loss of any writes that the surviving server lacks.
    #[arg(long)]
    accept_loss: bool,
}

/// Reports the possible data loss, and creates the new cluster if `--accept-loss` is given.
pub(crate) fn recover(args: &RecoverArgs) -> Result<ExitCode> {
    let remains = RecoverySource::<KeyValue>::read(&args.from)?;
    let (cluster, id) = owner_of(&args.from)?;
    let id = args.id.unwrap_or(id);
    let cluster = args.cluster.as_ref().unwrap_or(&cluster);
    let last = remains.last();
    writeln!(
        stdout(),
        "{} has the log up to entry {} of term {}, and knows term {}",
        args.from.display(),
        last.index,
        last.term,
        remains.term()
    )?;
    if let Some(lost) = remains.lost() {
        writeln!(
            stdout(),
            "its disk has lost {lost}: what clients wrote there is missing"
        )?;
    }
    if remains.is_backup() {
        writeln!(stdout(), "writes made after this backup are missing")?;
    } else {
        let members = remains.members().members();
        writeln!(
            stdout(),
            "entries that the other {} servers have acknowledged after entry {} are missing; this folder does not show how many there were",
            members.len().saturating_sub(1),
            last.index
        )?;
    }
    if !args.accept_loss {
        eprintln!(
            "raft-kv: nothing was changed. If no majority of the old servers can be started any more, give --accept-loss"
        );
        return Ok(ExitCode::from(2));
    }
    remains.begin_cluster(&args.data, cluster, id)?;
    let (data, named) = (
        args.data.display(),
        match cluster.as_str() {
            "raft-kv" => String::new(),
            name => format!(" --cluster {name}"),
        },
    );
    writeln!(
        stdout(),
        "{data} is the first server of a new cluster, which servers of the old one cannot join. Start it, and add others with empty directories:\n  \
         raft-kv server --id {id} --peers {id}=HOST:PORT --data {data}{named}\n  \
         raft-kv server --id N --join --peers {id}=HOST:PORT,N=HOST:PORT --data EMPTY{named}\n  \
         raft-kv admin add N HOST:PORT --to HOST:PORT"
    )?;
    Ok(ExitCode::SUCCESS)
}
