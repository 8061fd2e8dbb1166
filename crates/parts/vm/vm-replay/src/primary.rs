//! The primary, which runs the guest while a backup replays its log.

use crate::pos::Pos;

/// A backup's report of its progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Ack {
    /// Number of events received. They are in the backup's memory, but may not have been replayed
    /// yet.
    pub events: u64,
    /// The position up to which the backup has replayed.
    pub ran_to: Pos,
}

/// The role of a primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum PrimaryRole {
    /// The primary runs, and releases output that its backup can reproduce.
    #[default]
    Paired,
    /// The primary runs, and waits for the arbiter's decision.
    Asking,
    /// The primary runs without a backup.
    Alone,
    /// The backup has taken over: the primary must stop, and release no more output.
    Halted,
}

/// Decides when a machine's output may be released, so that clients cannot notice a takeover by the
/// backup.
///
/// The caller sends the log to the backup, and reports all events here; this type does no I/O and
/// has no clock.
///
/// ```rust
/// use vm_replay::{Backup, BackupRole, Pos, Primary, Progress};
///
/// let (mut primary, mut backup) = (Primary::new(100_000_000), Backup::new());
/// let pos = Pos::at(1_000, 2_000);
/// primary.sent(pos);
/// assert!(!primary.may_leave(1));
/// // The backup answers on receipt, before it runs.
/// let log = Progress { events: 1, pos };
/// let ack = backup.received(log).expect("it follows");
/// primary.acknowledged(ack);
/// assert!(primary.may_leave(1));
///
/// // Nothing comes from the primary any more.
/// assert!(backup.silence());
/// backup.decided(true);
/// assert_eq!((backup.role(), backup.run_to()), (BackupRole::Draining, Some(log)));
/// backup.ran(log);
/// assert_eq!(backup.role(), BackupRole::Live);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Primary {
    role: PrimaryRole,
    newest: Pos,
    ack: Ack,
    lag_ns: u64,
}

impl Primary {
    /// Creates a primary at the start of its log. It waits for a backup that lags behind by more
    /// than `lag_ns` of the machine's time.
    #[must_use]
    pub fn new(lag_ns: u64) -> Self {
        Self {
            role: PrimaryRole::default(),
            newest: Pos::default(),
            ack: Ack::default(),
            lag_ns,
        }
    }

    /// Creates a primary without a backup, for instance after a takeover.
    #[must_use]
    pub fn alone() -> Self {
        Self {
            role: PrimaryRole::Alone,
            ..Self::new(0)
        }
    }

    /// Tries to pair an unpaired primary with the new backup that sent `ack`. Returns `true` if the
    /// backup lags by at most `lag_ns`. Output is then held until the backup acknowledges it, and
    /// the backup must be notified through [`Backup::paired`](crate::Backup::paired).
    #[must_use]
    pub fn pair(&mut self, ack: Ack, lag_ns: u64) -> bool {
        let behind = self.newest.ns.saturating_sub(ack.ran_to.ns);
        let pairs = self.role == PrimaryRole::Alone && behind <= lag_ns;
        if pairs {
            self.role = PrimaryRole::Paired;
            self.ack = ack;
            self.lag_ns = lag_ns;
        }
        pairs
    }

    /// Handles the backup's notice that it will never take over, which makes the arbiter
    /// unnecessary.
    pub fn resigned(&mut self) {
        if matches!(self.role, PrimaryRole::Paired | PrimaryRole::Asking) {
            self.role = PrimaryRole::Alone;
        }
    }

    /// Records that the log was sent up to `pos`.
    pub fn sent(&mut self, pos: Pos) {
        self.newest = self.newest.max(pos);
    }

    /// Handles a progress report of the backup.
    pub fn acknowledged(&mut self, ack: Ack) {
        if matches!(self.role, PrimaryRole::Paired | PrimaryRole::Asking) {
            self.ack.events = self.ack.events.max(ack.events);
            self.ack.ran_to = self.ack.ran_to.max(ack.ran_to);
        }
    }

    /// Returns whether output may be released. `events` is the number of events that the log had
    /// when the guest produced the output, including the output's own
    /// [`Event::Output`](crate::Event::Output). The backup needs all of these events to take over.
    #[must_use]
    pub fn may_leave(&self, events: u64) -> bool {
        match self.role {
            PrimaryRole::Paired | PrimaryRole::Asking => events <= self.ack.events,
            PrimaryRole::Alone => true,
            PrimaryRole::Halted => false,
        }
    }

    /// Returns whether the guest should wait, because its backup lags too far behind to take over
    /// quickly.
    #[must_use]
    pub fn must_wait(&self) -> bool {
        let behind = self.newest.ns.saturating_sub(self.ack.ran_to.ns);
        self.role == PrimaryRole::Paired && behind > self.lag_ns
    }

    /// Handles a timeout of the backup. Returns whether to ask the arbiter now. The arbiter is a
    /// test-and-set that only one replica can win.
    #[must_use]
    pub fn silence(&mut self) -> bool {
        let ask = self.role == PrimaryRole::Paired;
        if ask {
            self.role = PrimaryRole::Asking;
        }
        ask
    }

    /// Handles the arbiter's answer. Without an answer, the primary keeps waiting: it never decides
    /// alone.
    pub fn decided(&mut self, won: bool) {
        if self.role == PrimaryRole::Asking {
            self.role = if won {
                PrimaryRole::Alone
            } else {
                PrimaryRole::Halted
            };
        }
    }

    /// The current role.
    #[must_use]
    pub fn role(&self) -> PrimaryRole {
        self.role
    }
}
