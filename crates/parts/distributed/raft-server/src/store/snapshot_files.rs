//! Writes and installs snapshots of any size.
//!
//! A small state is stored inline in the WAL. A larger snapshot is a list of files: a *base* with
//! the whole state, followed by *deltas* with the rows that have changed since.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use raft_log::snapshot_files::{FileReader, FileWriter, Manifest, SnapshotFile};
use raft_log::wal::{Files, StorageError};
use raft_log::{Entry, Position, Snapshot};
use rustix::io::Errno;

use super::snapshot::{DELTA_HEADER, Extent, MALFORMED, read_bytes};
use super::{Store, StoreError};
use crate::frame;
use crate::program::Program;

const BLOCK_BYTES: usize = 1 << 20;

/// Collects a snapshot in memory, and continues in a file once it exceeds `inline_max` bytes.
pub(crate) struct SnapshotWriter<'a> {
    file: FileWriter<'a, Files>,
    inline: Vec<u8>,
    inline_max: u64,
    size: u64,
}

impl<'a> SnapshotWriter<'a> {
    /// The largest state that is stored inline.
    pub(crate) const INLINE_MAX: u64 = 16 << 20;

    pub(crate) fn new(storage: &'a mut Files, id: u64, last: Position, inline_max: u64) -> Self {
        Self {
            file: FileWriter::new(storage, id, last, BLOCK_BYTES),
            inline: Vec::new(),
            inline_max,
            size: 0,
        }
    }

    /// Finishes the snapshot. Returns its bytes if it is small enough to be stored inline, or else
    /// an encoded manifest that lists its file.
    pub(crate) fn finish(self) -> io::Result<Arc<[u8]>> {
        if self.size <= self.inline_max {
            return Ok(self.inline.into());
        }
        let files = vec![self.file.finish().map_err(to_io_error)?];
        Ok(Manifest { files }.encode())
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.size += bytes.len() as u64;
        if self.size <= self.inline_max {
            return self.inline.write(bytes);
        }
        self.file
            .append(&mem::take(&mut self.inline))
            .map_err(to_io_error)?;
        self.file.append(bytes).map_err(to_io_error)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Restores the error number, by which the server recognizes exhausted resources.
fn to_io_error(error: StorageError) -> io::Error {
    match error {
        StorageError::NotFound => Errno::NOENT.into(),
        StorageError::NoSpace => Errno::NOSPC.into(),
        StorageError::Failed { code } => io::Error::from_raw_os_error(code),
    }
}

/// Whether the snapshot's deltas are in the old format, which holds commands instead of changed
/// rows, or cannot be read. The old format is a problem because the result of a command depends on
/// the release that replays it.
///
/// Only the first delta is checked, because a snapshot never mixes the two formats.
pub(crate) fn has_command_deltas(files: &[SnapshotFile], storage: &Files) -> bool {
    files.get(1).is_some_and(|delta| {
        !delta
            .read_block(storage, 0)
            .is_ok_and(|block| block.starts_with(DELTA_HEADER))
    })
}

impl<P: Program> Store<P> {
    /// Replaces the state by a snapshot whose files, if any, are in `dir`. Commits after each file,
    /// so that an interrupted installation continues with the next one.
    pub(crate) fn install(
        &mut self,
        snapshot: &Snapshot,
        dir: &Path,
        cancelled: &AtomicBool,
    ) -> Result<()> {
        let Some(Manifest { files }) = Manifest::decode(snapshot.data())? else {
            self.read_state(snapshot.last(), Extent::Base, &mut &**snapshot.data())?;
            return Ok(self.commit()?);
        };
        if files.last().map(SnapshotFile::last) != Some(snapshot.last()) {
            return Err(MALFORMED.into());
        }
        let storage = Files::new(dir);
        let installed = files.iter().position(|file| file.last() == self.applied());
        for (number, file) in files
            .iter()
            .enumerate()
            .skip(installed.map_or(0, |at| at + 1))
        {
            let input =
                &mut BufReader::new(Cancellable(FileReader::new(&storage, *file), cancelled));
            let read = match number {
                0 => self.read_state(file.last(), Extent::Base, input),
                _ => self.read_delta(file.last(), input),
            };
            read.with_context(|| format!("cannot restore {}", dir.join(file.name()).display()))?;
            self.commit()?;
        }
        Ok(())
    }

    pub(super) fn read_delta(
        &mut self,
        last: Position,
        input: &mut dyn BufRead,
    ) -> Result<(), StoreError> {
        if !input.fill_buf()?.starts_with(DELTA_HEADER) {
            return self.replay_commands(input);
        }
        input.consume(DELTA_HEADER.len());
        self.read_state(last, Extent::Delta, input)
    }

    fn replay_commands(&mut self, input: &mut dyn BufRead) -> Result<(), StoreError> {
        let mut bytes = Vec::new();
        while !input.fill_buf()?.is_empty() {
            read_bytes(input, &mut bytes)?;
            let entry: Entry = frame::decode(&bytes).map_err(|_| MALFORMED)?;
            // Skip entries that are already applied, because a rewritten base may already include
            // the first entries of the delta.
            match entry.at.index.saturating_sub(self.applied().index) {
                0 => {}
                1 => self.apply(&[entry], &mut |_, _| {})?,
                _ => return Err(MALFORMED),
            }
        }
        Ok(())
    }
}

/// A reader that fails once the flag is set, so that a server can stop during a long installation.
struct Cancellable<'a>(FileReader<'a, Files>, &'a AtomicBool);

impl Read for Cancellable<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.1.load(Ordering::Relaxed) {
            return Err(Errno::CANCELED.into());
        }
        self.0.read(bytes)
    }
}
