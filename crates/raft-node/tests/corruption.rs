//! Tests of corrupt files, corrupt storage engines, and diverged replicas.

use raft_node::disk::Storage;
use raft_node::host::Request;

use crate::sim::{self, LOG, MS, SECOND, SNAPSHOTS, Sim, Steps, assert_error, put_request};

/// Node 3 misses the last writes, and a file of another node is then damaged. The damaged node must
/// remember that it had these writes, or it and node 3 would elect a leader that lacks them.
#[test]
fn damage_to_any_file_is_repaired_or_refused() {
    let mut refused = 0;
    for seed in 0..test_support::sized(20, 1_000) {
        let mut sim = sim::with_group(seed, 3, |node| {
            node.config.snapshot_bytes = 600;
            sim::engine(node).takes_batches = seed % 2 == 0;
        });
        let (victim, writes, truncates) =
            (1 + sim.random(2), 5 + sim.random(15), sim.random(3) == 0);
        for value in 1..=writes {
            if value + 3 == writes {
                sim.kill(3);
            }
            sim.swap(1, value);
        }
        sim.run_for(100 * MS);
        (1..=2).for_each(|id| sim.kill(id));
        sim.damage(victim, truncates);
        [victim, 3].into_iter().for_each(|id| sim.start(id));
        if let Ok(account) = sim.read(3, 1) {
            assert_eq!(account, (writes, writes), "seed {seed}");
        }
        sim.start(3 - victim);
        sim.run_for(8 * SECOND);
        assert_eq!(
            sim.read(3, 1),
            Ok((writes, writes)),
            "seed {seed}\n{}",
            sim.describe()
        );
        if let Some(failure) = sim.node(victim).failure.take() {
            assert!(
                truncates && failure.to_string().contains("move_member"),
                "seed {seed}: {failure}"
            );
            refused += 1;
        } else {
            assert_eq!(sim.outage(victim), "", "seed {seed}\n{}", sim.describe());
            assert_eq!(
                sim.read_stale(victim, 1),
                Ok((writes, writes)),
                "seed {seed}"
            );
        }
    }
    eprintln!("{refused} refused");
}

#[test]
fn leader_replaces_its_corrupt_snapshot_from_the_state() {
    let mut sim = sim::with_group(0, 4, |_| {});
    sim.swap(1, 7);
    sim.call(1, 1, Request::snapshot()).unwrap();
    {
        let files = &mut sim.nodes[&1].disk.lock().areas[SNAPSHOTS];
        files.flip(&files.list().unwrap()[0], 99);
    }
    sim.call(1, 1, Request::add_member(4, "node-4")).unwrap();
    assert_eq!(sim.read_stale(4, 1), Ok((7, 1)));
}

#[test]
fn diverged_replica_stops_serving_until_it_is_replaced() {
    for odd in [1, 3] {
        let mut sim = sim::with_group(0, 3, |_| {});
        sim.engine(odd).extra_fee = 5;
        sim.swap(2, 7);
        sim.run_for(13 * SECOND);
        for _restart in 0..2 {
            assert!(sim.outage(odd).contains("differs"), "{}", sim.describe());
            assert_eq!(
                [sim.read(odd, 1), sim.read_stale(odd, 1)],
                [Ok((7, 1)), Ok((7, 1))]
            );
            sim.shut_down(odd);
            sim.start(odd);
        }
        sim.call(2, 1, Request::remove_member(odd)).unwrap();
        sim.call(2, 1, Request::add_member(odd, &format!("node-{odd}")))
            .unwrap();
        sim.run_for(5 * SECOND);
        assert_eq!(
            (sim.read_stale(odd, 1), sim.outage(odd)),
            (Ok((7, 1)), String::new())
        );
    }
}

