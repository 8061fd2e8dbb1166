//! Detects that no message is in flight, using Mattern's four-counter method.

use serde::{Deserialize, Serialize};

/// Number of messages that one or more processes have sent to channels, and received from them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MessageCounts {
    pub(super) sent: u64,
    pub(super) received: u64,
}

/// Mattern's four-counter termination detection.
///
/// Each round sums the sent and received counts of all processes. No message is in flight if two
/// consecutive rounds give the same sums, and sent equals received. One round is not enough,
/// because the processes are sampled at different times.
#[derive(Debug, Default)]
pub(super) struct Termination {
    round: u64,
    /// The number of processes that have not replied in this round.
    missing: usize,
    /// The sum of the message counts reported in this round; `None` if a process was busy.
    sum: Option<MessageCounts>,
    /// The previous round's `sum`, or `None` unless its sent and received counts were equal.
    before: Option<MessageCounts>,
    reached: bool,
}

impl Termination {
    /// Starts a round and returns its number, which each reply must carry. Returns `None` if a
    /// round is already in progress.
    pub(super) fn start_round(&mut self, processes: usize) -> Option<u64> {
        (self.missing == 0).then(|| {
            self.round += 1;
            self.missing = processes;
            self.sum = Some(MessageCounts::default());
            self.round
        })
    }

    /// Records a process's reply. `counts` is `None` if the process is busy.
    pub(super) fn record_reply(&mut self, round: u64, counts: Option<MessageCounts>) {
        if round != self.round || self.missing == 0 {
            return;
        }
        self.missing -= 1;
        self.sum = self.sum.zip(counts).map(|(sum, more)| MessageCounts {
            sent: sum.sent.saturating_add(more.sent),
            received: sum.received.saturating_add(more.received),
        });
        if self.missing == 0 {
            let balanced = self.sum.filter(|sum| sum.sent == sum.received);
            self.reached = balanced.is_some() && balanced == self.before;
            self.before = balanced;
        }
    }

    /// Returns whether no message was in flight in the last two rounds.
    pub(super) fn is_terminated(&self) -> bool {
        self.reached
    }

    /// Restarts detection, and ignores any outstanding replies. Call this after activity that the
    /// message counts do not reflect.
    pub(super) fn restart(&mut self) {
        *self = Self {
            round: self.round + 1,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PROCESSES: usize = 3;

    /// A model in which each received message triggers up to two more.
    #[derive(Default)]
    struct Network {
        counts: [MessageCounts; PROCESSES],
        /// For each in-flight message, its receiver and the number of further hops that it may
        /// trigger.
        in_flight: Vec<(usize, u8)>,
    }

    impl Network {
        fn send(&mut self, from: usize, to: usize, more: u8) {
            self.counts[from].sent += 1;
            self.in_flight.push((to, more));
        }

        fn receive(&mut self, which: usize) {
            let (at, more) = self.in_flight.swap_remove(which % self.in_flight.len());
            self.counts[at].received += 1;
            if more > 0 {
                self.send(at, (at + which) % PROCESSES, more - 1);
                self.send(at, (at + 1) % PROCESSES, more - 1);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn termination_is_detected_only_when_no_message_is_in_flight(
            first in prop::collection::vec((0..PROCESSES, 0..PROCESSES, 0..5u8), 0..3),
            steps in prop::collection::vec((any::<bool>(), 0..9usize), 0..200),
        ) {
            let (mut network, mut termination) = (Network::default(), Termination::default());
            for (from, to, more) in first {
                network.send(from, to, more);
            }
            // The processes that have not replied in the current round yet.
            let mut asked: Vec<usize> = Vec::new();
            let mut ask = |network: &Network, termination: &mut Termination, which: usize| {
                if termination.start_round(PROCESSES).is_some() {
                    asked = (0..PROCESSES).collect();
                }
                let process = asked.swap_remove(which % asked.len());
                termination.record_reply(termination.round, Some(network.counts[process]));
            };
            for (moves, which) in steps {
                if moves && !network.in_flight.is_empty() {
                    network.receive(which);
                } else {
                    ask(&network, &mut termination, which);
                }
                prop_assert!(!termination.is_terminated() || network.in_flight.is_empty());
            }
            while !network.in_flight.is_empty() {
                network.receive(0);
            }
            // Detection may take the rest of the current round plus two full rounds, so request
            // three rounds of replies.
            (0..3 * PROCESSES).for_each(|_| ask(&network, &mut termination, 0));
            prop_assert!(termination.is_terminated());
        }
    }

    #[test]
    fn termination_is_not_detected_from_busy_or_stale_replies() {
        let mut termination = Termination::default();
        let mut round = |counts: [Option<MessageCounts>; 2]| {
            let round = termination.start_round(2).expect("the last one is over");
            termination.record_reply(round - 1, counts[0]);
            for counts in counts {
                termination.record_reply(round, counts);
            }
            termination.is_terminated()
        };
        let balanced = Some(MessageCounts {
            sent: 3,
            received: 3,
        });
        assert!(!round([balanced, balanced]));
        assert!(!round([balanced, None]));
        assert!(!round([balanced, balanced]));
        assert!(round([balanced, balanced]));
        termination.restart();
        assert!(!termination.is_terminated());
    }
}
