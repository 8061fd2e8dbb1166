//! Fault schedules: parsed from text, printed, or generated from a seed.

use std::fmt;
use std::str::FromStr;

use machine::cluster::virtual_lan::{Effect, Fault, Lan, Links, SplitMix64};

use crate::error::{Error, ParseError, Result};

/// The faults of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule(pub Vec<ScheduledFault>);

/// One fault, with its target and its time span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduledFault {
    /// A fault of network links.
    Network(Fault),
    /// A fault of nodes.
    Node {
        /// The effect on each node.
        kind: NodeFault,
        /// The affected nodes and the time span. They are stored as a network fault, whose effect
        /// is ignored.
        scope: Fault,
    },
}

/// A fault of a node itself, not of its network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeFault {
    /// The node stops executing, while its clock advances.
    Pause,
    /// The node and its clock both stop.
    Suspend,
    /// The node loses power, and boots again when the fault ends.
    Kill,
    /// The node's clock jumps by this many seconds.
    Clock(i64),
}

impl FromStr for ScheduledFault {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = |reason: &str| ParseError::new(format!("{text:?}: {reason}"));
        let (first, rest) = split_first_word(text);
        let first = first.to_ascii_lowercase();
        let (kind, rest) = match &*first {
            "pause" => (NodeFault::Pause, rest.to_owned()),
            "suspend" => (NodeFault::Suspend, rest.to_owned()),
            "kill" => (NodeFault::Kill, rest.to_owned()),
            "clock" => {
                let (machines, rest) = split_first_word(rest);
                let (seconds, rest) = split_first_word(rest);
                let seconds = seconds.parse().map_err(|error| {
                    invalid(&format!(
                        "say by how many seconds, as in `clock n1 -5 @3`: {error}"
                    ))
                })?;
                (NodeFault::Clock(seconds), format!("{machines} {rest}"))
            }
            "cut" | "hold" | "lose" | "delay" => {
                let fault = text.parse().map(Self::Network);
                return fault.map_err(|error| ParseError::new(error.to_string()));
            }
            _ => {
                return Err(invalid(
                    "it begins with cut, hold, lose, delay, pause, suspend, kill or clock",
                ));
            }
        };
        // The duration is optional for kills and clock jumps, and defaults to zero.
        let no_time = match kind {
            NodeFault::Kill | NodeFault::Clock(_) if !rest.contains('+') => "+0",
            _ => "",
        };
        let scope = format!("cut {rest}{no_time}").parse::<Fault>();
        let scope = scope.map_err(|error| invalid(&error.to_string()))?;
        if !matches!(scope.links, Links::Around(_)) {
            return Err(invalid(&format!(
                "say which machines, as in `{first} n0,n2 @12+8`"
            )));
        }
        Ok(Self::Node { kind, scope })
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.scope().to_string();
        let mut words = text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        // Prefix each port with `n` in the link list, which is the second-to-last word.
        let links = words.len() - 2;
        words[links] = words[links]
            .split_inclusive([',', '>'])
            .map(|port| format!("n{port}"))
            .collect();
        if let Self::Node { kind, .. } = self {
            let name = match kind {
                NodeFault::Pause => "pause",
                NodeFault::Suspend => "suspend",
                NodeFault::Kill => "kill",
                NodeFault::Clock(seconds) => {
                    words[links] += &format!(" {seconds:+}");
                    "clock"
                }
            };
            name.clone_into(&mut words[0]);
        }
        f.write_str(&words.join(" "))
    }
}

fn split_first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

impl ScheduledFault {
    /// The fault's target and time span.
    pub fn scope(&self) -> &Fault {
        match self {
            Self::Network(fault) => fault,
            Self::Node { scope, .. } => scope,
        }
    }

    fn scope_mut(&mut self) -> &mut Fault {
        match self {
            Self::Network(fault) => fault,
            Self::Node { scope, .. } => scope,
        }
    }

    /// Returns the fault with half its duration, unless that is below 0.1 s.
    pub(crate) fn with_half_duration(&self) -> Option<Self> {
        let mut half = self.clone();
        let during = &mut half.scope_mut().during;
        let length = (during.end - during.start) / 2 / TENTH_SECOND * TENTH_SECOND;
        during.end = during.start + length;
        (length > 0).then_some(half)
    }
}

