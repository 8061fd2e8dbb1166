//! Every order of events in small systems, with the production code of a node.

use std::collections::{HashMap, VecDeque};

use page_dsm::{Config, Manager, Mutation, Spread};

use crate::world::{Op, Op::*, World, fingerprint};

/// Searches all states breadth first. The error is the shortest path to a violated guarantee.
fn search(start: World) -> Result<usize, String> {
    search_up_to(start, usize::MAX)
}

/// Like `search`, but a small run checks only the first states.
fn sized_search(start: World) -> Result<usize, String> {
    search_up_to(start, test_support::sized(2_000, usize::MAX))
}

fn search_up_to(start: World, states_max: usize) -> Result<usize, String> {
    let mut places = HashMap::from([(fingerprint(&start), 0)]);
    let mut came_from: Vec<Vec<usize>> = vec![Vec::new()];
    let mut done = Vec::new();
    let mut frontier = VecDeque::from([(0, start, Vec::new())]);
    while let Some((here, world, path)) = frontier.pop_front() {
        if here >= states_max {
            return Ok(here);
        }
        if world.is_done() {
            done.push(here);
        }
        for step in world.steps() {
            let mut next = world.clone();
            let mut path = path.clone();
            path.push(step);
            next.apply(step)
                .map_err(|broken| format!("{broken} after {path:?}"))?;
            let fresh = came_from.len();
            let place = *places.entry(fingerprint(&next)).or_insert(fresh);
            if place == fresh {
                came_from.push(Vec::new());
                frontier.push_back((place, next, path));
            }
            came_from[place].push(here);
        }
    }
    // The end must be reachable from every state.
    let mut can_end = vec![false; came_from.len()];
    while let Some(here) = done.pop() {
        if !std::mem::replace(&mut can_end[here], true) {
            done.extend(&came_from[here]);
        }
    }
    let stuck = can_end.iter().filter(|&&can_end| !can_end).count();
    if stuck > 0 {
        return Err(format!("{stuck} of {} states are stuck", can_end.len()));
    }
    Ok(can_end.len())
}

fn config(manager: Manager, nodes: u8, pages: u32) -> Config {
    Config {
        manager,
        hold: 1,
        ..Config::new(nodes, pages)
    }
}

const MANAGERS: [Manager; 2] = [
    Manager::Fixed(Spread::Hashed),
    Manager::Dynamic(Spread::Hashed),
];

#[track_caller]
fn holds(nodes: u8, pages: u32, programs: &[&[Op]], crashes: u8) {
    for manager in MANAGERS {
        let begun = std::time::Instant::now();
        let world = World::new(&config(manager, nodes, pages), programs, crashes);
        let ordered = sized_search(world.clone().in_order())
            .unwrap_or_else(|broken| panic!("{manager:?}, in order: {broken}"));
        let states = sized_search(world).unwrap_or_else(|broken| panic!("{manager:?}: {broken}"));
        eprintln!(
            "{manager:?} {programs:?} {crashes}: {states} states, {ordered} in order, {:?}",
            begun.elapsed()
        );
    }
}

#[test]
fn two_nodes_one_page() {
    holds(
        2,
        1,
        &[
            &[Write(0), Read(0), Write(0)],
            &[Write(0), Read(0), Write(0)],
        ],
        0,
    );
}

#[test]
fn two_nodes_two_pages() {
    holds(
        2,
        2,
        &[
            &[Write(0), Read(1), Write(1)],
            &[Write(1), Read(0), Write(0)],
        ],
        0,
    );
}

#[test]
fn three_nodes_one_page() {
    holds(
        3,
        1,
        &[&[Write(0)], &[Write(0), Read(0)], &[Read(0), Write(0)]],
        0,
    );
}

#[test]
fn three_nodes_two_pages() {
    holds(3, 2, &[&[Write(0)], &[Write(1), Read(0)], &[Read(1)]], 0);
}

#[test]
fn a_crash_at_any_moment() {
    holds(2, 1, &[&[Write(0), Read(0)], &[Write(0), Read(0)]], 1);
    holds(3, 1, &[&[Write(0)], &[Write(0)], &[Read(0)]], 1);
    holds(3, 2, &[&[Write(0)], &[Write(1)], &[]], 1);
}

#[test]
fn copies_outlive_their_owner() {
    let programs: [&[&[Op]]; 3] = [
        &[&[Write(0), Write(1)], &[Read(1), Read(0)]],
        &[&[Write(0), Write(0)], &[Read(0)], &[]],
        &[&[Write(0), Write(1)], &[Read(1), Read(0)], &[]],
    ];
    for programs in programs {
        for manager in MANAGERS {
            let nodes = u8::try_from(programs.len()).unwrap();
            let mut config = config(manager, nodes, 2);
            config.copies = 2;
            let mut world = World::new(&config, programs, 1);
            world.may_lose = false;
            sized_search(world.clone().in_order())
                .unwrap_or_else(|broken| panic!("{manager:?}, in order: {broken}"));
            let states =
                sized_search(world).unwrap_or_else(|broken| panic!("{manager:?}: {broken}"));
            eprintln!("{manager:?} {programs:?}, copies: {states} states");
        }
    }
}

#[test]
fn nodes_leave() {
    holds(2, 1, &[&[Write(0), Leave], &[Write(0), Leave]], 0);
    holds(3, 1, &[&[Write(0), Leave], &[Leave], &[Read(0)]], 0);
    holds(2, 1, &[&[Write(0), Leave], &[Write(0), Read(0)]], 0);
    holds(3, 1, &[&[Write(0), Leave], &[Read(0)], &[Write(0)]], 0);
}

/// Nodes that rely on order reject messages that overtake others.
#[test]
fn fifo_violation_is_detected() {
    let program: &[Op] = &[Write(0), Read(0)];
    let mut world = World::new(&config(MANAGERS[0], 2, 1), &[program; 2], 0).in_order();
    world.is_ordered = false;
    let broken = search(world).expect_err("nothing is found");
    assert!(
        broken.starts_with("1: node 0 sent page 0 without a request"),
        "{broken}"
    );
}

#[test]
fn each_planted_bug_is_found() {
    let programs: [&[Op]; 3] = [
        &[Write(0), Write(0)],
        &[Read(0), Write(0)],
        &[Read(0), Read(0)],
    ];
    for (mutation, crashes, wanted) in [
        (
            Mutation::NoConfirmation,
            0,
            "page 0 has 1 writers and 2 users",
        ),
        (
            Mutation::NoAcknowledgement,
            0,
            "page 0 has 1 writers and 3 users",
        ),
        (
            Mutation::TrustOldCopies,
            1,
            "node 1 reads 0 in page 0, not 1",
        ),
    ] {
        let mut config = config(MANAGERS[0], 3, 1);
        config.mutation = Some(mutation);
        let mut world = World::new(&config, &programs, crashes);
        world.drops_errors = true;
        let broken = search(world).expect_err("nothing is found");
        assert!(broken.starts_with(wanted), "{mutation:?}: {broken}");
    }
}
