//! Keeps the log working while the rest of the process has taken all file descriptors.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use raft_log::wal::StorageError;
use rustix::io::Errno;

/// The log keeps up to six files open, and the sync of their directory takes another descriptor.
pub(crate) const SPARE_DESCRIPTORS: usize = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Until then the log counts as stuck. Afterwards the node stops.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Descriptors that are held only to be given up.
pub(super) struct SpareDescriptors {
    directory: PathBuf,
    held: Vec<File>,
}

impl SpareDescriptors {
    pub(super) fn new(directory: &Path) -> Self {
        let mut spares = Self {
            directory: directory.to_owned(),
            held: Vec::new(),
        };
        spares.refill();
        spares
    }

    fn refill(&mut self) {
        while self.held.len() < SPARE_DESCRIPTORS
            && let Ok(spare) = File::open(&self.directory)
        {
            self.held.push(spare);
        }
    }

    /// Repeats `access` while it fails for lack of descriptors.
    pub(super) fn retry(
        &mut self,
        mut access: impl FnMut() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut result = access();
        let mut give_up_at = None;
        while lacks_descriptor(&result) {
            if Instant::now() >= *give_up_at.get_or_insert_with(|| Instant::now() + WAIT_MAX) {
                log::error!("the log cannot open its files: raise the limit of open files");
                break;
            }
            if self.held.pop().is_none() {
                thread::sleep(RETRY_INTERVAL);
            }
            result = access();
        }
        self.refill();
        result
    }
}

fn lacks_descriptor(result: &Result<(), StorageError>) -> bool {
    let Err(StorageError::Failed { code }) = *result else {
        return false;
    };
    code == Errno::MFILE.raw_os_error() || code == Errno::NFILE.raw_os_error()
}
