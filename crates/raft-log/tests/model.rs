//! Model-checks a three-server cluster, with bounds that are small enough to run on every build.
use raft_log::model::{Bounds, State, explore};

/// Asserts that no state within `bounds` violates a rule. A quick test run explores only part of
/// the state space.
fn assert_invariants(bounds: Bounds) {
    let (states_max, may_stop) = test_support::sized((3_000, true), (2_000_000, false));
    let explored = explore(State::new(bounds), states_max);
    if let Some((violation, path)) = explored.violation {
        let path: Vec<_> = path.iter().map(ToString::to_string).collect();
        panic!("{violation} after\n{}", path.join("\n"));
    }
    eprintln!("{bounds:?}: {} states", explored.states);
    assert!(
        explored.complete || may_stop,
        "more than {} states",
        explored.states
    );
    assert!(explored.states > 1_000, "hardly anything happens");
}

#[test]
fn invariants_hold_over_two_terms() {
    assert_invariants(Bounds::terms(2));
}

#[test]
fn invariants_hold_with_slow_disks() {
    let late = Bounds {
        late_disks: true,
        ..Bounds::terms(1)
    };
    assert_invariants(Bounds {
        commands: 1,
        ..late
    });
    assert_invariants(Bounds { crashes: 1, ..late });
}

#[test]
fn invariants_hold_with_reads() {
    assert_invariants(Bounds {
        reads: 1,
        heartbeats: 1,
        ..Bounds::terms(1)
    });
}

#[cfg(feature = "mutation")]
#[test]
fn planted_bugs_are_found() {
    use raft_log::mutation::Mutation;

    let (one, two) = (Bounds::terms(1), Bounds::terms(2));
    let crash = Bounds { crashes: 1, ..one };
    let late = Bounds {
        late_disks: true,
        ..crash
    };
    for (mutation, bounds) in [
        (Mutation::VoteTwice, one),
        (Mutation::CountRejection, one),
        (Mutation::ElectWithoutMajority, one),
        (Mutation::CommitWithoutMajority, one),
        (Mutation::VoteNotPersisted, crash),
        (Mutation::TermNotPersisted, crash),
        (Mutation::VoteBeforeDurable, late),
        (Mutation::AcknowledgeBeforeDurable, late),
        (Mutation::VoteForAnyLog, two),
        (Mutation::CompareIndexOnly, two),
        (Mutation::ObeyOldTerm, two),
    ] {
        assert_found(mutation, bounds);
    }
}

/// Finding these bugs takes 80,000 to 800,000 states each.
#[cfg(feature = "mutation")]
#[test]
#[ignore = "long test"]
fn long_planted_bugs_are_found_in_large_state_spaces() {
    use raft_log::mutation::Mutation;

    let three = Bounds {
        elections: 3,
        ..Bounds::terms(3)
    };
    let read = Bounds {
        reads: 1,
        heartbeats: 1,
        ..Bounds::terms(2)
    };
    assert_found(Mutation::NoPreviousCheck, three);
    assert_found(Mutation::VoteForLongestLog, three);
    assert_found(Mutation::ReadByOldRound, read);
}

#[cfg(feature = "mutation")]
fn assert_found(mutation: raft_log::mutation::Mutation, bounds: Bounds) {
    let bounds = Bounds {
        mutation: Some(mutation),
        ..bounds
    };
    let explored = explore(State::new(bounds), 2_000_000);
    let Some((violation, path)) = explored.violation else {
        panic!("{mutation:?} is not found in {} states", explored.states);
    };
    let (events, states) = (path.len(), explored.states);
    eprintln!("| `{mutation:?}` | {states} | {events} | {violation} |");
}
