//! A leader's information about one follower.

use alloc::collections::VecDeque;

use crate::{Index, Options, Snapshot};

/// How a leader sends to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// One message at a time, until the position up to which the logs agree is known.
    Probe {
        /// A probe is in flight.
        sent: bool,
    },
    /// As fast as the limits allow, without waiting for answers.
    Replicate,
    /// The entries that the follower needs are no longer available: the snapshot is sent first, in
    /// chunks.
    Snapshot {
        /// The snapshot being sent.
        snapshot: Snapshot,
        /// Number of bytes that have arrived.
        offset: u64,
    },
}

/// The state of a follower, as known to its leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    /// The last index known to match and to be durable on the follower.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// How entries are sent to the follower.
    pub mode: Mode,
    /// The follower has answered since the leader's last check.
    pub active: bool,
    /// The last heartbeat that the follower has answered.
    pub acked_round: u64,
    in_flight: VecDeque<(Index, u64)>,
    in_flight_bytes: u64,
    /// The commit index has advanced since it was last sent to the follower. Entries that are sent
    /// in the same round include it.
    pub(crate) has_unsent_commit: bool,
    /// The follower's disk has lost entries, and it has not accepted one since.
    pub(crate) has_gap: bool,
    /// The last heartbeat before the chunk of a snapshot that is in transit.
    pub(crate) chunk_after: u64,
    /// The size of the snapshot that the follower last reported: less than before, if it has
    /// restarted.
    pub(crate) arrived: u64,
    /// The entry before those that are being read from this server's disk for the follower.
    pub(crate) reading: Option<Index>,
    /// The disk cannot provide the entries: a snapshot is sent first.
    pub(crate) needs_snapshot: bool,
}

impl Progress {
    pub(crate) fn new(next: Index) -> Self {
        Self {
            matched: 0,
            next,
            mode: Mode::Probe { sent: false },
            active: true,
            acked_round: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            has_unsent_commit: false,
            has_gap: false,
            chunk_after: 0,
            arrived: 0,
            reading: None,
            needs_snapshot: false,
        }
    }

    pub(crate) fn probe(&mut self, next: Index) {
        self.mode = Mode::Probe { sent: false };
        self.next = next.max(self.matched + 1);
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    pub(crate) fn replicate(&mut self) {
        self.probe(self.matched + 1);
        self.mode = Mode::Replicate;
    }

    /// Whether entries may be sent now.
    pub(crate) fn is_paused(&self, options: &Options) -> bool {
        match self.mode {
            Mode::Probe { sent } => sent,
            Mode::Replicate => {
                self.in_flight.len() >= options.in_flight
                    || self.in_flight_bytes >= options.in_flight_bytes
            }
            Mode::Snapshot { .. } => true,
        }
    }

    /// Maximum size of entries in the next message to the follower: after a gap of one entry, it
    /// may have all others.
    pub(crate) fn append_bytes(&self, options: &Options) -> u64 {
        match self.has_gap {
            true => 0,
            false => options.append_bytes,
        }
    }

    /// Entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Index, bytes: u64) {
        match &mut self.mode {
            Mode::Probe { sent } => *sent = true,
            Mode::Replicate if last >= self.next => {
                self.next = last + 1;
                self.in_flight.push_back((last, bytes));
                self.in_flight_bytes += bytes;
            }
            _ => {}
        }
    }

    /// Entries up to `index` have arrived.
    pub(crate) fn arrived(&mut self, index: Index) {
        self.matched = self.matched.max(index);
        self.has_gap = false;
        self.next = self.next.max(self.matched + 1);
        while let Some((_, bytes)) = self.in_flight.front().filter(|(last, _)| *last <= index) {
            self.in_flight_bytes -= bytes;
            self.in_flight.pop_front();
        }
    }

    /// Sent messages may be lost: permits another one, to find out.
    pub(crate) fn allow_probe(&mut self) {
        if let Mode::Probe { sent } = &mut self.mode {
            *sent = false;
        }
    }
}
