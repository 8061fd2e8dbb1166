//! Explains a register counterexample as a cycle of operations, each of which must precede the
//! next.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::fmt;
use std::hash::Hash;
use std::iter::successors;

use crate::{Counterexample, History, Operation, Register, RegisterInput, RegisterOutput};

/// Why one operation must come before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Because {
    /// The first operation returned before the second was invoked.
    Ended,
    /// The second operation read the value that the first one wrote.
    Read,
    /// The first operation read a value that the second one replaced.
    Replaced,
    /// The second operation's value was still read after the first operation, so the first cannot
    /// have overwritten it and must come earlier.
    Overwritten,
}

impl fmt::Display for Because {
    /// Writes the phrase that links the two operations in a sentence, such as "was read by".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ended => "ended before",
            Self::Read => "was read by",
            Self::Replaced => "read what was replaced by",
            Self::Overwritten => "was overwritten by",
        })
    }
}

/// One operation of a cycle, which must come before the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Link {
    /// The operation's index in the history.
    pub operation: usize,
    /// Why this operation must precede the next. The last link leads to the first.
    pub because: Because,
}

/// Describes a cycle in one sentence. `name` labels an operation by its index.
pub fn cycle_in_words(cycle: &[Link], name: impl Fn(usize) -> String) -> String {
    let mut sentence = cycle
        .first()
        .map_or_else(String::new, |link| name(link.operation));
    let others = cycle.iter().cycle().skip(1);
    for (place, (link, next)) in cycle.iter().zip(others).enumerate() {
        let which = if place == 0 { "" } else { ", which" };
        sentence += &format!("{which} {} {}", link.because, name(next.operation));
    }
    sentence
}

type RegisterOp<V> = Operation<RegisterInput<V>, RegisterOutput<V>>;

impl Counterexample {
    /// Explains a register counterexample as the shortest cycle of must-precede constraints.
    ///
    /// Returns `None` if a value was read but never written, if two operations write the same
    /// value, if the contradiction depends on a failed compare-and-set, or beyond 256 operations.
    ///
    /// # Panics
    ///
    /// If `history` is not the one that was checked.
    pub fn cycle<V: Clone + Eq + Hash>(
        &self,
        register: &Register<V>,
        history: &History<RegisterInput<V>, RegisterOutput<V>>,
    ) -> Option<Vec<Link>> {
        let all = history.operations();
        let seen: HashSet<_> = self
            .answered
            .iter()
            .filter_map(|&index| observed_value(&all[index])?)
            .collect();
        // Add the writers of all observed values, because the counterexample omits a writer that
        // was invoked after the read.
        let wrote =
            |index: &usize| written_value(&all[*index]).is_some_and(|value| seen.contains(value));
        let mut unanswered: BTreeSet<_> = (0..all.len()).filter(wrote).collect();
        unanswered.extend(&self.unanswered);
        for answered in &self.answered {
            unanswered.remove(answered);
        }
        if self.answered.len() + unanswered.len() > OPERATIONS_MAX {
            return None;
        }
        let weaker = Self {
            unanswered: unanswered.into_iter().collect(),
            ..self.clone()
        };
        let indexes: Vec<_> = weaker.answered.iter().chain(&weaker.unanswered).collect();
        let weaker = weaker.history(history);
        let mut order = PrecedenceGraph::new(register, weaker.operations())?;
        while !order.has_cycle() {
            if !order.infer_edges() {
                return None;
            }
        }
        let cycle = order.shortest_cycle().into_iter();
        let links = cycle.map(|(place, because)| Link {
            operation: *indexes[place],
            because,
        });
        Some(links.collect())
    }
}

/// The must-precede relation between operations.
struct PrecedenceGraph {
    /// The writer of the value that each operation read; `Some(None)` for the initial value.
    sources: Vec<Option<Option<usize>>>,
    /// The writes that certainly took effect.
    writers: Vec<usize>,
    /// The direct edges, indexed as `[before][after]`.
    edges: Vec<Vec<Option<Because>>>,
    /// The transitive closure of the edges.
    reaches: Vec<Vec<bool>>,
}

