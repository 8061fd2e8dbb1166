//! Full disks, slow links, and the limits of what a node keeps.

use std::io;
use std::time::Duration;

use raft_node::host::Request;
use raft_node::{Context, Error, Health, SnapshotReader, SnapshotWriter, StateMachine};
use serde_bytes::ByteBuf;

use crate::sim::machine::Command;
use crate::sim::{self, MS, SECOND, SNAPSHOTS, Sim, Steps, assert_error, propose, put_request};

#[test]
fn delete_command_succeeds_on_a_full_disk_and_frees_space() {
    let mut sim = sim::with_group(0, 3, |node| node.disk.lock().capacity = Some(6 << 20));
    let error = (0..=255).find_map(|key| sim.call(2, 1, put_request(key, 50_000)).err());
    assert!(
        matches!(&error, Some(Error::Unavailable(cause)) if cause.contains("delete data")),
        "{error:?}"
    );
    let refuses = |id| sim.status(id, 1).unwrap().write_refusal.is_some();
    assert!((1..=3).any(refuses));
    sim.call(2, 1, propose(&Command::DeleteAll)).unwrap();
    sim.call(2, 1, put_request(0, 1_000)).unwrap();
    sim.run_for(SECOND);
    sim.nodes
        .values()
        .for_each(|node| assert!(node.disk.lock().used_bytes() < 200_000));
}

#[test]
fn idle_group_does_not_prevent_reclaiming_disk_space() {
    let mut sim = sim::with_group(0, 3, |node| node.config.snapshot_bytes = 500_000);
    sim.create(1, 2, &[1, 2, 3]).unwrap();
    sim.call(1, 2, propose(&Command::Swap(7))).unwrap();
    (0..60).for_each(|key| drop(sim.call(1, 1, put_request(key, 50_000)).unwrap()));
    sim.call(1, 1, propose(&Command::DeleteAll)).unwrap();
    sim.run_for(12 * SECOND);
    for id in 1..=3 {
        let disk = sim.nodes[&id].disk.lock().clone();
        // The limit allows for the log segment that holds the last large commit.
        assert!(
            disk.bytes(SNAPSHOTS) < 1_000 && disk.used_bytes() < 1_000_000,
            "{}",
            disk.used_bytes()
        );
        sim.lose_power(id);
        sim.start(id);
    }
    assert_eq!(sim.read(1, 2), Ok((7, 1)));
}

#[test]
fn leader_with_full_disk_transfers_leadership_to_a_voter() {
    for free in [0, 800_000] {
        let mut sim = sim::with_group(0, 4, |_| {});
        sim.call(1, 1, Request::add_learner(4, "node-4")).unwrap();
        let used = sim.nodes[&1].disk.lock().used_bytes();
        sim.node(1).disk.lock().capacity = Some(used + free);
        sim.run_for(SECOND);
        assert_eq!([sim.swap(4, 7), sim.swap(2, 8)], [(0, 0), (7, 1)]);
    }
}

#[test]
fn replica_with_full_disk_is_stuck_until_space_is_freed() {
    let mut sim = sim::with_group(0, 3, |_| {});
    let used = sim.nodes[&2].disk.lock().used_bytes();
    for (capacity, health) in [(Some(used), Health::Stuck), (None, Health::Serving)] {
        sim.node(2).disk.lock().capacity = capacity;
        sim.run_for(SECOND);
        assert_eq!(sim.status(1, 1).unwrap().followers[&2].health, Some(health));
        assert_eq!(sim.outage(2).contains("disk is full"), capacity.is_some());
    }
}

#[test]
fn durable_engine_writes_a_snapshot_file_only_for_a_new_member() {
    let mut sim = sim::with_group(0, 4, |node| {
        node.config.snapshot_bytes = 1_000;
        sim::engine(node).takes_batches = true;
    });
    (1..=50).for_each(|value| assert_eq!(sim.swap(1, value), (value - 1, value - 1)));
    for id in 1..=3 {
        assert!(sim.status(id, 1).unwrap().snapshot > 0);
        assert_eq!(sim.nodes[&id].disk.lock().bytes(SNAPSHOTS), 1);
        sim.lose_power(id);
        sim.start(id);
    }
    sim.call(1, 1, Request::add_member(4, "node-4")).unwrap();
    assert_eq!(sim.read_stale(4, 1), Ok((50, 50)));
    assert_eq!([1, 2, 3, 4].map(|id| sim.engine(id).loads), [0, 0, 0, 1]);
}

