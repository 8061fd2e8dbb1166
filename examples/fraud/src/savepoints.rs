//! The savepoint commands of `fraud` and `live`.

use std::io::{Write, stdout};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use chandy_lamport::{Directory, savepoint};
use clap::{Args, Subcommand};

/// An operation on the savepoints of a job.
#[derive(Debug, Subcommand)]
pub(crate) enum Savepoint {
    /// Save the newest snapshot under a name. The job may be running.
    Create(Named),
    /// Make the next run continue from a savepoint. That run removes all later output.
    Restore(Named),
    /// Delete a savepoint.
    Delete(Named),
    /// Print the names of all savepoints.
    List {
        /// The directory of the job.
        directory: PathBuf,
    },
}

/// The arguments that identify a savepoint.
#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The directory of the job.
    directory: PathBuf,
    /// The name of the savepoint.
    name: String,
}

impl Savepoint {
    /// Executes the operation.
    ///
    /// # Errors
    ///
    /// A directory without snapshots, or a [`savepoint::SavepointError`].
    pub(crate) fn run(&self) -> Result<()> {
        match self {
            Self::Create(Named { directory, name }) => {
                let id = savepoint::create(&mut open(directory)?, name)?;
                writeln!(stdout(), "saved snapshot {} as {name}", id.0)?;
            }
            Self::Restore(Named { directory, name }) => {
                savepoint::restore(&mut open(directory)?, name)?;
                writeln!(stdout(), "the next run continues from {name}")?;
            }
            Self::Delete(Named { directory, name }) => {
                savepoint::delete(&mut open(directory)?, name)?;
            }
            Self::List { directory } => {
                for name in savepoint::list(&open(directory)?)? {
                    writeln!(stdout(), "{name}")?;
                }
            }
        }
        Ok(())
    }
}

fn open(directory: &Path) -> Result<Directory> {
    let path = directory.join("snapshots");
    ensure!(
        path.is_dir(),
        "{} has no snapshots: name the directory in which the job has run",
        directory.display()
    );
    Directory::open(&path).with_context(|| path.display().to_string())
}
