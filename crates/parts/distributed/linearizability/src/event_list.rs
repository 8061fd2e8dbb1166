//! A partition's invocations and returns as a doubly linked list, with reversible removal.

use crate::Model;
use crate::state_space::Entry;

/// An event of the entry with the given index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Invocation(usize),
    Return(usize),
}

/// The events of all entries not yet removed (lifted), in order of time; an invocation comes before
/// a return at the same time.
#[derive(Clone, Debug)]
pub(crate) struct EventList {
    nodes: Vec<Node>,
    /// Each node's successor. An extra sentinel node is both head and tail.
    after: Vec<usize>,
    before: Vec<usize>,
    /// Each entry's invocation node.
    invocation: Vec<usize>,
    returning: Vec<Option<usize>>,
}

impl EventList {
    pub(crate) fn new<M: Model>(entries: &[Entry<'_, M>]) -> Self {
        let nodes = sorted_events(entries);
        let count = nodes.len();
        let mut invocation = vec![0; entries.len()];
        let mut returning = vec![None; entries.len()];
        for (position, node) in nodes.iter().enumerate() {
            match *node {
                Node::Invocation(op) => invocation[op] = position,
                Node::Return(op) => returning[op] = Some(position),
            }
        }
        Self {
            after: (1..=count).chain([0]).collect(),
            before: [count].into_iter().chain(0..count).collect(),
            nodes,
            invocation,
            returning,
        }
    }

    /// The first node, or [`end`](Self::end).
    pub(crate) fn first(&self) -> usize {
        self.after[self.end()]
    }

    pub(crate) fn end(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn next_position(&self, position: usize) -> usize {
        self.after[position]
    }

    /// The entry invoked at `position`; `None` at a return and at the end.
    pub(crate) fn invoked_at(&self, position: usize) -> Option<usize> {
        match self.nodes.get(position) {
            Some(&Node::Invocation(op)) => Some(op),
            _ => None,
        }
    }

    /// Removes the invocation and the return of `op` from the list.
    pub(crate) fn lift(&mut self, op: usize) {
        self.unlink(self.invocation[op]);
        if let Some(returning) = self.returning[op] {
            self.unlink(returning);
        }
    }

    /// Undoes [`lift`](Self::lift). Calls must be in LIFO order.
    pub(crate) fn put_back(&mut self, op: usize) {
        if let Some(returning) = self.returning[op] {
            self.link(returning);
        }
        self.link(self.invocation[op]);
    }

    fn unlink(&mut self, position: usize) {
        let (before, after) = (self.before[position], self.after[position]);
        self.after[before] = after;
        self.before[after] = before;
    }

    fn link(&mut self, position: usize) {
        let (before, after) = (self.before[position], self.after[position]);
        self.after[before] = position;
        self.before[after] = position;
    }
}

/// All events in order of time.
pub(crate) fn sorted_events<M: Model>(entries: &[Entry<'_, M>]) -> Vec<Node> {
    let mut events = Vec::with_capacity(2 * entries.len());
    for (op, entry) in entries.iter().enumerate() {
        events.push((entry.invoked, false, Node::Invocation(op)));
        events.extend(entry.returned.map(|time| (time, true, Node::Return(op))));
    }
    events.sort_by_key(|&(time, is_return, _)| (time, is_return));
    events.into_iter().map(|(_, _, node)| node).collect()
}
