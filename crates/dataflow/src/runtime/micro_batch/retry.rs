//! Repeats the steps of a batch during an outage. Each batch connects to its sources and sinks
//! anew, so their clients cannot wait for a server as they do in the other runtimes.

use std::io::ErrorKind;
use std::thread;
use std::time::{Duration, Instant};

use crate::TaskError;
use crate::runtime::Stopper;

/// Returns whether a source or a sink has failed to reach its server.
pub(super) fn is_outage(error: &TaskError) -> bool {
    let TaskError::Io { source, .. } = error else {
        return false;
    };
    matches!(
        source.kind(),
        ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::NotConnected
            | ErrorKind::TimedOut
    )
}

/// Repeats `step` for up to `limit` while it fails because of an outage. Returns `None` if the run
/// is stopped meanwhile.
pub(super) fn retry<T>(
    limit: Duration,
    stopper: &Stopper,
    mut step: impl FnMut() -> Result<T, TaskError>,
) -> Result<Option<T>, TaskError> {
    let (mut failed_at, mut backoff) = (None, BACKOFF_MIN);
    loop {
        let error = match step() {
            Err(error) if is_outage(&error) => error,
            result => return result.map(Some),
        };
        if stopper.is_stopped() {
            return Ok(None);
        }
        if failed_at.get_or_insert_with(Instant::now).elapsed() >= limit {
            return Err(error);
        }
        log::warn!("{}. Trying again", error.message_with_cause());
        thread::sleep(backoff);
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
}

/// The longest outage that a running job waits for.
pub(super) const OUTAGE_MAX: Duration = Duration::from_secs(300);
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
