//! Follows the write-back of private shares, and completes it when the guest has stopped.

use std::time::{Duration, Instant};

use machine::devices::virtio_fs::{Directory, WriteBackError};

use super::Session;
use super::shares::directories;
use crate::description::Description;
use crate::invocation::warn;
use crate::signals;

/// How long a write-back may make no progress before a shutdown or a timeout ends it.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The agent sends at least this many bytes at a time, except at the end.
const PROGRESS_MIN: u64 = 64 << 10;
const ERRORS_MAX: usize = 20;
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    bytes: u64,
    advanced_at: Option<Instant>,
    reported_at: Option<Instant>,
}

impl WriteBack {
    /// The bytes of changes that have counted as progress.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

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
        // Single bytes are no progress, and neither is more than the guest can hold.
        let is_progress = (self.write_back.bytes + PROGRESS_MIN..disk.bytes()).contains(&bytes);
        if is_progress || self.write_back.advanced_at.is_none() {
            self.write_back.bytes = bytes;
            self.write_back.advance(bytes >> 20, "MiB copied");
        }
    }

    /// Applies the changes, and prints each problem. Returns a summary if that has failed.
    pub(super) fn finish_write_back(&mut self, guest: &Description) -> Option<String> {
        if guest.files.scratch_disk.is_none() || !self.status.has_started() {
            return None;
        }
        let directories = Vec::from_iter(directories(&self.board));
        let mut steps = 0;
        let errors = Directory::apply_all_changes(&directories, &mut || {
            steps += 1;
            self.write_back.advance(steps, "of its steps");
        });
        for (errors, dir) in errors.iter().zip(&guest.files.dirs) {
            let dir = dir.path.display();
            // The last one says where the changes are.
            let omitted = ERRORS_MAX - 1..errors.len().saturating_sub(1);
            let total = errors.len();
            for (index, error) in errors.iter().enumerate() {
                if index == omitted.end && !omitted.is_empty() {
                    warn(format_args!("{dir}: and more, {total} problems in all"));
                }
                let needs_action = matches!(error, WriteBackError::NotUndone(_));
                if needs_action || !omitted.contains(&index) {
                    warn(format_args!("{dir}: {error}"));
                }
            }
        }
        // Discard the swapped pages, which would otherwise be flushed like those of any disk. That
        // can take minutes, so the changes come first.
        if let Some(file) = &self.scratch_file {
            let _ = file.set_len(0);
        }
        // A caller that retries after changes were put in place would apply them twice.
        let mut summary = None;
        for error in errors.iter().flatten() {
            match error {
                WriteBackError::OutsideLinks(_) => {}
                WriteBackError::Metadata(..) => {
                    summary = Some("its changes were written back without some metadata");
                }
                _ => return Some("its write-back has failed".to_owned()),
            }
        }
        summary.map(str::to_owned)
    }
}
