//! The backup, which replays the primary's log and can take over.

use crate::pos::Pos;
use crate::primary::Ack;

/// The role of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum BackupRole {
    /// The backup replays the log. It buffers its machine's output until the primary has released
    /// the same output.
    #[default]
    Following,
    /// The backup replays the log, and waits for the arbiter's decision.
    Asking,
    /// The backup is taking over: it first replays the rest of the log.
    Draining,
    /// The backup has taken over. It releases its output, starting with what it has buffered.
    Live,
    /// The primary continues without this backup.
    Halted,
}

/// A position in a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Progress {
    /// Number of events.
    pub events: u64,
    /// Position of the last event.
    pub pos: Pos,
}

/// Decides how far a backup may replay the log, and when it takes over.
///
/// The caller passes the log to a [`Replayer`](crate::Replayer), and reports all events here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Backup {
    role: BackupRole,
    /// Whether this backup has joined a running primary and is not paired yet. Until it is, the
    /// primary may release output that the backup cannot reproduce.
    joins: bool,
    received: Progress,
    played: Progress,
    left: u64,
}

impl Backup {
    /// Creates a backup that follows a log from its start.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a backup whose machine was copied at position `at` in the log. It cannot take over
    /// before it is [paired](Self::paired).
    #[must_use]
    pub fn joining(at: Progress) -> Self {
        Self {
            joins: true,
            received: at,
            played: at,
            ..Self::default()
        }
    }

    /// Handles the primary's notice that its output now waits for this backup. All earlier log data
    /// must have been received.
    pub fn paired(&mut self) {
        self.joins = false;
    }

    /// Handles the receipt of a part of the log. Returns the acknowledgement to send at once,
    /// before the machine replays the part. Returns `None` if the part has arrived too late and
    /// must be dropped.
    #[must_use]
    pub fn received(&mut self, log: Progress) -> Option<Ack> {
        let follows = matches!(self.role, BackupRole::Following | BackupRole::Asking);
        follows.then(|| {
            self.received = self.received.max(log);
            self.ack()
        })
    }

    /// Returns the position up to which the machine may replay, or `None` if it must wait or has
    /// gone live. The limit is the newest event received, because the primary may have had further
    /// input after it.
    #[must_use]
    pub fn run_to(&self) -> Option<Progress> {
        let plays = !matches!(self.role, BackupRole::Live | BackupRole::Halted);
        (plays && self.played < self.received).then_some(self.received)
    }

    /// Records that the machine has reached the position from [`run_to`](Self::run_to). Returns the
    /// acknowledgement for the primary, which waits for machines that lag far behind.
    pub fn ran(&mut self, to: Progress) -> Ack {
        self.played = self.played.max(to);
        self.go_live_if_done();
        self.ack()
    }

    /// Handles the primary's notice that it has released all output up to event number `events`.
    pub fn left(&mut self, events: u64) {
        self.left = self.left.max(events);
    }

    /// Returns whether to buffer output that the machine produced after `events` events. Buffered
    /// output is released at a takeover, so it may be duplicated but is never lost.
    #[must_use]
    pub fn must_keep(&self, events: u64) -> bool {
        self.role != BackupRole::Halted && events > self.left
    }

    /// Handles a timeout of the primary. Returns whether to ask the arbiter now. The arbiter is a
    /// test-and-set that only one replica can win. A backup that is not paired yet halts instead.
    #[must_use]
    pub fn silence(&mut self) -> bool {
        if self.role != BackupRole::Following {
            return false;
        }
        self.role = if self.joins {
            BackupRole::Halted
        } else {
            BackupRole::Asking
        };
        !self.joins
    }

    /// Handles the arbiter's answer.
    pub fn decided(&mut self, won: bool) {
        if self.role == BackupRole::Asking {
            self.role = if won {
                BackupRole::Draining
            } else {
                BackupRole::Halted
            };
            self.go_live_if_done();
        }
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> BackupRole {
        self.role
    }

    fn ack(&self) -> Ack {
        Ack {
            events: self.received.events,
            ran_to: self.played.pos,
        }
    }

    fn go_live_if_done(&mut self) {
        if self.role == BackupRole::Draining && self.played >= self.received {
            self.role = BackupRole::Live;
        }
    }
}
