//! A model checker that explores every order of events in a cluster of three, with the production
//! code, within bounds.
//!
//! A timeout can occur at any time. A message can arrive at any later time, any number of times, or
//! never: the network keeps all messages. A write can reach the disk at any later time, and a crash
//! loses any number of the latest unconfirmed ones. After every event the rules of [`State::check`]
//! are checked. States that differ only in data without effect (clocks, random numbers, numbers of
//! writes) count as one, and servers are named in the order in which they first stand for election.
//! Pre-votes and check-quorum are off: they only prevent elections, depending on the clock.

mod rules;
mod server;
mod state;

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::hash::BuildHasherDefault;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, DefaultHasher, Hasher};

use state::Step;
pub use state::{Event, Packet, State};

/// Limits on the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// The highest term for which servers stand for election.
    pub terms: u64,
    /// Number of timeouts without a leader, each of which creates a candidate.
    pub elections: u64,
    /// Number of proposed commands, besides each leader's own entry.
    pub commands: u64,
    /// Number of reads. They need heartbeats.
    pub reads: u64,
    /// Number of leaders' timeouts, each of which sends a heartbeat; with 0, those that begin a
    /// term are lost, too.
    pub heartbeats: u64,
    /// Number of crashes.
    pub crashes: u64,
    /// Writes can reach the disk at any later time, instead of immediately.
    pub late_disks: bool,
    /// The rule that all servers break.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::Mutation>,
}

impl Bounds {
    /// Bounds that allow any elections up to term `terms`, and no other events.
    pub const fn terms(terms: u64) -> Self {
        Self {
            terms,
            elections: u64::MAX,
            commands: 0,
            reads: 0,
            heartbeats: 0,
            crashes: 0,
            late_disks: false,
            #[cfg(feature = "mutation")]
            mutation: None,
        }
    }
}

/// The result of an exploration.
#[derive(Clone, Debug)]
pub struct Explored {
    /// Number of different states that were visited.
    pub states: usize,
    /// Number of events tried.
    pub events: u64,
    /// The length of the longest path without a repeated state.
    pub depth: usize,
    /// Whether all states within the bounds were visited.
    pub complete: bool,
    /// The violated rule, and the events that led there.
    pub violation: Option<(String, Vec<Event>)>,
}

/// Visits every state within `bounds`, up to the first violated rule or `states_max` states.
///
/// Only 64 bits of each state are stored: among 10^8 states, two are confused with a probability of
/// 3 in 10,000.
pub fn explore(bounds: Bounds, states_max: usize) -> Explored {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let start = State::new(bounds);
    let mut seen = HashSet::with_hasher(BuildHasherDefault::<IdentityHasher>::default());
    seen.insert(hasher.hash_one(&start));
    // The effect of an event on a server depends on nothing else, and recurs in many states.
    let mut steps = HashMap::<(u64, u64), Step>::new();
    let mut stack = vec![(start.events().into_iter(), start)];
    let mut path = Vec::new();
    let (mut events, mut depth) = (0, 0);
    let mut violation = None;
    while let Some((next_events, state)) = stack.last_mut() {
        let Some(event) = next_events.next() else {
            stack.pop();
            path.pop();
            continue;
        };
        events += 1;
        let step = steps.entry(state.cause(&event)).or_insert_with(|| {
            let known = state.known(event.server());
            known.step(&event, bounds)
        });
        let Some(next) = state.with(&event, step) else {
            continue;
        };
        if !seen.insert(hasher.hash_one(&next)) {
            continue;
        }
        path.push(event);
        depth = depth.max(path.len());
        if let Err(broken) = next.check() {
            violation = Some((broken, path));
            break;
        }
        if seen.len() >= states_max {
            break;
        }
        stack.push((next.events().into_iter(), next));
    }
    Explored {
        states: seen.len(),
        events,
        depth,
        complete: stack.is_empty(),
        violation,
    }
}

/// A hasher for keys that are hashes already.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only hashes are kept");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
