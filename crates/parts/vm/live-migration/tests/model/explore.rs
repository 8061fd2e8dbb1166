//! Breadth-first search of the model's state space.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use super::world::World;

/// Statistics from exploring the state space.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) states: usize,
    /// Number of final states in which the guest is at the destination with all its memory.
    pub(crate) moved: usize,
    /// Number of final states in which the guest stays at the source.
    pub(crate) stayed: usize,
}

/// Visits every reachable state, and checks two properties: the state is consistent, and it can
/// lead to a state in which the guest runs permanently.
///
/// States are identified by their hash: with a hundred thousand states, a collision occurs once in
/// four billion searches.
pub(crate) fn explore(start: World) -> Found {
    let hasher = RandomState::new();
    let mut numbers = HashMap::from([(hasher.hash_one(&start), 0)]);
    // For each state: its predecessor, and the index of the transition that first reached it.
    let mut from = vec![(0, 0)];
    let mut before: Vec<Vec<usize>> = vec![vec![]];
    let mut queue = VecDeque::from([(0, start.clone())]);
    let mut found = Found::default();
    let mut good = Vec::new();
    let mut lost = Vec::new();
    while let Some((number, world)) = queue.pop_front() {
        if let Err(error) = world.check() {
            panic!("{error}\n{}", path(start, &from, number));
        }
        found.moved += usize::from(world.has_moved());
        found.stayed += usize::from(world.ended_at_source());
        if world.has_moved() || world.ended_at_source() {
            good.push(number);
        } else if world.is_lost() {
            lost.push(number);
        }
        for (change, (_, next)) in world.next(false).into_iter().enumerate() {
            let fresh = before.len();
            let known = *numbers.entry(hasher.hash_one(&next)).or_insert(fresh);
            if known == fresh {
                from.push((number, change));
                before.push(vec![]);
                queue.push_back((fresh, next));
            }
            before[known].push(number);
        }
    }
    found.states = before.len();
    // Check liveness by searching backwards from the states in which the guest runs permanently or
    // is lost. Every state must be reached.
    let mut fine = vec![false; before.len()];
    let mut stack = [good, lost].concat();
    while let Some(number) = stack.pop() {
        if !std::mem::replace(&mut fine[number], true) {
            stack.extend(&before[number]);
        }
    }
    if let Some(stuck) = fine.iter().position(|fine| !fine) {
        panic!("the guest never runs again\n{}", path(start, &from, stuck));
    }
    found
}

/// Returns the names of the transitions from `start` to the state with this number.
fn path(start: World, from: &[(usize, usize)], mut number: usize) -> String {
    let mut changes = Vec::new();
    while number != 0 {
        changes.push(from[number].1);
        number = from[number].0;
    }
    let mut world = start;
    let mut names = Vec::new();
    for change in changes.into_iter().rev() {
        let (name, next) = world.next(true).swap_remove(change);
        names.push(name);
        world = next;
    }
    names.join("\n")
}