impl PrecedenceGraph {
    fn new<V: Eq>(register: &Register<V>, operations: &[RegisterOp<V>]) -> Option<Self> {
        let count = operations.len();
        let wrote = |value: &V| {
            let mut writers =
                (0..count).filter(|&place| written_value(&operations[place]) == Some(value));
            match (writers.next(), writers.next()) {
                (writer, None) => Some(writer),
                _ => None,
            }
        };
        let mut sources = vec![None; count];
        for (place, (source, operation)) in sources.iter_mut().zip(operations).enumerate() {
            if let Some(value) = observed_value(operation) {
                let writer = value.map_or(Some(None), wrote)?;
                let is_first = value == register.initial.as_ref();
                if writer.is_some() == is_first || writer == Some(place) {
                    return None;
                }
                *source = Some(writer);
            }
        }
        let happened = |place: &usize| {
            let was_read = sources.contains(&Some(Some(*place)));
            written_value(&operations[*place]).is_some()
                && (was_read || operations[*place].response.is_some())
        };
        let mut order = Self {
            writers: (0..count).filter(happened).collect(),
            sources,
            edges: vec![vec![None; count]; count],
            reaches: Vec::new(),
        };
        for before in 0..count {
            for after in 0..count {
                let ended = operations[before].returned();
                if order.sources[after] == Some(Some(before)) {
                    order.edges[before][after] = Some(Because::Read);
                } else if ended.is_some_and(|ended| ended < operations[after].invoked) {
                    order.edges[before][after] = Some(Because::Ended);
                }
            }
        }
        order.compute_closure();
        Some(order)
    }

    fn compute_closure(&mut self) {
        let is_known = |row: &Vec<Option<Because>>| row.iter().map(Option::is_some).collect();
        self.reaches = self.edges.iter().map(is_known).collect();
        for through in 0..self.reaches.len() {
            let onwards = self.reaches[through].clone();
            for row in self.reaches.iter_mut().filter(|row| row[through]) {
                for (there, onwards) in row.iter_mut().zip(&onwards) {
                    *there |= onwards;
                }
            }
        }
    }

    fn has_cycle(&self) -> bool {
        (0..self.reaches.len()).any(|place| self.reaches[place][place])
    }

    /// Infers edges from the rule that any other write must precede a read's source or follow the
    /// read. Returns whether an edge was added.
    fn infer_edges(&mut self) -> bool {
        let mut is_new = false;
        for (reader, source) in self.sources.iter().enumerate() {
            let Some(source) = *source else { continue };
            for &other in self.writers.iter().filter(|&&other| other != reader) {
                if source == Some(other) {
                    continue;
                }
                let comes_later = source.is_none_or(|source| self.reaches[source][other]);
                let mut learn = |before: usize, after: usize, because| {
                    let edges = &mut self.edges[before][after];
                    is_new |= edges.is_none();
                    edges.get_or_insert(because);
                };
                if comes_later {
                    learn(reader, other, Because::Replaced);
                } else if let Some(source) = source.filter(|_| self.reaches[other][reader]) {
                    learn(other, source, Because::Overwritten);
                }
            }
        }
        self.compute_closure();
        is_new
    }

    /// The shortest cycle, as operations with the reason for their outgoing edge.
    fn shortest_cycle(&self) -> Vec<(usize, Because)> {
        let all = (0..self.edges.len()).filter(|&place| self.reaches[place][place]);
        let cycles = all.map(|place| self.cycle_through(place));
        cycles.min_by_key(Vec::len).unwrap_or_default()
    }

    /// The shortest cycle through `start`, by breadth-first search.
    fn cycle_through(&self, start: usize) -> Vec<(usize, Because)> {
        let mut before = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(place) = queue.pop_front().filter(|_| before[start].is_none()) {
            for (next, because) in self.edges[place].iter().enumerate() {
                if let Some(because) = *because
                    && before[next].is_none()
                {
                    before[next] = Some((place, because));
                    queue.push_back(next);
                }
            }
        }
        let back = successors(before[start], |&(place, _)| {
            before[place].filter(|_| place != start)
        });
        let mut way: Vec<_> = back.collect();
        way.reverse();
        way
    }
}

/// The register value that an operation observed, if any.
fn observed_value<V>(operation: &RegisterOp<V>) -> Option<Option<&V>> {
    match (&operation.input, operation.output()) {
        (RegisterInput::Read, Some(RegisterOutput::Value(value))) => Some(value.as_ref()),
        (RegisterInput::CompareAndSet { expected, .. }, Some(RegisterOutput::Swapped(true))) => {
            Some(Some(expected))
        }
        _ => None,
    }
}

/// The value that an operation writes if it takes effect.
fn written_value<V>(operation: &RegisterOp<V>) -> Option<&V> {
    match (&operation.input, operation.output()) {
        (RegisterInput::Write(value), _) => Some(value),
        (_, Some(RegisterOutput::Swapped(false))) | (RegisterInput::Read, _) => None,
        (RegisterInput::CompareAndSet { new, .. }, _) => Some(new),
    }
}

/// The maximum number of operations in which to look for a cycle. It bounds the cubic cost of the
/// transitive closure; larger counterexamples would be unreadable anyway.
const OPERATIONS_MAX: usize = 256;
