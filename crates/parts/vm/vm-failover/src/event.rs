//! Events that a host reports.

use serde::{Deserialize, Serialize};

/// Receives the reports of a host, and the text that its guest prints.
pub trait Observer: Send + Sync {
    /// Called for each state change of the host, and for periodic statistics.
    fn event(&self, event: Event);

    /// Called for a non-fatal error.
    fn problem(&self, message: &str);

    /// Called with the guest's serial output, when the output rule releases it.
    fn console(&self, text: &[u8]);
}

/// An event at a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// The host is listening for other hosts at this address.
    Listens(String),
    /// A backup has connected, and the transfer of the guest begins.
    Joins,
    /// This host has restored a snapshot, because the log entries that it needed were compacted.
    Restored,
    /// A complete copy of the guest has been sent to the backup.
    Copied {
        /// How long the guest was paused, in microseconds.
        pause_us: u64,
        /// Number of bytes sent.
        bytes: u64,
    },
    /// The backup can take over from now on.
    Paired {
        /// The epoch that identifies this primary-backup pair.
        epoch: u64,
    },
    /// The other host has timed out or disconnected.
    Silent,
    /// The arbiter has decided which host keeps running the guest.
    Decided {
        /// Whether this host won the arbitration, and so keeps running the guest.
        won: bool,
    },
    /// This host has replayed the rest of the log, and is now the primary.
    Live {
        /// Time to replay the rest of the log, in microseconds.
        played_us: u64,
    },
    /// This host has stopped its guest, because another host is the primary.
    Halted,
    /// This host has flipped a bit in its guest, as requested by
    /// [`Faults::flip`](crate::Faults::flip).
    Flipped,
    /// The backup's VM has diverged from the primary's. The string describes the difference.
    Diverged(String),
    /// Replication statistics, which the primary reports once a second.
    Traffic(Traffic),
}

/// Statistics of the primary host.
///
/// `held_us`, `lag_us` and `waited_us` cover the time since the previous report. The other fields
/// are running totals.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    /// Number of instructions that the guest has executed.
    pub instructions: u64,
    /// Guest time in nanoseconds.
    pub guest_ns: u64,
    /// CPU time used by the VM's thread, in nanoseconds.
    pub cpu_ns: u64,
    /// Size of the log in bytes.
    pub log_bytes: u64,
    /// How many of the log's bytes are data received from the network.
    pub payload: u64,
    /// Total size of the checkpoints sent, in bytes. Zero unless checkpoints replace the log.
    pub state_bytes: u64,
    /// How long outputs were held back, in microseconds.
    pub held_us: Vec<u32>,
    /// How far the backup lagged behind, in microseconds of guest time.
    pub lag_us: Vec<u32>,
    /// How long the guest waited for a backup that lagged too far behind, in microseconds.
    pub waited_us: u64,
}
