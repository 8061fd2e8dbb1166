//! Commands under the caller's own ID, and queries under a lease.

use raft_node::Error;
use raft_node::host::Request;

use crate::groups::restore;
use crate::sim::machine::{Account, Command, Machine};
use crate::sim::{self, MS, SECOND, Sim, Steps};

fn swap_once(sim: &mut Sim, node: u64, id: &str, value: u64) -> Result<Account, Error> {
    let request = Request::propose_once::<Machine<1>>(id.as_bytes(), &Command::Swap(value));
    sim.call(node, 1, request?)?.value()
}

#[test]
fn named_command_is_applied_once_across_nodes_restarts_and_a_restore() {
    for takes_batches in [false, true] {
        let mut sim = sim::with_group(0, 3, |node| {
            node.config.snapshot_bytes = 1_000;
            sim::engine(node).takes_batches = takes_batches;
        });
        sim.swap(1, 6);
        for node in [2, 3, 1] {
            assert_eq!(swap_once(&mut sim, node, "order", 7), Ok((6, 1)));
        }
        for value in 0..100 {
            swap_once(&mut sim, 2, &value.to_string(), value).unwrap();
        }
        for id in 1..=3 {
            sim.lose_power(id);
            sim.engine(id).lose_unsynced_batches();
        }
        (1..=3).for_each(|id| sim.start(id));
        assert_eq!(swap_once(&mut sim, 3, "order", 7), Ok((6, 1)));
        let other = swap_once(&mut sim, 3, "order", 8);
        assert!(matches!(other, Err(Error::Failed(_))), "{other:?}");
        let mut restored = restore(&sim.backup(1).unwrap()).unwrap();
        assert_eq!(swap_once(&mut restored, 2, "order", 7), Ok((6, 1)));
        assert_eq!(restored.read(2, 1), Ok((99, 102)));
    }
}

#[test]
fn named_command_is_not_applied_again_after_its_reply_is_gone() {
    let mut sim = sim::with_group(0, 3, |node| node.config.reply_bytes = 0);
    swap_once(&mut sim, 2, "order", 7).unwrap();
    sim.swap(1, 8);
    sim.run_for(SECOND);
    let repeated = swap_once(&mut sim, 3, "order", 7);
    assert!(
        matches!(repeated, Err(Error::AlreadyApplied(_))),
        "{repeated:?}"
    );
    assert_eq!(sim.read(3, 1), Ok((8, 2)));
}

fn leased_read() -> Request {
    Request::query_leased::<Machine<1>>(&()).unwrap()
}

/// Whether the leader answers right after it has been cut off.
fn answers_alone(sim: &mut Sim) -> bool {
    sim.swap(1, 7);
    sim.call(1, 1, leased_read()).unwrap();
    sim.network.cuts.extend([(1, 2), (1, 3), (2, 1), (3, 1)]);
    let token = sim.submit(1, 1, leased_read());
    sim.run_for(50 * MS);
    sim.responses.remove(&token).is_some_and(|it| it.is_ok())
}

#[test]
fn leader_has_a_lease_only_if_all_voters_grant_one() {
    for granting in 0..=3 {
        let mut sim = sim::with_group(0, 3, |it| it.config.lease_reads = it.config.id <= granting);
        sim.run_for(3 * SECOND);
        assert_eq!(answers_alone(&mut sim), granting == 3, "{granting}");
    }
}

#[test]
fn lease_ends_before_another_leader_applies_a_command() {
    for seed in 0..test_support::sized(10, 200) {
        let mut sim = sim::with_group(seed, 3, |node| node.config.lease_reads = true);
        sim.run_for(3 * SECOND);
        assert!(answers_alone(&mut sim));
        // A restart must not end a voter's promise.
        for id in (2..=3).filter(|_| seed % 2 == 0) {
            sim.kill(id);
            sim.start(id);
        }
        assert_eq!(sim.swap(2, 8), (7, 1));
        sim.call(1, 1, leased_read()).unwrap_err();
    }
}
