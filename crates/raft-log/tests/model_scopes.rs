//! Model-checks membership changes and snapshots. Each scope must be safe, and must expose a
//! planted bug, so that a scope in which nothing happens cannot pass.

use std::collections::HashSet;

use raft_log::Membership;
use raft_log::model::{Bounds, Scope, State, explore};
use raft_log::mutation::Mutation;

/// One term, with a crash that can lose writes.
const CRASH: Bounds = Bounds {
    crashes: 1,
    late_disks: true,
    ..Bounds::terms(1)
};
/// One more election, by any server and at any time.
const ELECTION: Bounds = Bounds {
    elections: 1,
    ..Bounds::terms(2)
};
const ELECTION_AND_CRASH: Bounds = Bounds {
    crashes: 1,
    ..ELECTION
};

/// The voters and the learners that the operator asks for.
type Change = (&'static [u64], &'static [u64]);

/// Returns a scope that starts after the first election, on an ordered network.
fn scope(bounds: Bounds, voters: u64, changes: &[Change], snapshots: u64) -> Scope {
    let mut scope = Scope::from(bounds);
    (scope.voters, scope.snapshots) = (voters, snapshots);
    (scope.elected, scope.ordered) = (true, true);
    let membership = |(voters, learners): &Change| Membership {
        learners: learners.iter().copied().collect(),
        ..Membership::of(voters.iter().copied())
    };
    scope.changes = changes.iter().map(membership).collect();
    scope
}

/// Returns the state after the events with these descriptions.
fn state_after(scope: &Scope, events: &[&str]) -> State {
    events
        .iter()
        .fold(State::new(scope.clone()), |state, text| {
            let event = state
                .events()
                .into_iter()
                .find(|it| it.to_string().starts_with(text));
            let next = event.and_then(|event| state.after(&event));
            next.unwrap_or_else(|| panic!("impossible: {text}"))
        })
}

/// Asserts that no state after `events` violates a rule, and that one does with `bug`. A quick test
/// run explores only part of the correct code's states.
fn check_after(scope: &Scope, events: &[&str], bug: Mutation, may_stop: bool) {
    const STATES_MAX: usize = 20_000_000;
    let explored = explore(
        state_after(scope, events),
        if may_stop { 2_000 } else { STATES_MAX },
    );
    if let Some((violation, path)) = explored.violation {
        let path: Vec<_> = path.iter().map(ToString::to_string).collect();
        panic!("{scope:?}: {violation} after\n{}", path.join("\n"));
    }
    assert!(explored.complete || may_stop, "{scope:?} is too large");

    let mut broken = scope.clone();
    broken.bounds.mutation = Some(bug);
    let found = explore(state_after(&broken, events), STATES_MAX);
    let Some((violation, path)) = found.violation else {
        panic!("{bug:?} is not found in {scope:?}");
    };
    assert!(!path.is_empty(), "{bug:?} shows before the search starts");
    eprintln!(
        "| {} | `{bug:?}` | {} | {violation} |",
        explored.states, found.states
    );
}

fn check(scope: &Scope, bug: Mutation) {
    check_after(scope, &[], bug, test_support::sized(true, false));
}

/// Returns the highest number of entries that any execution commits.
fn most_committed(scope: Scope) -> usize {
    let mut open = vec![State::new(scope)];
    let (mut seen, mut most) = (HashSet::new(), 0);
    while let Some(state) = open.pop() {
        most = most.max(state.progress().1);
        let next = state.events().into_iter().filter_map(|it| state.after(&it));
        open.extend(next.filter(|next| seen.insert(next.clone())));
    }
    most
}

const ADD_LEARNER: &[Change] = &[(&[1, 2, 3], &[4])];
const REMOVE_FOLLOWER: &[Change] = &[(&[1, 2], &[])];
const REMOVE_LEADER: &[Change] = &[(&[2, 3], &[])];
const REPLACE_FOLLOWER: &[Change] = &[(&[1, 2, 4], &[])];
const REPLACE_LEADER: &[Change] = &[(&[2, 3, 4], &[])];
// These start from two voters.
const ADD_THIRD_VOTER: &[Change] = &[(&[1, 2, 3], &[])];
const ADD_LEARNER_TO_TWO: &[Change] = &[(&[1, 2], &[3])];
const ADD_AND_PROMOTE: &[Change] = &[(&[1, 2], &[3]), (&[1, 2, 3], &[])];
/// Starts from one voter. The learner can be sent another snapshot while it has half of the first.
const ADD_LEARNER_TWICE: &[Change] = &[(&[1], &[2]), (&[1], &[]), (&[1], &[2])];

#[test]
fn changes_run_to_their_end() {
    // After the leader's first entry, a change of voters takes two entries, and others take one.
    for (voters, changes, entries) in [
        (3, ADD_LEARNER, 2),
        (3, REMOVE_FOLLOWER, 3),
        (3, REMOVE_LEADER, 3),
        (3, REPLACE_FOLLOWER, 3),
        (2, ADD_THIRD_VOTER, 3),
        (2, ADD_AND_PROMOTE, 4),
    ] {
        let scope = scope(Bounds::terms(1), voters, changes, 0);
        assert_eq!(most_committed(scope), entries, "{changes:?}");
    }
}

