//! Issues the credentials of a new cluster.
#![forbid(unsafe_code)]

use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Parser;
use tcp_mesh::Security;

/// Issue the credentials of a new cluster.
///
/// Copy the directory to each host of that cluster, and name it in SOFTMETAL_CREDENTIALS there.
#[derive(Parser)]
#[command(version)]
#[expect(clippy::doc_markdown, reason = "this is the text of --help")]
struct Args {
    /// A new directory, which only you can read.
    directory: PathBuf,
}

fn main() -> Result<()> {
    let directory = Args::parse().directory;
    let name = directory.display();
    match tcp_mesh::issue_credentials(&directory) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
            bail!("{name} has files: copy it to add a host, or name a new directory")
        }
        issued => issued.with_context(|| format!("cannot create {name}"))?,
    }
    let variable = Security::VARIABLE;
    Ok(writeln!(
        io::stderr(),
        "Copy {name} to each host with `scp -rp`, and set {variable} to its path there."
    )?)
}