#[test]
fn group_keeps_serving_while_the_leaders_failed_engine_is_rebuilt() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.engine(1).is_broken = true;
    assert_eq!([sim.swap(1, 7), sim.swap(1, 8)], [(0, 0), (7, 1)]);
    assert!(sim.outage(1).contains("the engine is broken"));
    sim.engine(1).is_broken = false;
    sim.run_for(5 * SECOND);
    assert_eq!(
        (sim.read_stale(1, 1), sim.outage(1)),
        (Ok((8, 2)), String::new())
    );
}

#[test]
fn wiped_or_restored_directory_is_refused() {
    for case in ["wiped", "restored", "log removed"] {
        let mut sim = sim::with_group(0, 3, |_| {});
        let mut copy = sim.nodes[&2].disk.lock().clone();
        sim.swap(1, 7);
        sim.kill(2);
        match case {
            "wiped" => copy = Default::default(),
            "log removed" => copy.areas[LOG] = Default::default(),
            _ => {}
        }
        *sim.node(2).disk.lock() = copy;
        for _restart in 0..5 {
            sim.start(2);
            sim.run_for(SECOND);
            assert_error(sim.node(2).failure.take().map_or(Ok(case), Err), "new ID");
        }
        assert_eq!(sim.read(3, 1), Ok((7, 1)));
    }
}

#[test]
fn single_replica_with_lost_snapshot_asks_for_a_backup() {
    let mut sim = sim::stopped(0, 1);
    sim.start(1);
    sim.create(1, 1, &[1]).unwrap();
    sim.swap(1, 7);
    sim.shut_down(1);
    sim.node(1).disk.lock().areas[SNAPSHOTS] = Default::default();
    sim.start(1);
    assert_error(sim.read(1, 1), "restore a backup");
}

/// Makes node `id` apply the second command wrongly, but only once. The correct account is (2, 2).
fn with_transient_fault(id: u64, prepare: impl Fn(&mut Sim)) -> Sim {
    let mut sim = sim::with_group(0, 4, |node| node.config.snapshot_bytes = 4_096);
    sim.swap(1, 1);
    sim.run_for(11 * SECOND);
    prepare(&mut sim);
    sim.engine(id).extra_fee = 50;
    sim.swap(1, 2);
    sim.run_for(200 * MS);
    sim.engine(id).extra_fee = 0;
    sim
}

#[test]
fn diverged_state_is_not_copied_to_other_members_or_backups() {
    let mut sim = with_transient_fault(1, |_| {});
    sim.call(2, 1, Request::move_member(3, 4, "node-4"))
        .unwrap();
    sim.run_for(15 * SECOND);
    [1, 2, 4].into_iter().for_each(|id| {
        assert_eq!(
            (sim.read_stale(id, 1), sim.outage(id)),
            (Ok((2, 2)), String::new())
        );
    });

    let mut sim = with_transient_fault(1, |sim| sim.kill(3));
    (0..20).for_each(|key| drop(sim.call(1, 1, put_request(key, 2_000)).unwrap()));
    sim.run_for(15 * SECOND);
    sim.start(3);
    sim.run_for(15 * SECOND);
    (1..=3).for_each(|id| assert_eq!(sim.read_stale(id, 1), Ok((2, 2))));

    let (mut sim, mut bytes) = (with_transient_fault(3, |_| {}), Vec::new());
    sim.call(3, 1, Request::snapshot())
        .unwrap()
        .snapshot
        .unwrap()
        .write_backup(&mut bytes)
        .unwrap();
    assert_eq!(
        crate::groups::restore(&bytes).unwrap().read(2, 1),
        Ok((2, 2))
    );
}

#[test]
fn one_slow_batch_does_not_suspend_digests() {
    let mut sim = with_transient_fault(2, |sim| {
        sim.call(1, 1, put_request(0, 1)).unwrap();
        sim.node(1).job_time = 9 * SECOND;
        sim.run_for(25 * SECOND);
        sim.node(1).job_time = 0;
    });
    sim.run_for(13 * SECOND);
    assert_eq!(sim.read(2, 1), Ok((2, 2)));
}