#[test]
fn adding_a_learner_is_safe() {
    check(
        &scope(ELECTION_AND_CRASH, 2, ADD_LEARNER_TO_TWO, 0),
        Mutation::CommitWithoutMajority,
    );
}

#[test]
fn adding_a_voter_is_safe() {
    check(
        &scope(ELECTION, 2, ADD_THIRD_VOTER, 0),
        Mutation::JointCountsNewOnly,
    );
    check(
        &scope(CRASH, 2, ADD_THIRD_VOTER, 0),
        Mutation::JointCountsNewOnly,
    );
}

#[test]
fn removing_a_voter_is_safe() {
    check(
        &scope(ELECTION_AND_CRASH, 3, REMOVE_FOLLOWER, 0),
        Mutation::VoteForAnyLog,
    );
    check(
        &scope(ELECTION_AND_CRASH, 3, REMOVE_LEADER, 0),
        Mutation::CompareIndexOnly,
    );
}

#[test]
fn replacing_a_voter_is_safe() {
    check(
        &scope(ELECTION, 3, REPLACE_FOLLOWER, 0),
        Mutation::NoJointPhase,
    );
}

#[test]
fn consecutive_changes_are_safe() {
    let changes: &[Change] = &[(&[1, 3], &[]), (&[3], &[])];
    check(
        &scope(ELECTION, 2, changes, 0),
        Mutation::OverlappingChanges,
    );
}

#[test]
fn changes_are_safe_if_messages_are_reordered_and_repeated() {
    let mut scope = scope(ELECTION, 2, &[(&[1, 3], &[])], 0);
    scope.ordered = false;
    check(&scope, Mutation::JointCountsNewOnly);
}

#[test]
fn installing_a_snapshot_is_safe_with_a_crash() {
    check(
        &scope(CRASH, 2, ADD_LEARNER_TO_TWO, 1),
        Mutation::AcknowledgeBeforeDurable,
    );
    let bounds = Bounds {
        late_disks: false,
        ..CRASH
    };
    check(&scope(bounds, 1, ADD_LEARNER_TWICE, 2), Mutation::MixChunks);
}

#[test]
fn snapshots_during_a_change_are_safe() {
    check(
        &scope(ELECTION_AND_CRASH, 2, &[(&[1, 3], &[])], 1),
        Mutation::JointCountsNewOnly,
    );
}

#[test]
fn snapshots_of_two_leaders_are_not_mixed() {
    check(
        &scope(ELECTION, 2, ADD_LEARNER_TO_TWO, 2),
        Mutation::MixChunks,
    );
}

/// A deposed leader has two entries that the new leader lacks, and learns of it from a heartbeat.
fn check_snapshot_over_conflicting_log(crashes: u64, may_stop: bool) {
    let bounds = Bounds {
        commands: 2,
        heartbeats: 1,
        crashes,
        ..ELECTION
    };
    let events = [
        "S1 is sent a command",
        "S1 is sent a command",
        "S2 times out",
        "S2 asks S3 to vote",
        "S3 votes for S2",
        "S2 sends S3 entry 2",
        "S3 tells S2 that it has entry 2",
    ];
    check_after(
        &scope(bounds, 3, &[], 1),
        &events,
        Mutation::SnapshotKeepsLog,
        may_stop,
    );
}

#[test]
fn snapshot_replaces_a_conflicting_log() {
    check_snapshot_over_conflicting_log(0, test_support::sized(true, false));
}

#[test]
#[ignore = "long test"]
fn long_adding_a_voter_is_safe_with_an_election_and_a_crash() {
    let scope = scope(ELECTION_AND_CRASH, 2, ADD_THIRD_VOTER, 0);
    check_after(&scope, &[], Mutation::JointCountsNewOnly, false);
}

#[test]
#[ignore = "long test"]
fn long_replacing_the_leader_is_safe() {
    let scope = scope(ELECTION, 3, REPLACE_LEADER, 0);
    check_after(&scope, &[], Mutation::VoteForAnyLog, false);
}

#[test]
#[ignore = "long test"]
fn long_replacing_a_voter_is_safe_with_an_election_and_a_crash() {
    let scope = scope(ELECTION_AND_CRASH, 3, REPLACE_FOLLOWER, 0);
    check_after(&scope, &[], Mutation::NoJointPhase, false);
}

#[test]
#[ignore = "long test"]
fn long_snapshot_replaces_a_conflicting_log_with_a_crash() {
    check_snapshot_over_conflicting_log(1, false);
}

#[test]
#[ignore = "long test"]
fn long_snapshots_are_safe_if_chunks_are_reordered_and_repeated() {
    let mut scope = scope(Bounds::terms(1), 1, ADD_LEARNER_TWICE, 2);
    scope.ordered = false;
    check_after(&scope, &[], Mutation::MixChunks, false);
}

#[test]
#[ignore = "long test"]
fn long_snapshots_of_two_leaders_are_not_mixed_with_a_crash() {
    let scope = scope(ELECTION_AND_CRASH, 2, ADD_LEARNER_TO_TWO, 2);
    check_after(&scope, &[], Mutation::MixChunks, false);
}
