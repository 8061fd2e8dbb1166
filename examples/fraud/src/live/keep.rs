//! The `--keep` directory, which holds the answers and the state for the next run.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use chandy_lamport::{Directory, Storage};

use super::arguments::Lines;

/// Tracks the marker file that allows runs in this directory to leave unfinished windows open at
/// the end of input. Holds the marker's path if it has yet to be created.
///
/// Earlier releases closed all windows at the end of input. The first run that resumes from such a
/// release's snapshot does the same; later runs need not.
pub(crate) struct Pauses(Option<PathBuf>);

impl Pauses {
    /// Reads the marker, if the directory exists.
    pub(crate) fn read_marker(lines: &mut Lines) -> Result<Self> {
        let Some(folder) = &lines.keep else {
            return Ok(Self(None));
        };
        let marker = folder.join(MARKER);
        if marker.exists() {
            return Ok(Self(None));
        }
        if has_snapshots(folder) {
            lines.complete |= !lines.follow && lines.from.listen.is_none();
            return Ok(Self(Some(marker)));
        }
        durable_files::create_dir_all(folder)
            .and_then(|()| create_marker(&marker))
            .with_context(|| folder.display().to_string())?;
        Ok(Self(None))
    }

    /// Records that the run has ended normally.
    pub(crate) fn record_normal_end(self) -> Result<()> {
        if let Some(marker) = self.0 {
            create_marker(&marker).with_context(|| marker.display().to_string())?;
        }
        Ok(())
    }
}

/// Opens the snapshot directory, and fails if another run is using it. Call this before opening the
/// input or changing any file.
pub(crate) fn open_snapshots(folder: &Path) -> Result<Directory> {
    let storage =
        Directory::open(&folder.join("snapshots")).with_context(|| folder.display().to_string())?;
    drop(storage.lock_for_job()?);
    Ok(storage)
}

fn has_snapshots(folder: &Path) -> bool {
    let path = folder.join("snapshots");
    // List the files through the storage, which omits its own lock file.
    let names = || Directory::open(&path)?.names();
    path.is_dir() && names().is_ok_and(|names| !names.is_empty())
}

const MARKER: &str = "continues";

fn create_marker(path: &Path) -> std::io::Result<File> {
    durable_files::private_options()
        .append(true)
        .create(true)
        .open(path)
}
