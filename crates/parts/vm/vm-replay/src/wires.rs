//! The last poll result of each network backend, so that unchanged results need no log entry.

use std::collections::BTreeMap;

/// When a network backend must be polled again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Deadline {
    /// The backend needs no poll until the guest has sent something.
    #[default]
    Never,
    /// At a time of the machine, in nanoseconds, for instance for a timer.
    At(u64),
    /// This many nanoseconds after each query, for regular polling.
    After(u64),
}

impl Deadline {
    /// Returns the deadline after a query at `now`.
    #[must_use]
    pub fn from(self, now: u64) -> Option<u64> {
        match self {
            Self::Never => None,
            Self::At(ns) => Some(ns.max(now)),
            Self::After(ns) => Some(now.saturating_add(ns)),
        }
    }
}

/// The poll result of a network backend that has no new frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct WireState {
    /// When the network backend must be polled again.
    pub deadline: Deadline,
    /// The deadline that the last poll returned.
    pub answered: Option<u64>,
}

impl WireState {
    /// Returns the deadline to record for an answer, if it has changed.
    pub(crate) fn deadline_if_changed(&self, now: u64, answer: Option<u64>) -> Option<Deadline> {
        if self.deadline.from(now) == answer {
            return None;
        }
        Some(match answer {
            None => Deadline::Never,
            // An unchanged deadline indicates a timer, so record it as an absolute time.
            Some(ns) if self.answered == answer => Deadline::At(ns),
            Some(ns) => Deadline::After(ns.saturating_sub(now)),
        })
    }
}

/// A position in a log that is being recorded or replayed. Save it with each snapshot of the
/// machine, to be able to replay the log from there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Mark {
    /// Number of earlier events.
    pub events: u64,
    /// Number of earlier network polls.
    pub calls: u64,
    /// The current poll result of each network backend.
    pub wires: BTreeMap<u32, WireState>,
}
