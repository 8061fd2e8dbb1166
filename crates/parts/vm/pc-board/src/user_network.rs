//! An isolated network: a router at 10.0.2.2 that answers pings and runs these services.
//!
//! | port | service |
//! |---|---|
//! | UDP 67 | DHCP: 10.0.2.15, router and name server 10.0.2.2 |
//! | UDP 53 | DNS: every question is refused (RCODE 5) |
//! | TCP, UDP 7 | echo (RFC 862) |
//! | TCP 9 | discard (RFC 863), counted |
//! | TCP 19 | characters (RFC 864), as many as the connection takes, up to 16 MiB |
//!
//! The router is deterministic: its only inputs are frames and board time. Its saved state is
//! therefore an event log, which a restore replays on a fresh router. When the log is long and no
//! connection is open, the router restarts and drops the log, at the same point in every run.

mod addresses;
mod dhcp;
pub(crate) mod nat;
mod router;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;

use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::devices::Wire;
pub use addresses::{AddressError, UserAddresses};
use router::Router;

/// Traffic counters of the built-in services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserNetworkCounts {
    /// Addresses acknowledged by DHCP.
    pub leases: u64,
    /// DNS queries refused.
    pub refused_names: u64,
    /// Bytes that came back from the echo services.
    pub echoed: u64,
    /// Bytes that the discard service took.
    pub discarded: u64,
    /// Bytes that the character generator sent.
    pub generated: u64,
}

/// An isolated, deterministic network backend with DHCP and test services.
pub struct UserNetwork {
    router: Router,
    log: EventLog,
    /// The approximate size of the event log.
    log_bytes: usize,
}

/// The event log from which the router's state is rebuilt.
#[derive(Serialize, Deserialize)]
struct EventLog {
    /// The router's start time and restart count.
    started: (u64, u64),
    /// The traffic counters at the time when the router started.
    counts: UserNetworkCounts,
    /// Timestamped guest frames and polls (no frame). `None` once the log has overflowed.
    events: Option<Vec<(u64, Option<ByteBuf>)>>,
}

impl Default for UserNetwork {
    fn default() -> Self {
        Self::new()
    }
}

impl UserNetwork {
    /// Creates a network at time zero.
    #[must_use]
    pub fn new() -> Self {
        Self::from_start_state((0, 0), UserNetworkCounts::default())
    }

    fn from_start_state(started: (u64, u64), counts: UserNetworkCounts) -> Self {
        let mut router = Router::new(started.0, started.1);
        router.counts = counts;
        Self {
            router,
            log: EventLog {
                started,
                counts,
                events: Some(Vec::new()),
            },
            log_bytes: 0,
        }
    }

    /// Traffic counters of the built-in services.
    #[must_use]
    pub fn counts(&self) -> UserNetworkCounts {
        self.router.counts
    }

    fn log_event(&mut self, now: u64, frame: Option<&[u8]>) {
        self.log_bytes += EVENT + frame.map_or(0, <[u8]>::len);
        if self.log_bytes > LOG_MAX_BYTES {
            self.log.events = None;
        }
        if let Some(events) = &mut self.log.events {
            events.push((now, frame.map(|frame| ByteBuf::from(frame.to_vec()))));
        }
    }

    /// Restarts the router and drops a long log, once no connection depends on it.
    fn compact_log(&mut self, now: u64) {
        if self.log_bytes > LOG_COMPACT_BYTES && self.router.is_idle() {
            let (_, before) = self.log.started;
            *self = Self::from_start_state((now, before + 1), self.router.counts);
        }
    }
}

impl Wire for UserNetwork {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.log_event(now, Some(frame));
        self.router.send(frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        if self.router.next_poll.is_some_and(|at| at <= now) {
            self.log_event(now, None);
            self.router.poll(now);
            self.router.take_frames(frames);
            self.compact_log(now);
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        self.router.next_poll
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn save(&self) -> Result<Section, StateError> {
        if self.log.events.is_none() {
            return Err(StateError::busy(
                "its connections have overflowed the replay log; try again when they are closed",
            ));
        }
        Ok(Section::new(1, &self.log))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let log: EventLog = saved.get(1)?;
        let mut network = Self::from_start_state(log.started, log.counts);
        let mut delivered = VecDeque::new();
        let mut before = log.started.0;
        for (now, frame) in log.events.unwrap_or_default() {
            if now < before {
                return Err(StateError::invalid("its event log is not in time order"));
            }
            before = now;
            match frame {
                Some(frame) => network.send(&frame, now),
                None => network.advance(now, &mut delivered),
            }
            delivered.clear();
        }
        *self = network;
        Ok(())
    }
}

impl fmt::Debug for UserNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserNetwork")
            .field("counts", &self.counts())
            .finish_non_exhaustive()
    }
}

/// The size charged per event, in addition to its frame.
const EVENT: usize = 32;
/// The log size above which an idle router restarts.
const LOG_COMPACT_BYTES: usize = 1 << 20;
/// The maximum log size.
const LOG_MAX_BYTES: usize = 64 << 20;
