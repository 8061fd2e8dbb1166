//! The simulated application. An item's route depends only on its value, so every interleaving has
//! the same result.

use std::collections::BTreeSet;
use std::vec;
use std::vec::Vec;

use super::graph::Graph;
use seeded_rng::mix;

/// A message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Item {
    /// The sequence number of this message on its channel, from 0.
    pub number: u64,
    /// The item's payload.
    pub value: u64,
    /// The remaining number of hops.
    pub hops: u8,
}

/// The state of a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Program {
    /// Number of items that a source has emitted.
    pub cursor: u64,
    /// Number of items that were received.
    pub visits: u64,
    /// The sum of the received items' payloads.
    pub digest: u64,
    /// Number of messages sent on each output.
    pub sent: Vec<u64>,
    /// The messages received on each input.
    pub received: Vec<SequenceSet>,
}

/// A set of sequence numbers, stored as a contiguous range from 0 plus individual higher numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SequenceSet {
    below: u64,
    above: BTreeSet<u64>,
}

impl SequenceSet {
    /// Adds a number. Returns whether it is new.
    pub(crate) fn add(&mut self, number: u64) -> bool {
        let new = number >= self.below && self.above.insert(number);
        while self.above.remove(&self.below) {
            self.below += 1;
        }
        new
    }

    /// Returns whether the set consists of exactly the numbers below `end`.
    #[must_use]
    pub(crate) fn is_below(&self, end: u64) -> bool {
        self.below == end && self.above.is_empty()
    }
}

impl Program {
    /// Creates the initial state of `process`.
    #[must_use]
    pub(crate) fn new(graph: &Graph, process: usize) -> Self {
        Self {
            cursor: 0,
            visits: 0,
            digest: 0,
            sent: vec![0; graph.outputs(process).count()],
            received: vec![SequenceSet::default(); graph.inputs(process).count()],
        }
    }

    /// Processes an item. Returns the output channel and the item to forward, or `None` if the
    /// item's route ends here.
    pub(crate) fn visit(&mut self, process: usize, value: u64, hops: u8) -> Option<(usize, Item)> {
        self.visits += 1;
        self.digest = self.digest.wrapping_add(mix(value));
        let (output, value) = route(process, value, hops, self.sent.len())?;
        let number = self.sent[output];
        self.sent[output] += 1;
        let hops = hops - 1;
        Some((
            output,
            Item {
                number,
                value,
                hops,
            },
        ))
    }
}

/// Returns the value that the source `process` emits at position `cursor`.
pub(super) fn item(process: usize, cursor: u64) -> u64 {
    mix(mix(cursor) ^ u64::try_from(process).unwrap_or(u64::MAX))
}

/// Computes the `visits` and `digest` that each process has after a run without failures.
pub(super) fn oracle(graph: &Graph, items: u64, hops: u8) -> Vec<(u64, u64)> {
    let mut programs: Vec<_> = (0..graph.processes)
        .map(|process| Program::new(graph, process))
        .collect();
    for source in 0..graph.processes {
        if !emits(graph, source) {
            continue;
        }
        for cursor in 0..items {
            let (mut at, mut value, mut left) = (source, item(source, cursor), hops);
            while let Some((output, next)) = programs[at].visit(at, value, left) {
                let link = graph.outputs(at).nth(output);
                at = link.map_or(at, |link| graph.links[link].to);
                (value, left) = (next.value, next.hops);
            }
        }
    }
    programs.iter().map(|p| (p.visits, p.digest)).collect()
}

/// Returns whether a process is a source of items.
pub(super) fn emits(graph: &Graph, process: usize) -> bool {
    graph.is_source(process)
}

fn route(process: usize, value: u64, hops: u8, outputs: usize) -> Option<(usize, u64)> {
    if hops == 0 || outputs == 0 {
        return None;
    }
    let value = mix(value.wrapping_add(u64::try_from(process).ok()?));
    let output = value % u64::try_from(outputs).ok()?;
    Some((usize::try_from(output).ok()?, value))
}
