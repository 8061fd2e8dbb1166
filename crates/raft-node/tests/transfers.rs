//! Snapshots and transfers, which must not take what requests need.

use raft_node::Health;
use raft_node::disk::Storage;
use raft_node::host::Request;

use crate::sim::machine::Command;
use crate::sim::{self, MS, SECOND, SNAPSHOTS, Sim, Steps, assert_error, propose, put_request};

/// Writes until the request `token` has succeeded. Returns the longest time that a write took.
fn write_until(sim: &mut Sim, token: u64, bytes: usize) -> u64 {
    let mut longest = 0;
    while !sim.responses.contains_key(&token) {
        let started = sim.now;
        sim.call(1, 1, put_request(0, bytes)).unwrap();
        longest = longest.max(sim.now - started);
        sim.run_for(30 * MS);
        assert!(sim.now < 20 * SECOND, "{}", sim.describe());
    }
    sim.wait(token).unwrap();
    longest
}

#[test]
fn writes_and_compactions_continue_while_a_distant_learner_fetches_the_state() {
    for &takes_batches in test_support::sized(&[true][..], &[false, true]) {
        let mut sim = sim::with_group(0, 4, |node| {
            node.config.log_bytes = 100_000;
            sim::engine(node).takes_batches = takes_batches;
        });
        (1..=4).for_each(|key| drop(sim.call(1, 1, put_request(key, 1 << 20)).unwrap()));
        sim.network.delays.insert(4, 400 * MS);
        let (started, token) = (sim.now, sim.submit(1, 1, Request::add_learner(4, "node-4")));
        let longest = write_until(&mut sim, token, 2_000);
        assert!(longest < SECOND / 2, "{longest}");
        // One block for each round trip would take 7 s more.
        assert!(sim.now - started < 8 * SECOND, "{}", sim.now - started);
        assert_eq!(sim.engine(4).loads, 1);
        sim.run_for(15 * SECOND);
        let names = sim.nodes[&1].disk.lock().areas[SNAPSHOTS].list();
        assert!(!names.unwrap().iter().any(|name| name.ends_with(".log")));
    }
}

#[test]
fn transfer_on_a_slow_link_does_not_queue_before_commands() {
    let mut sim = sim::with_group(0, 3, |node| node.config.snapshot_bytes = 100_000);
    sim.create(1, 2, &[1]).unwrap();
    (1..=4).for_each(|key| drop(sim.call(1, 2, put_request(key, 1 << 20)).unwrap()));
    // Group 1 now needs the link that carries the snapshot.
    sim.kill(3);
    sim.network.bytes_per_second = Some(1 << 20);
    let (bytes, token) = (
        sim.network.bytes,
        sim.submit(1, 2, Request::add_learner(2, "node-2")),
    );
    let longest = write_until(&mut sim, token, 10);
    assert!(
        longest < 800 * MS && sim.network.bytes - bytes < 5 << 20,
        "{longest}"
    );
}

#[test]
fn member_that_was_down_catches_up_from_the_log_on_disk() {
    // The former leader has never answered the new one, which does not know where its log ends.
    for (down, limit, loads) in [(3, 1 << 20, 0), (1, 1 << 20, 0), (3, 10_000, 1)] {
        let mut sim = sim::with_group(0, 3, |node| {
            (node.config.snapshot_bytes, node.config.archive_bytes) = (10_000, limit);
            sim::engine(node).takes_batches = true;
        });
        sim.call(1, 1, put_request(1, 500_000)).unwrap();
        sim.swap(1, 0);
        sim.run_for(15 * SECOND);
        sim.swap(1, 0);
        sim.run_for(SECOND);
        sim.kill(down);
        (0..50).for_each(|_| drop(sim.call(2, 1, put_request(0, 2_000)).unwrap()));
        let expected = sim.swap(2, 7).1 + 1;
        sim.start(down);
        sim.run_for(5 * SECOND);
        assert_eq!(
            (sim.read_stale(down, 1), sim.engine(down).loads),
            (Ok((7, expected)), loads)
        );
    }
}

