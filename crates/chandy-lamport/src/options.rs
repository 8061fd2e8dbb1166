//! The settings of a process and of the coordinator.

use crate::Time;
#[cfg(feature = "mutation")]
use crate::mutation::Mutation;
use crate::rules::Rules;

/// How the processes of a graph agree on a cut. All of them must use the same protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// The algorithm of Chandy and Lamport (1985). A process saves its state at the first marker,
    /// and records each remaining input until a marker arrives there. Every process must be
    /// reachable from a process that initiates the snapshot. Any number of snapshots may run
    /// concurrently.
    ChandyLamport,
    /// Algorithm 1 of Carbone et al. (2015). An input that has delivered its barrier is blocked
    /// until the barrier has arrived on all inputs. No messages are recorded. The graph must be
    /// acyclic.
    Aligned,
    /// Algorithm 2 of Carbone et al. (2015). A process waits only for the barriers on forward
    /// edges. It records the messages on each back edge until the barrier arrives there.
    AlignedCyclic,
    /// The first barrier to arrive overtakes all queued messages, and these messages are recorded.
    /// Supports any graph.
    Unaligned,
    /// Starts aligned, and switches to unaligned after a timeout. Supports any graph.
    AlignedWithTimeout {
        /// The maximum time for which a barrier waits in a queue or blocks its channel. The next
        /// [`Input::Tick`](crate::Input::Tick) then makes the snapshot unaligned.
        timeout: Time,
    },
    /// After saving its state, a process receives no messages until
    /// [`Input::Resume`](crate::Input::Resume). Supports any graph.
    StopTheWorld,
    /// The algorithm of Lai and Yang (1987) with Mattern's counters, which allows channels to
    /// reorder messages. Supports any graph, but channels cannot be closed.
    LaiYang,
}

/// The settings of a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// The snapshot protocol.
    pub protocol: Protocol,
    /// Maximum queue length of an input. Further arrivals are rejected.
    pub queue_max: usize,
    /// Maximum number of snapshots in progress. At the limit, starting a new snapshot declines the
    /// oldest one.
    pub snapshots_max: usize,
    /// The bug to inject, for mutation testing.
    #[cfg(feature = "mutation")]
    pub mutation: Option<Mutation>,
}

impl Options {
    /// Returns the defaults: 1,024 queued messages per input, and 16 snapshots in progress.
    #[must_use]
    pub fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            queue_max: 1_024,
            snapshots_max: 16,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }

    /// The rules that the process follows.
    pub(crate) fn rules(&self) -> impl Rules + use<> {
        #[cfg(feature = "mutation")]
        return self.mutation;
        #[cfg(not(feature = "mutation"))]
        crate::rules::Standard
    }
}

impl Protocol {
    /// Returns whether a barrier blocks its input until the barriers on the other inputs arrive.
    pub(crate) fn is_aligned(self) -> bool {
        matches!(
            self,
            Self::Aligned | Self::AlignedCyclic | Self::AlignedWithTimeout { .. }
        )
    }

    /// Returns whether markers always overtake queued messages.
    pub(crate) fn is_unaligned(self) -> bool {
        matches!(self, Self::Unaligned | Self::StopTheWorld)
    }
}

/// When snapshots are taken and how many are kept.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Schedule {
    /// Time from the start of one snapshot to the start of the next.
    pub interval: Time,
    /// Minimum time from the end of one snapshot to the start of the next.
    pub pause: Time,
    /// The time after which a snapshot is aborted.
    pub timeout: Time,
    /// Maximum number of snapshots in progress.
    pub concurrent: usize,
    /// Number of complete snapshots that are kept, at least 1.
    pub retained: usize,
    /// The bug to inject, for mutation testing.
    #[cfg(feature = "mutation")]
    pub mutation: Option<Mutation>,
}

impl Schedule {
    /// Returns a schedule with one snapshot at a time, a timeout of ten intervals, and two retained
    /// snapshots.
    #[must_use]
    pub fn every(interval: Time) -> Self {
        Self {
            interval,
            pause: 0,
            timeout: interval.saturating_mul(10),
            concurrent: 1,
            retained: 2,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }

    /// The rules that the coordinator and the recovery follow.
    pub(crate) fn rules(&self) -> impl Rules + use<> {
        #[cfg(feature = "mutation")]
        return self.mutation;
        #[cfg(not(feature = "mutation"))]
        crate::rules::Standard
    }
}
