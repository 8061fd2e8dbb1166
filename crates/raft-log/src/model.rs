//! A bounded model checker. It runs the production code in a small cluster, and explores every
//! order of events. [`Bounds`] describe three voters, and a [`Scope`] adds membership changes and
//! snapshots.
//!
//! A timeout can occur at any time. The network keeps every message, so a message can arrive at any
//! later time, any number of times, or never. A write can reach the disk at any later time, and a
//! crash can lose any suffix of the unconfirmed writes. [`State::check`] runs after every event.
//!
//! States are considered equal if they differ only in clocks, random number generators or write
//! tickets. Without membership changes, servers are numbered in the order in which they first stand
//! for election. Pre-vote and check-quorum are disabled, because their only effect is to prevent
//! some elections, depending on the clock.
//!
//! ```
//! use raft_log::model::{Bounds, State, explore};
//!
//! let result = explore(State::new(Bounds::terms(1)), 1_000);
//! assert!(result.violation.is_none());
//! ```

mod event;
mod machine;
mod rules;
mod scope;
mod server;
mod state;

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::hash::BuildHasherDefault;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher};

pub use event::{Event, Packet};
pub use scope::Scope;
pub use state::State;
use state::Step;

/// Limits on how often each kind of event may occur in one execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Bounds {
    /// The highest term for which servers stand for election.
    pub terms: u64,
    /// Number of election timeouts. Each timeout makes a server a candidate.
    pub elections: u64,
    /// Number of client commands. The entry that each new leader appends does not count.
    pub commands: u64,
    /// Number of reads. A read can complete only if `heartbeats` is not 0.
    pub reads: u64,
    /// Number of heartbeat timeouts. If this is 0, even a new leader's first heartbeat is dropped.
    pub heartbeats: u64,
    /// Number of crashes.
    pub crashes: u64,
    /// Whether writes can reach the disk at any later time, instead of immediately.
    pub late_disks: bool,
    /// The bug to inject into all servers.
    #[cfg(feature = "mutation")]
    pub mutation: Option<crate::mutation::Mutation>,
}

impl Bounds {
    /// Returns bounds that allow any number of elections up to term `terms`, but no commands,
    /// reads, heartbeats or crashes.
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
pub struct Exploration {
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

/// Visits every state that can follow `start` within its [`Scope`]. Stops early at the first
/// violated rule, or after `states_max` states.
///
/// Only a 64-bit hash of each state is stored. With 10^8 states, the probability of a collision is
/// 3 in 10,000.
pub fn explore(start: State, states_max: usize) -> Exploration {
    if let Err(rule) = start.check() {
        return Exploration {
            states: 1,
            events: 0,
            depth: 0,
            complete: false,
            violation: Some((rule, Vec::new())),
        };
    }
    let bounds = start.scope.bounds;
    let mut seen = HashSet::with_hasher(BuildHasherDefault::<IdentityHasher>::default());
    seen.insert(hash(&start));
    // Memoize transitions: the result depends only on the server's state and the event.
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
        let step = steps.entry(state.step_key(&event)).or_insert_with(|| {
            let hashed = state.hashed_server(event.server());
            hashed.step(&event, bounds)
        });
        let Some(next) = state.apply_step(&event, step) else {
            continue;
        };
        if !seen.insert(hash(&next)) {
            continue;
        }
        path.push(event);
        depth = depth.max(path.len());
        if let Err(rule) = next.check() {
            violation = Some((rule, path));
            break;
        }
        if seen.len() >= states_max {
            break;
        }
        stack.push((next.events().into_iter(), next));
    }
    Exploration {
        states: seen.len(),
        events,
        depth,
        complete: stack.is_empty(),
        violation,
    }
}

fn hash(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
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
