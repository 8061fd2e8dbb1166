//! Replicas that are stuck or have failed, and what may be done without a usable state.

use raft_node::host::Request;
use raft_node::{Error, Health};

use crate::sim::{self, MS, SECOND, Sim, Steps, assert_error};

const FOREVER: u64 = 100_000 * SECOND;

/// The health of node `id`, by its own account and by that of the leader, node 1.
fn health(sim: &Sim, id: u64) -> (Health, Option<Health>) {
    let known = sim.status(1, 1).unwrap().followers[&id].health;
    (sim.status(id, 1).unwrap().health, known)
}

#[test]
fn node_without_a_usable_state_does_not_replace_a_voter() {
    for cause in ["volume is missing", "differs from the saved", "no progress"] {
        let mut sim = sim::with_group(0, 4, |_| {});
        sim.swap(1, 7);
        sim.engine(4).cannot_open = cause == "volume is missing";
        sim.engine(4).load_forgets_fees = cause == "differs from the saved";
        sim.node(4).job_time = if cause == "no progress" { FOREVER } else { 0 };
        for _repeated in 0..2 {
            drop(
                sim.call(2, 1, Request::move_member(3, 4, "node-4"))
                    .unwrap_err(),
            );
        }
        assert_error(sim.call(1, 1, Request::add_learner(4, "node-4")), cause);
        assert_eq!(sim.status(1, 1).unwrap().voters, [1, 2, 3].into());
        assert!(sim.engine(3).destroyed.is_empty());

        sim.kill(4);
        (*sim.engine(4), sim.node(4).job_time) = Default::default();
        sim.start(4);
        sim.call(2, 1, Request::move_member(3, 4, "node-4"))
            .unwrap();
        assert_eq!(
            (sim.read_stale(4, 1), health(&sim, 4)),
            (Ok((7, 1)), (Health::Serving, Some(Health::Serving)))
        );
    }
}

#[test]
fn usable_voter_is_not_removed_in_favour_of_failed_ones() {
    let mut sim = sim::with_group(0, 3, |_| {});
    // The engines fail only at the next command, so the leader still takes them for healthy.
    sim.swap(1, 7);
    [2, 3]
        .into_iter()
        .for_each(|id| sim.engine(id).is_broken = true);
    sim.swap(1, 8);
    for request in [Request::remove_member(1), Request::add_learner(1, "node-1")] {
        assert_error(sim.call(1, 1, request), "the engine is broken");
    }
    assert_error(
        sim.call(1, 1, Request::transfer_leadership(2)),
        "the engine is broken",
    );
    assert_eq!(health(&sim, 2), (Health::Failed, Some(Health::Failed)));
    for failed in [2, 3] {
        sim.call(1, 1, Request::remove_member(failed)).unwrap();
    }
    assert_eq!(sim.read(1, 1), Ok((8, 2)));
}

#[test]
fn only_voter_can_be_replaced_after_its_engine_has_failed() {
    let mut sim = sim::stopped(0, 2);
    (1..=2).for_each(|id| sim.start(id));
    sim.create(1, 1, &[1]).unwrap();
    sim.swap(1, 7);
    sim.shut_down(1);
    sim.engine(1).cannot_open = true;
    sim.start(1);
    sim.call(1, 1, Request::move_member(1, 2, "node-2"))
        .unwrap();
    assert_eq!(sim.read(2, 1), Ok((7, 1)));
}

#[test]
fn hung_follower_ends_or_forwards_its_requests_and_the_leader_knows() {
    for is_log in [false, true] {
        let mut sim = sim::with_group(0, 3, |_| {});
        sim.run_for(3 * SECOND);
        *if is_log {
            &mut sim.node(3).log_time
        } else {
            &mut sim.node(3).job_time
        } = 200 * SECOND;
        sim.swap(1, 7);
        // The follower also misses a new term.
        for leader in [2, 1] {
            sim.call(1, 1, Request::transfer_leadership(leader))
                .unwrap();
        }
        assert_eq!((sim.swap(3, 8), sim.read(3, 1)), ((7, 1), Ok((8, 2))));
        drop(sim.call(3, 1, Request::read_index()).unwrap_err());
        sim.run_for(15 * SECOND);
        assert_eq!(health(&sim, 3), (Health::Stuck, Some(Health::Stuck)));
        assert!(sim.outage(3).contains("no progress"));

        (sim.node(3).log_time, sim.node(3).job_time) = (0, 0);
        sim.run_for(200 * SECOND);
        assert_eq!(health(&sim, 3), (Health::Serving, Some(Health::Serving)));
        sim.call(3, 1, Request::read_index()).unwrap();
    }
}

