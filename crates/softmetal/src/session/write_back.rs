//! Follows the write-back of private shares, and completes it when the guest has stopped.

use std::io;
use std::time::{Duration, Instant};

use machine::devices::virtio_fs::Directory;
use rustix::fs::fstat;

use super::Session;
use super::shares::directories;
use crate::description::Description;
use crate::invocation::warn;
use crate::signals;

/// How long a write-back may make no progress before a shutdown or a timeout ends it.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The agent sends at least this many bytes at a time, except at the end.
const PROGRESS_MIN: u64 = 64 << 10;
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const REPLACED_OUTPUT: &str = "its output file was replaced or removed, so later output is lost: \
    redirect it to a file outside the private shares";

#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    bytes: u64,
    advanced_at: Option<Instant>,
    reported_at: Option<Instant>,
}

impl WriteBack {
    pub(super) fn is_advancing(&self) -> bool {
        self.advanced_at
            .is_some_and(|at| at.elapsed() < STALL_TIMEOUT)
    }

    fn advance(&mut self, amount: u64, unit: &str) {
        let now = *self.advanced_at.insert(Instant::now());
        signals::postpone_deadline(now + STALL_TIMEOUT);
        if now - *self.reported_at.get_or_insert(now) >= REPORT_INTERVAL {
            self.reported_at = Some(now);
            warn(format_args!("writing the changes back: {amount} {unit}"));
        }
    }
}

impl Session {
    pub(super) fn follow_write_back(&mut self, guest: &Description) {
        let (Some(disk), Some(_)) = (&guest.files.scratch_disk, self.status.exit_code()) else {
            return;
        };
        let bytes = directories(&self.board)
            .map(Directory::received_bytes)
            .sum();
        // A guest must not evade its timeout by sending single bytes, or more than it can hold.
        let is_progress = (self.write_back.bytes + PROGRESS_MIN..disk.bytes()).contains(&bytes);
        if is_progress || self.write_back.advanced_at.is_none() {
            self.write_back.bytes = bytes;
            self.write_back.advance(bytes >> 20, "MiB copied");
        }
    }

    /// Applies the changes, and prints each problem. Returns a summary if there was any.
    pub(super) fn finish_write_back(&mut self, guest: &Description) -> Option<String> {
        if guest.files.scratch_disk.is_none() || !self.status.has_started() {
            return None;
        }
        // Discard the swapped pages, which would otherwise be flushed like those of any disk.
        if let Some(file) = &self.scratch_file {
            let _ = file.set_len(0);
        }
        if directories(&self.board).any(Directory::lacks_changes) {
            directories(&self.board).for_each(Directory::reject_changes);
        }
        let deleted_outputs = count_deleted_outputs();
        let (mut files, mut has_failed) = (0, false);
        for (directory, dir) in directories(&self.board).zip(&guest.files.dirs) {
            let errors = directory.apply_changes(&mut || {
                files += 1;
                self.write_back.advance(files, "files done");
            });
            for error in errors {
                warn(format_args!("{}: {error}", dir.path.display()));
                has_failed = true;
            }
        }
        if has_failed {
            return Some("its changes were not all written back".to_owned());
        }
        (count_deleted_outputs() > deleted_outputs).then(|| REPLACED_OUTPUT.to_owned())
    }
}

fn count_deleted_outputs() -> usize {
    let outputs = [fstat(io::stdout()), fstat(io::stderr())]
        .into_iter()
        .flatten();
    outputs.filter(|file| file.st_nlink == 0).count()
}
