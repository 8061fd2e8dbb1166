//! Model checking: explores all interleavings in small systems, with the real `Node`.

use std::collections::{HashMap, VecDeque};

use page_dsm::{Config, Manager, Mutation, Placement};

use crate::world::{Op, Op::*, World, fingerprint};

/// Searches all states breadth first, and returns their number. If an invariant is violated, the
/// error gives the shortest path to the violation.
fn search(start: World) -> Result<usize, String> {
    search_up_to(start, usize::MAX)
}

/// Searches the states breadth first like `search`, but stops after 2,000 states when the tests run
/// in their small configuration.
fn sized_search(start: World) -> Result<usize, String> {
    search_up_to(start, test_support::sized(2_000, usize::MAX))
}

fn search_up_to(start: World, states_max: usize) -> Result<usize, String> {
    let mut state_ids = HashMap::from([(fingerprint(&start), 0)]);
    let mut predecessors: Vec<Vec<usize>> = vec![Vec::new()];
    let mut done = Vec::new();
    let mut frontier = VecDeque::from([(0, start, Vec::new())]);
    while let Some((current, world, path)) = frontier.pop_front() {
        if current >= states_max {
            return Ok(current);
        }
        if world.is_done() {
            done.push(current);
        }
        for step in world.steps() {
            let mut next = world.clone();
            let mut path = path.clone();
            path.push(step);
            next.apply(step)
                .map_err(|violation| format!("{violation} after {path:?}"))?;
            let fresh = predecessors.len();
            let next_id = *state_ids.entry(fingerprint(&next)).or_insert(fresh);
            if next_id == fresh {
                predecessors.push(Vec::new());
                frontier.push_back((next_id, next, path));
            }
            predecessors[next_id].push(current);
        }
    }
    // Liveness: a final state must be reachable from every state.
    let mut can_end = vec![false; predecessors.len()];
    while let Some(current) = done.pop() {
        if !std::mem::replace(&mut can_end[current], true) {
            done.extend(&predecessors[current]);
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
    Manager::Fixed(Placement::Hashed),
    Manager::Dynamic(Placement::Hashed),
];

#[track_caller]
fn check_model(nodes: u8, pages: u32, programs: &[&[Op]], crashes: u8) {
    for manager in MANAGERS {
        let started_at = std::time::Instant::now();
        let world = World::new(&config(manager, nodes, pages), programs, crashes);
        let ordered = sized_search(world.clone().in_order())
            .unwrap_or_else(|violation| panic!("{manager:?}, in order: {violation}"));
        let states =
            sized_search(world).unwrap_or_else(|violation| panic!("{manager:?}: {violation}"));
        eprintln!(
            "{manager:?} {programs:?} {crashes}: {states} states, {ordered} in order, {:?}",
            started_at.elapsed()
        );
    }
}

#[test]
fn two_nodes_one_page_are_coherent() {
    check_model(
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
fn two_nodes_two_pages_are_coherent() {
    check_model(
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
fn three_nodes_one_page_are_coherent() {
    check_model(
        3,
        1,
        &[&[Write(0)], &[Write(0), Read(0)], &[Read(0), Write(0)]],
        0,
    );
}

#[test]
fn three_nodes_two_pages_are_coherent() {
    check_model(3, 2, &[&[Write(0)], &[Write(1), Read(0)], &[Read(1)]], 0);
}

#[test]
fn invariants_hold_at_every_crash_point() {
    check_model(2, 1, &[&[Write(0), Read(0)], &[Write(0), Read(0)]], 1);
    check_model(3, 1, &[&[Write(0)], &[Write(0)], &[Read(0)]], 1);
    check_model(3, 2, &[&[Write(0)], &[Write(1)], &[]], 1);
}

#[test]
fn replicated_pages_survive_owner_crash() {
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
                .unwrap_or_else(|violation| panic!("{manager:?}, in order: {violation}"));
            let states =
                sized_search(world).unwrap_or_else(|violation| panic!("{manager:?}: {violation}"));
            eprintln!("{manager:?} {programs:?}, copies: {states} states");
        }
    }
}

#[test]
fn graceful_departure_loses_no_pages() {
    check_model(2, 1, &[&[Write(0), Leave], &[Write(0), Leave]], 0);
    check_model(3, 1, &[&[Write(0), Leave], &[Leave], &[Read(0)]], 0);
    check_model(2, 1, &[&[Write(0), Leave], &[Write(0), Read(0)]], 0);
    check_model(3, 1, &[&[Write(0), Leave], &[Read(0)], &[Write(0)]], 0);
}

/// Nodes that assume FIFO delivery report an error if the network reorders messages.
#[test]
fn fifo_violation_is_detected() {
    let program: &[Op] = &[Write(0), Read(0)];
    let mut world = World::new(&config(MANAGERS[0], 2, 1), &[program; 2], 0).in_order();
    world.is_ordered = false;
    let violation = search(world).expect_err("nothing is found");
    assert!(
        violation.starts_with("1: node 0 sent page 0 without a request"),
        "{violation}"
    );
}

#[test]
fn injected_bugs_are_detected() {
    let programs: [&[Op]; 3] = [
        &[Write(0), Write(0)],
        &[Read(0), Write(0)],
        &[Read(0), Read(0)],
    ];
    for (mutation, crashes, expected) in [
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
        let violation = search(world).expect_err("nothing is found");
        assert!(violation.starts_with(expected), "{mutation:?}: {violation}");
    }
}