#[test]
fn damaged_archive_falls_back_to_a_snapshot() {
    let mut sim = sim::with_group(0, 3, |node| node.config.snapshot_bytes = 10_000);
    sim.call(1, 1, put_request(1, 50_000)).unwrap();
    sim.swap(1, 0);
    sim.run_for(15 * SECOND);
    sim.kill(3);
    (0..10).for_each(|_| drop(sim.call(1, 1, put_request(0, 2_000)).unwrap()));
    sim.backup(1).unwrap();
    {
        let files = &mut sim.nodes[&1].disk.lock().areas[SNAPSHOTS];
        let names = files.list().unwrap();
        files.flip(names.iter().find(|it| it.ends_with(".log")).unwrap(), 999);
    }
    sim.swap(1, 7);
    sim.start(3);
    sim.run_for(5 * SECOND);
    assert_eq!(sim.read_stale(3, 1), Ok((7, 2)));
}

#[test]
fn groups_keep_writing_while_they_wait_for_their_backups() {
    let mut sim = sim::with_group(0, 3, |_| {});
    let groups = Vec::from_iter((2..=24).step_by(2));
    for &group in &groups {
        sim.create(1, group, &[1, 2, 3]).unwrap();
        sim.call(1, group, propose(&Command::Swap(7))).unwrap();
    }
    sim.node(1).snapshot_time = 4 * SECOND;
    let tokens = Vec::from_iter(
        groups
            .iter()
            .map(|it| sim.submit(1, *it, Request::snapshot())),
    );
    sim.run_for(MS);
    let started = sim.now;
    sim.call(1, 24, propose(&Command::Swap(8))).unwrap();
    assert!(sim.now - started < SECOND);
    // The last backups wait for longer than the request timeout.
    tokens
        .into_iter()
        .for_each(|token| drop(sim.wait(token).unwrap()));
    assert!(sim.now - started > 20 * SECOND);
}

#[test]
fn backup_whose_save_hangs_ends() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.swap(1, 7);
    sim.node(2).snapshot_time = 100_000 * SECOND;
    assert_error(sim.backup(2), "no progress");
}

#[test]
fn stop_and_start_list_each_file_a_few_times() {
    let (mut sim, groups) = (sim::stopped(0, 1), 100);
    sim.start(1);
    for group in 1..=groups {
        sim.create(1, group, &[1]).unwrap();
    }
    for _ in 0..2 {
        (1..=groups).for_each(|it| drop(sim.call(1, it, propose(&Command::Swap(7))).unwrap()));
        sim.shut_down(1);
        sim.start(1);
    }
    sim.run_for(5 * SECOND);
    let disk = sim.nodes[&1].disk.lock();
    assert!(disk.listed < 10 * groups, "{}", disk.listed);
    let files = disk.areas[SNAPSHOTS].list().unwrap();
    assert_eq!(files.len() as u64, groups + 1);
}

#[test]
fn leader_whose_snapshot_hangs_hands_over_before_its_log_stops_the_group() {
    let mut sim = sim::with_group(0, 3, |node| node.config.log_bytes = 20_000);
    sim.create(1, 2, &[1, 2, 3]).unwrap();
    sim.run_for(SECOND);
    // Group 2 saves in the background. Only the job after the batch hangs.
    sim.submit(1, 2, Request::snapshot());
    sim.step(sim.now + 1);
    sim.node(1).snapshot_time = 100_000 * SECOND;
    for _ in 0..40 {
        sim.call(2, 2, put_request(0, 2_000)).unwrap();
        sim.run_for(SECOND);
    }
    assert_eq!(sim.status(1, 2).unwrap().health, Health::Stuck);
}

#[test]
fn member_is_added_over_a_link_that_needs_longer_than_the_timeout_for_a_window() {
    let mut sim = sim::with_group(0, 4, |node| node.config.snapshot_bytes = 100_000);
    sim.call(1, 1, put_request(0, 1_200_000)).unwrap();
    sim.run_for(SECOND);
    sim.network.bytes_per_second = Some(48_000);
    sim.call(1, 1, Request::add_member(4, "node-4")).unwrap();
}

#[test]
fn member_without_a_state_does_not_answer_stale_queries_from_the_empty_one() {
    let mut sim = sim::with_group(0, 4, |node| node.config.snapshot_bytes = 100_000);
    sim.swap(1, 7);
    sim.call(1, 1, put_request(0, 500_000)).unwrap();
    sim.run_for(SECOND);
    sim.network.bytes_per_second = Some(200_000);
    sim.submit(1, 1, Request::add_learner(4, "node-4"));
    sim.run_for(SECOND);
    assert_eq!(sim.status(4, 1).unwrap().health, Health::Loading);
    assert_eq!(sim.read_stale(4, 1), Ok((7, 1)));
}
