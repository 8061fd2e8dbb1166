//! Events that a host reports.

use serde::{Deserialize, Serialize};

/// Receives the reports of a host, and the text that its guest prints.
pub trait Observer: Send + Sync {
    /// Something has happened at the host.
    fn event(&self, event: Event);

    /// A problem despite which the host continues.
    fn problem(&self, message: &str);

    /// Text from the guest's serial port, once it may leave the host.
    fn console(&self, text: &[u8]);
}

/// An event at a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    /// Backups can join at this address.
    Listens(String),
    /// A backup starts to join.
    Joins,
    /// The log that the guest needs was compacted: this host continues from a snapshot.
    Restored,
    /// The backup has a copy of the guest: how long the guest was paused, and how much memory was
    /// sent.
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
    /// The other host is silent.
    Silent,
    /// The arbiter's answer.
    Decided {
        /// Whether this host continues.
        won: bool,
    },
    /// This host has replayed the rest of the log, and leads.
    Live {
        /// Time to replay the rest of the log, in microseconds.
        played_us: u64,
    },
    /// The other host leads.
    Halted,
    /// A register of the guest was changed, as requested.
    Flipped,
    /// The backup's machine has diverged, and how.
    Diverged(String),
    /// The cost of replication since the last such report.
    Traffic(Traffic),
}

/// Statistics of the primary host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    /// Guest instructions.
    pub instructions: u64,
    /// Guest time in nanoseconds.
    pub guest_ns: u64,
    /// Processor time of the machine's thread, in nanoseconds.
    pub cpu_ns: u64,
    /// Bytes of the log.
    pub log_bytes: u64,
    /// Bytes of the log that are data from the network.
    pub payload: u64,
    /// Bytes of checkpoints, if they are sent instead of the log.
    pub state_bytes: u64,
    /// How long outputs were held back, in microseconds.
    pub held_us: Vec<u32>,
    /// How far the backup lagged behind, in microseconds of guest time.
    pub lag_us: Vec<u32>,
    /// How long the guest waited for a backup that lagged too far behind, in microseconds.
    pub waited_us: u64,
}