#[test]
fn slow_link_causes_no_retransmission_or_election() {
    let mut sim = sim::with_group(0, 4, |_| {});
    sim.network.bytes_per_second = Some(100_000);
    // This test makes four 3 MB transfers, each of which takes three times the request timeout.
    sim.call(2, 1, put_request(0, 3_000_000)).unwrap();
    sim.call(2, 1, Request::add_member(4, "node-4")).unwrap();
    assert!(sim.network.bytes < 13_000_000, "{}", sim.network.bytes);
    assert_eq!(sim.status(4, 1).unwrap().leadership.term, 1);
}

#[test]
fn shutdown_reports_a_state_that_it_cannot_save() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.swap(1, 7);
    sim.node(1).disk.lock().capacity = Some(200_000);
    sim.host(1).unwrap().stop();
    sim.run_for(SECOND);
    assert!(
        sim.node(1)
            .failure
            .take()
            .unwrap()
            .to_string()
            .contains("nearly full")
    );
}

#[test]
fn writes_do_not_stall_when_the_log_is_full() {
    let mut sim = sim::with_group(0, 3, |node| node.config.log_bytes = 1 << 20);
    let started = sim.now;
    for _ in 0..4 {
        let tokens = [0; 8].map(|key| sim.submit(1, 1, put_request(key, 300_000)));
        for token in tokens {
            sim.wait(token).unwrap();
        }
    }
    assert!(sim.now - started < 4 * SECOND, "{}", sim.now - started);
}

#[test]
fn full_engine_volume_refuses_writes_and_still_serves_queries_deletes_and_backups() {
    let mut sim = sim::with_group(0, 3, |node| {
        let mut engine = sim::engine(node);
        engine.takes_batches = true;
        engine.capacity = Some(3 << 20);
    });
    sim.swap(1, 7);
    let error = (0..=255).find_map(|key| sim.call(2, 1, put_request(key, 50_000)).err());
    assert_error(error.map_or(Ok(()), Err), "delete data");
    for id in 1..=3 {
        assert_eq!(sim.read(id, 1), Ok((7, 1)));
        assert_eq!(sim.outage(id), "");
    }
    assert!(sim.backup(2).unwrap().len() > 2_000_000);
    sim.call(2, 1, propose(&Command::DeleteAll)).unwrap();
    sim.call(2, 1, put_request(0, 50_000)).unwrap();
}

/// Has no state, and replies with as many bytes as a command asks for.
struct Echo;

impl StateMachine for Echo {
    type Command = usize;
    type Reply = ByteBuf;
    type Query = ();
    type Answer = ();
    const TICK: Option<Duration> = Some(Duration::from_millis(100));

    fn apply(&mut self, length: usize, _: &Context) -> io::Result<ByteBuf> {
        Ok(vec![7; length].into())
    }

    fn query(&self, (): ()) -> io::Result<()> {
        Ok(())
    }

    fn save(&self, _: &mut SnapshotWriter<'_>) -> io::Result<()> {
        Ok(())
    }

    fn load(&mut self, _: &mut SnapshotReader<'_>) -> io::Result<()> {
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn with_echo(reply_bytes: u64) -> Sim {
    let mut sim = sim::stopped(0, 3);
    for id in 1..=3 {
        sim.node(id).config.reply_bytes = reply_bytes;
        sim.start_with(id, |_| Ok(Echo));
    }
    sim.create(1, 1, &[1, 2, 3]).unwrap();
    sim.run_for(SECOND);
    sim
}

#[test]
fn received_replies_are_released_and_others_are_bounded() {
    for (is_confirmed, limit) in [(true, 10_000), (false, 700_000)] {
        let mut sim = with_echo(500_000);
        // Each start of a node begins a session.
        for _ in 0..30 {
            let token = sim.submit(3, 1, Request::propose::<Echo>(&100_000).unwrap());
            let applied = sim.status(1, 1).unwrap().applied;
            if is_confirmed {
                sim.wait(token).unwrap();
                sim.run_for(100 * MS);
            } else {
                sim.network.cuts.extend([(1, 3), (2, 3)]);
                sim.run_for(100 * MS);
                assert!(sim.status(1, 1).unwrap().applied > applied);
            }
            sim.kill(3);
            sim.network.heal();
            sim.start(3);
            sim.run_for(SECOND);
        }
        let bytes = sim.backup(1).unwrap().len();
        assert!(
            bytes < limit && (is_confirmed || bytes > 100_000),
            "{bytes}"
        );
    }
}

#[test]
fn log_of_an_idle_group_with_ticks_stays_short() {
    let mut sim = with_echo(1 << 20);
    sim.run_for(200 * SECOND);
    for id in 1..=3 {
        let status = sim.status(id, 1).unwrap();
        assert!(status.applied > 1_500, "{status:?}");
        assert!(status.applied - status.snapshot < 200, "{status:?}");
    }
}
