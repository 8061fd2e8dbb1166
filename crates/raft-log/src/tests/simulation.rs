//! Simulates entire clusters under random faults.
use crate::sim::{FAULTS, Fault, Scenario, run, run_extended, run_with_archive};

fn schedules() -> u64 {
    test_support::sized(40, 2_000)
}

/// Returns a scenario with three servers and no faults.
fn fault_free(seed: u64) -> Scenario {
    Scenario {
        servers: 3,
        witness: false,
        lease: false,
        faults: Vec::new(),
        ..Scenario::from_seed(seed)
    }
}

#[test]
fn invariants_hold_under_random_faults() {
    let (mut steps, mut committed, mut answered) = (0, 0, 0);
    for seed in 0..schedules() {
        let outcome = run(&Scenario::from_seed(seed));
        assert_eq!(outcome.violation, None, "seed {seed}");
        steps += outcome.steps;
        committed += outcome.committed;
        answered += outcome.answered;
    }
    eprintln!(
        "{} schedules: {steps} steps, {committed} entries, {answered} answers",
        schedules()
    );
    assert!(
        committed > 50 * schedules() && answered > 50 * schedules(),
        "the clusters do work"
    );
}

#[test]
fn invariants_hold_under_byte_level_disk_faults() {
    // Seed 102954 is a regression test. Recovery mistook a truncated log for a damaged one.
    for seed in (0..schedules() / 4).chain([102_954]) {
        let scenario = Scenario {
            bytes: true,
            ..Scenario::from_seed(seed)
        };
        assert_eq!(run(&scenario).violation, None, "seed {seed}");
    }
}

#[test]
fn lagging_followers_catch_up_from_leader_disk() {
    let mut read = 0;
    for seed in 0..schedules() / 4 {
        let mut scenario = Scenario::from_seed(seed);
        scenario.bytes = seed % 2 == 0;
        if !scenario.faults.contains(&Fault::Compact) {
            scenario.faults.push(Fault::Compact);
        }
        let (outcome, entries) = run_with_archive(&scenario);
        assert_eq!(outcome.violation, None, "seed {seed}");
        read += entries;
    }
    assert!(
        read > test_support::sized(1, 10) * schedules(),
        "{read} entries were read"
    );
}

fn check_extensions(schedules: u64) {
    let (mut reads, mut installations, mut resumptions) = (0, 0, 0);
    for seed in 0..schedules {
        let mut scenario = Scenario::from_seed(seed);
        scenario.bytes = seed % 8 == 0;
        scenario.faults.push(Fault::Compact);
        let (outcome, coverage) = run_extended(&scenario);
        assert_eq!(outcome.violation, None, "seed {seed}");
        reads += coverage.follower_reads;
        installations += coverage.installations;
        resumptions += coverage.resumptions;
    }
    eprintln!("{reads} follower reads, {installations} installations, {resumptions} resumptions");
    assert!(reads > 50 * schedules && installations > schedules / 2);
    // A short run may contain no resumed download.
    assert!(resumptions >= test_support::sized(0, 1));
}

#[test]
fn follower_reads_and_snapshot_files_are_linearizable() {
    check_extensions(test_support::cases(300));
}

#[test]
#[ignore = "long test"]
fn long_follower_reads_and_snapshot_files_are_linearizable() {
    check_extensions(5_000);
}

/// Replays seeds that once exposed a bug in the server or in the checker.
#[test]
fn regression_seeds_pass() {
    // Seed 4307: A server that had joined with an empty disk took a snapshot without members.
    //
    // Seed 25170: The entry for a joint membership was compacted before the cluster left it.
    //
    // Seed 4849668: The linearizability check of the clients' history took too long.
    //
    // Seed 10124097: A pause delayed an acknowledgement until its entry had been overwritten.
    for seed in [4_307, 25_170, 4_849_668, 10_124_097] {
        assert_eq!(
            run(&Scenario::from_seed(seed)).violation,
            None,
            "seed {seed}"
        );
    }
}

/// The sync latency ranges from half an election timeout to more than two election timeouts.
#[test]
fn leader_is_elected_despite_slow_disks() {
    for sync in [75, 150, 200, 400] {
        let mut committed = 0;
        for seed in 0..schedules() / 20 {
            let mut scenario = fault_free(seed);
            scenario.faults = vec![Fault::Crash];
            scenario.lease = seed % 2 == 0;
            let outcome = run(&Scenario { sync, ..scenario });
            assert_eq!(outcome.violation, None, "seed {seed}, {sync} ms");
            committed += outcome.committed;
        }
        assert!(
            committed > schedules() / 2,
            "{sync} ms: {committed} entries"
        );
    }
}

#[test]
fn simulation_is_deterministic() {
    let scenario = Scenario {
        faults: FAULTS.to_vec(),
        ..Scenario::from_seed(7)
    };
    assert_eq!(run(&scenario), run(&scenario));
}

#[test]
fn fault_free_cluster_completes_operations() {
    let outcome = run(&fault_free(1));
    assert_eq!(outcome.violation, None);
    assert!(outcome.answered > 500, "{outcome:?}");
}