#[test]
fn corruption_of_idle_state_is_detected_before_a_read() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.swap(1, 7);
    sim.run_for(25 * SECOND);
    sim.engine(2).flipped_bits = 64;
    assert_eq!(sim.read(2, 1), Ok((7, 1)));
    assert!(sim.outage(2).contains("without a command"));
}

#[test]
fn divergence_survives_upgrade_and_is_cleared_by_readding_the_member() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.engine(3).extra_fee = 5;
    sim.swap(1, 7);
    sim.run_for(13 * SECOND);
    assert_error(
        sim.call(2, 1, Request::transfer_leadership(3)),
        "cannot lead",
    );
    sim.call(1, 1, Request::transfer_leadership(1)).unwrap();
    sim.shut_down(2);
    sim.node(2).application.version = 2;
    sim.start(2);
    sim.run_for(30 * SECOND);
    assert!(sim.outage(3).contains("differs"));

    sim.network.cuts.extend([(1, 3), (2, 3)]);
    sim.call(1, 1, Request::remove_member(3)).unwrap();
    sim.network.cuts.clear();
    sim.call(1, 1, Request::add_member(3, "node-3")).unwrap();
    sim.run_for(15 * SECOND);
    assert_eq!(
        (sim.read_stale(3, 1), sim.outage(3)),
        (Ok((7, 1)), String::new())
    );
}

#[test]
fn replica_does_not_serve_local_reads_if_corrupted_during_an_upgrade() {
    let mut sim = sim::with_group(0, 3, |node| sim::engine(node).takes_batches = true);
    sim.swap(1, 7);
    sim.run_for(SECOND);
    sim.shut_down(3);
    sim.engine(3).committed.get_mut(&1).unwrap().0.account.0 ^= 64;
    sim.node(3).application.version = 2;
    sim.start(3);
    sim.run_for(30 * SECOND);
    assert_eq!(sim.read(3, 1), Ok((7, 1)));
    assert_error(sim.call(3, 1, Request::read_index()), "finish the upgrade");
    sim.call(2, 1, Request::read_index()).unwrap();
}

#[test]
fn backup_excludes_diverged_state_when_digests_are_slow() {
    let (mut sim, mut bytes) = (
        sim::with_group(0, 3, |node| node.config.digest_interval *= 100),
        Vec::new(),
    );
    sim.swap(1, 1);
    sim.run_for(5 * SECOND);
    sim.engine(3).extra_fee = 50;
    sim.swap(1, 2);
    sim.run_for(200 * MS);
    sim.engine(3).extra_fee = 0;
    (1..=3).for_each(|id| sim.node(id).job_time = 6 * SECOND);
    let snapshot = (0..5).find_map(|_| sim.call(3, 1, Request::snapshot()).ok()?.snapshot);
    snapshot.unwrap().write_backup(&mut bytes).unwrap();
    assert_eq!(
        crate::groups::restore(&bytes).unwrap().read(2, 1),
        Ok((2, 2))
    );
}

#[test]
fn diverged_engine_is_rebuilt_after_a_restart() {
    let mut sim = sim::with_group(0, 3, |node| sim::engine(node).takes_batches = true);
    sim.engine(3).extra_fee = 5;
    sim.swap(1, 7);
    sim.run_for(13 * SECOND);
    assert!(sim.outage(3).contains("differs"));
    sim.shut_down(3);
    sim.engine(3).extra_fee = 0;
    sim.start(3);
    sim.run_for(15 * SECOND);
    assert_eq!(
        (sim.read_stale(3, 1), sim.outage(3)),
        (Ok((7, 1)), String::new())
    );
}

#[test]
fn diverged_state_does_not_spread_to_new_member_after_a_shutdown() {
    let mut sim = with_transient_fault(1, |_| {});
    sim.shut_down(1);
    sim.start(1);
    drop(sim.call(2, 1, Request::transfer_leadership(1)));
    sim.call(2, 1, Request::move_member(3, 4, "node-4"))
        .unwrap();
    sim.run_for(15 * SECOND);
    assert_eq!(sim.read(4, 1), Ok((2, 2)));
}