#[test]
fn leader_with_hung_storage_engine_transfers_leadership() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.node(1).job_time = FOREVER;
    assert_eq!((sim.swap(1, 7), sim.read(1, 1)), ((0, 0), Ok((7, 1))));
}

#[test]
fn only_replica_answers_a_slow_query_and_fails_a_hung_one() {
    for (time, is_answered) in [(30 * SECOND, true), (FOREVER, false)] {
        let mut sim = sim::stopped(0, 1);
        sim.start(1);
        sim.create(1, 1, &[1]).unwrap();
        sim.swap(1, 7);
        sim.run_for(15 * SECOND);
        sim.node(1).job_time = time;
        assert_eq!(sim.read(1, 1).ok(), is_answered.then_some((7, 1)));
        assert_eq!(sim.engine(1).queries, u64::from(is_answered));
    }
}

#[test]
fn query_that_never_returns_leaves_one_replica_serving() {
    for asked in [1, 3] {
        let mut sim = sim::with_group(0, 3, |_| {});
        sim.run_for(3 * SECOND);
        (1..=3).for_each(|id| sim.engine(id).query_time = FOREVER);
        assert!(matches!(sim.read(asked, 1), Err(Error::Failed(_))));
        assert_eq!((1..=3).map(|id| sim.engine(id).queries).sum::<u64>(), 2);
        assert_eq!(sim.swap(asked, 7), (0, 0));
    }
}

/// Node 3 is down, and node `wrong` keeps computing another state than the right one, (7, 1).
fn with_tie(wrong: u64) -> Sim {
    let mut sim = sim::with_group(0, 4, |_| {});
    sim.kill(3);
    sim.engine(wrong).extra_fee = 5;
    sim.swap(1, 7);
    sim.run_for(13 * SECOND);
    sim
}

#[test]
fn tie_refuses_everything_until_the_operator_decides() {
    for (wrong, right) in [(1, 2), (2, 1)] {
        let mut sim = with_tie(wrong);
        for id in [1, 2] {
            assert_error(sim.read(id, 1), "trust_local_state");
            assert_error(sim.read_stale(id, 1), "trust_local_state");
            assert_error(sim.backup(id), "trust_local_state");
            for request in [
                sim::put_request(0, 1),
                Request::read_index(),
                Request::remove_member(3 - id),
                Request::move_member(3, 4, "node-4"),
            ] {
                assert_error(sim.call(id, 1, request), "trust_local_state");
            }
        }
        sim.call(right, 1, Request::trust_local_state()).unwrap();
        sim.run_for(3 * SECOND);
        assert_error(
            sim.call(wrong, 1, Request::trust_local_state()),
            "already decided",
        );
        assert_eq!([1, 2].map(|id| sim.read(id, 1)), [Ok((7, 1)), Ok((7, 1))]);
        // The decision outlives the process that has made it.
        sim.kill(right);
        sim.start(right);
        sim.run_for(15 * SECOND);
        sim.call(right, 1, Request::move_member(wrong, 4, "node-4"))
            .unwrap();
        assert_eq!(sim.read_stale(4, 1), Ok((7, 1)));
    }
}

#[test]
fn returning_voter_decides_a_tie() {
    let mut sim = with_tie(1);
    sim.start(3);
    sim.run_for(15 * SECOND);
    assert_eq!([1, 2, 3].map(|id| sim.read(id, 1).unwrap()), [(7, 1); 3]);
    assert_error(sim.call(2, 1, Request::trust_local_state()), "no tie");
}

#[test]
fn replica_that_a_quorum_has_outvoted_causes_no_tie() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.engine(2).extra_fee = 5;
    sim.swap(1, 7);
    sim.run_for(13 * SECOND);
    sim.kill(3);
    for value in 8..12 {
        assert_eq!(sim.swap(1, value), (value - 1, value - 7));
        sim.run_for(11 * SECOND + 100 * MS);
    }
}

#[test]
fn locked_engines_are_tried_again_and_not_taken_for_damaged() {
    for time in [SECOND, 100 * SECOND] {
        let mut sim = sim::with_group(0, 3, |node| sim::engine(node).takes_batches = true);
        sim.swap(1, 7);
        sim.run_for(SECOND);
        (1..=3).for_each(|id| sim.shut_down(id));
        for id in 1..=3 {
            sim.engine(id).is_locked = true;
            sim.start(id);
        }
        sim.run_for(time);
        assert!(sim.outage(1).contains("locked") || time > SECOND);
        (1..=3).for_each(|id| sim.engine(id).is_locked = false);
        sim.run_for(time + 10 * SECOND);
        assert_eq!(
            [1, 2, 3].map(|id| (sim.read(id, 1).unwrap(), sim.outage(id).len())),
            [((7, 1), 0); 3]
        );
    }
}
