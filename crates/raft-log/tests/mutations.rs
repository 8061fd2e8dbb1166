//! Deliberate bugs: each must be found by the simulator or, if random runs rarely reach it, by a
//! script.
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::scripts::{
    With, a_candidate_counts_only_votes_of_its_term,
    a_follower_acknowledges_only_what_it_has_matched, a_follower_commits_only_what_it_has_matched,
    a_log_does_not_go_on_behind_another_entry,
    a_restarted_server_does_not_vote_while_a_lease_may_last, a_transfer_ends_the_lease,
    an_old_entry_is_committed_only_with_a_new_one,
};
use raft_log::sim::{Fault, Scenario, run};
use raft_log::{Mutation, Options};

const SEEDS_MAX: u64 = 1_000;

/// Any scenario, except for bugs that require a combination of events: then only those events
/// happen.
fn scenario(mutation: Mutation, seed: u64) -> Scenario {
    let any = Scenario {
        mutation: Some(mutation),
        ..Scenario::from_seed(seed)
    };
    let faults = match mutation {
        Mutation::SnapshotKeepsLog => vec![Fault::Compact, Fault::Part, Fault::Lose],
        Mutation::LeaseTooLong => vec![Fault::Part, Fault::Pause],
        _ => return any,
    };
    let lease = mutation == Mutation::LeaseTooLong;
    Scenario {
        lease,
        faults,
        servers: 3,
        witness: false,
        ..any
    }
}

/// Returns the number of seeds needed and the violation found. A panic counts as well: broken rules
/// fail assertions.
fn find(mutation: Mutation) -> Option<(u64, String)> {
    (0..SEEDS_MAX).find_map(|seed| {
        let scenario = scenario(mutation, seed);
        let outcome = catch_unwind(AssertUnwindSafe(|| run(&scenario)));
        let what = match outcome {
            Ok(outcome) => outcome.violation?.what,
            Err(_) => String::from("an assertion"),
        };
        Some((seed + 1, what))
    })
}

/// Returns the script that finds the mutation.
fn script(mutation: Mutation) -> Option<fn(With<'_>) -> bool> {
    Some(match mutation {
        Mutation::CountOldVotes => a_candidate_counts_only_votes_of_its_term,
        Mutation::CommitOldTerm => an_old_entry_is_committed_only_with_a_new_one,
        Mutation::CommitUnmatched => a_follower_commits_only_what_it_has_matched,
        Mutation::AcknowledgeAll => a_follower_acknowledges_only_what_it_has_matched,
        Mutation::VoteAfterRestart => a_restarted_server_does_not_vote_while_a_lease_may_last,
        Mutation::RegainAnything => a_log_does_not_go_on_behind_another_entry,
        Mutation::LeaseAfterTransfer => a_transfer_ends_the_lease,
        _ => return None,
    })
}

/// A small run plants only one of the bugs.
fn all_are_found(mutations: &[Mutation]) {
    let mut missed = Vec::new();
    for &mutation in test_support::sized(&mutations[1..2], mutations) {
        if let Some(holds) = script(mutation) {
            let broken = |options| Options {
                mutation: Some(mutation),
                ..options
            };
            assert!(!holds(&broken), "the script does not find {mutation:?}");
            eprintln!("| `{mutation:?}` | script | |");
            continue;
        }
        match find(mutation) {
            Some((seeds, what)) => {
                let what: String = what
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .chars()
                    .take(70)
                    .collect();
                eprintln!("| `{mutation:?}` | {seeds} | {what} |");
            }
            None => missed.push(mutation),
        }
    }
    assert_eq!(missed, [], "not found within {SEEDS_MAX} seeds");
}

#[test]
fn planted_bugs_of_elections_are_found() {
    all_are_found(&Mutation::ALL[..17]);
}

#[test]
fn planted_bugs_of_replication_and_reads_are_found() {
    all_are_found(&Mutation::ALL[17..]);
}