impl Schedule {
    /// Parses faults separated by `;` or newlines, such as `cut n0,n1 @12+8; kill n2 @15.3`.
    ///
    /// # Errors
    ///
    /// Describes the first malformed fault.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let parts = text.split([';', '\n']).map(str::trim);
        let parts = parts.filter(|part| !part.is_empty());
        parts.map(str::parse).collect::<Result<_, _>>().map(Self)
    }

    /// Checks the schedule against a network, without the cost of booting a cluster.
    ///
    /// # Errors
    ///
    /// If a fault names a node for which `lan` has no port.
    pub fn check(&self, lan: &Lan) -> Result<()> {
        let mut lan = lan.clone();
        self.0.iter().try_for_each(|scheduled| {
            let added = lan.add_fault(scheduled.scope().clone());
            added.map_err(|source| Error::NoSuchNode {
                fault: scheduled.to_string(),
                source,
            })
        })
    }

    /// Generates one to three faults for a run of `length` nanoseconds. They do not overlap, so
    /// only one node is affected at a time, and the last third is left for recovery. Set `may_kill`
    /// only if the nodes have disks.
    pub fn random(seed: u64, nodes: usize, length: u64, may_kill: bool) -> Self {
        let mut rng = SplitMix64::of([seed, SEED_SALT]);
        let count = 1 + rng.below(3);
        let span = length * 2 / 3 / TENTH_SECOND / count;
        let one = |index| {
            let node = usize::try_from(rng.below(nodes as u64)).expect("a machine's number");
            let start = index * span + rng.below(span / 4);
            let end = start + span / 4 + rng.below(span / 2);
            let scope = Fault {
                effect: Effect::Cut,
                links: Links::Around([node].into()),
                during: start * TENTH_SECOND..end * TENTH_SECOND,
            };
            let kind = match rng.below(8) {
                0 | 1 => NodeFault::Pause,
                2..=5 if may_kill => NodeFault::Kill,
                _ => return ScheduledFault::Network(scope),
            };
            ScheduledFault::Node { kind, scope }
        };
        Self((0..count).map(one).collect())
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<_> = self.0.iter().map(ScheduledFault::to_string).collect();
        f.write_str(&faults.join("; "))
    }
}

/// A constant that is mixed into the seed. With this value, seed 7 partitions n0, the initial
/// master of Redis.
const SEED_SALT: u64 = 12;
/// Generated times are multiples of 0.1 s, which keeps schedules readable.
const TENTH_SECOND: u64 = 100_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// This seed must keep producing the schedule that the README of `examples/cluster` shows.
    #[test]
    fn seed_shown_in_readme_still_gives_the_same_fault_schedule() {
        let schedule = Schedule::random(7, 3, 15_000_000_000, false);
        assert_eq!(schedule.to_string(), "cut n0 @1.1+5.7");
    }

    #[test]
    fn schedule_round_trips_through_text() {
        let text = "cut n0,n3 @12+8; pause n1 @5+3; kill n2 @15.3+0; cut n0>n1 @1+1; clock n1,n2 -5 @3+0; suspend n0 @2+1";
        let schedule = Schedule::parse(text).unwrap();
        assert_eq!(schedule.to_string(), text);
        assert_eq!(Schedule::parse("KILL 2 @15.3").unwrap().0, schedule.0[2..3]);
        let clock = Schedule::parse("clock 1,2 -5 @3").unwrap();
        assert_eq!(clock.0, schedule.0[4..5]);
        for seed in 0..200 {
            let drawn = Schedule::random(seed, 3, 20_000_000_000, seed % 2 == 0);
            assert_eq!(Schedule::parse(&drawn.to_string()).unwrap(), drawn);
            for scheduled in drawn.0 {
                let during = &scheduled.scope().during;
                assert!(
                    during.start < during.end && during.end <= 13_400_000_000,
                    "{scheduled}"
                );
            }
        }
        for (text, reason) in [
            ("stop 0 @1+1", "begins with cut"),
            ("pause 0 @1", "expected a duration"),
            ("kill 0>1 @1", "which machines"),
            ("kill @1", "ports are numbers"),
            ("clock n1 @1", "by how many seconds"),
        ] {
            let error = Schedule::parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
