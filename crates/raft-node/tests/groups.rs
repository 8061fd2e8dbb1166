//! Many groups, and their creation, deletion and backups.

use std::sync::Arc;

use raft_node::host::{Request, Start};
use raft_node::{Error, backup};

use crate::sim::machine::{Command, Machine};
use crate::sim::{self, MS, SECOND, SNAPSHOTS, Sim, Steps, assert_error, propose};

fn write_to_all(sim: &mut Sim, node: u64, groups: u64) {
    let tokens: Vec<_> = (1..=groups)
        .map(|group| sim.submit(node, group, propose(&Command::Swap(group))))
        .collect();
    tokens
        .into_iter()
        .for_each(|token| drop(sim.wait(token).unwrap()));
}

#[test]
fn groups_share_syncs_packets_and_heartbeats() {
    let (mut sim, groups) = (
        sim::with_group(0, 3, |node| node.config.segment_bytes = 64 << 10),
        test_support::sized(200, 1_000),
    );
    let members = sim.addresses(&[1, 2, 3]);
    for group in 2..=groups {
        sim.request(1, |host, token| {
            host.create_group(token, group, &members, None);
        });
    }
    sim.run_for(25 * SECOND);
    let counts = |sim: &Sim| {
        [
            sim.network.packets,
            sim.nodes[&1].disk.lock().syncs,
            sim.jobs,
        ]
    };
    let [packets, syncs, jobs] = counts(&sim);
    sim.run_for(10 * SECOND);
    // The only packets are heartbeats between nodes: 6 links, 5 heartbeats a second, for 10
    // seconds.
    assert_eq!(counts(&sim), [packets + 300, syncs, jobs]);

    let [packets, ..] = counts(&sim);
    write_to_all(&mut sim, 1, groups);
    assert!(counts(&sim)[0] - packets < 50 && counts(&sim)[1] - syncs < 20);

    sim.run_for(25 * SECOND);
    sim.kill(1);
    write_to_all(&mut sim, 2, groups);
    assert_eq!(sim.read(3, groups), Ok((groups, 2)));
}

#[test]
fn follower_answers_linearizable_queries_itself() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.run_for(3 * SECOND);
    for value in 1..=20 {
        sim.swap(1, value);
        assert_eq!(sim.read(3, 1), Ok((value, value)));
    }
    assert_eq!([1, 3].map(|id| sim.engine(id).queries), [0, 20]);
}

#[test]
fn deleted_group_is_destroyed_everywhere_and_stays_deleted() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.swap(1, 7);
    sim.run_for(200 * MS);
    sim.shut_down(3);
    sim.call(2, 1, Request::delete()).unwrap();
    sim.run_for(SECOND);
    for id in 1..=3 {
        sim.lose_power(id);
        sim.start(id);
    }
    sim.run_for(3 * SECOND);
    for id in 1..=3 {
        assert_eq!(sim.read(id, 1), Err(Error::NoGroup(1)));
        assert_eq!(
            (
                &sim.engine(id).destroyed[..],
                sim.nodes[&id].disk.lock().bytes(SNAPSHOTS)
            ),
            (&[1][..], 1)
        );
        assert_error(sim.create(id, 1, &[1, 2, 3]), "deleted");
    }
}

#[test]
fn different_groups_with_the_same_id_do_not_merge() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.create(2, 1, &[1, 2, 3]).unwrap();
    assert_error(sim.create(2, 1, &[1, 2]), "other members");
    for id in [1, 2] {
        sim.create(id, 0, &[id]).unwrap();
        sim.call(id, 0, propose(&Command::Swap(id))).unwrap();
    }
    assert_error(
        sim.call(1, 0, Request::add_member(2, "node-2")),
        "another group",
    );
    assert_eq!([sim.read(1, 0), sim.read(2, 0)], [Ok((1, 1)), Ok((2, 1))]);
}

pub(crate) fn restore(mut bytes: &[u8]) -> std::io::Result<Sim> {
    let mut sim = sim::stopped(1, 3);
    sim.node(1).start = Start::Join;
    sim.node(2).start = Start::Bootstrap;
    let imported = backup::import(Arc::new(sim.node(2).disk.clone()), 1, 99, 0, &mut bytes)?;
    (1..=3).for_each(|id| sim.start(id));
    let members = sim.addresses(&[1, 2, 3]);
    sim.request(2, |host, token| {
        host.create_group(token, 1, &members, Some(imported));
    });
    Ok(sim)
}

#[test]
fn backup_restores_a_new_cluster_unless_it_is_damaged() {
    let mut sim = sim::with_group(0, 3, |node| sim::engine(node).takes_batches = true);
    sim.swap(1, 7);
    sim.call(3, 1, Request::read_index()).unwrap();
    let (snapshot, mut bytes) = (
        sim.call(3, 1, Request::snapshot())
            .unwrap()
            .snapshot
            .unwrap(),
        Vec::new(),
    );
    sim.swap(1, 8);
    sim.call(3, 1, Request::snapshot()).unwrap();
    sim.run_for(SECOND);
    snapshot.write_backup(&mut bytes).unwrap();

    let mut restored = restore(&bytes).unwrap();
    assert_eq!(restored.swap(2, 9), (7, 1));
    let (old, new) = (sim.status(1, 1).unwrap(), restored.status(2, 1).unwrap());
    assert!(
        new.applied > old.applied + 1_000_000 && new.leadership.term > old.leadership.term + 1_000
    );
    restored.kill(2);
    assert_eq!(restored.read(3, 1), Ok((9, 2)));
    for at in 0..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1;
        assert!(restore(&flipped).is_err() && restore(&bytes[..at]).is_err());
    }
}

#[test]
fn backup_restored_under_a_running_groups_id_does_not_serve() {
    let (mut sim, mut bytes) = (sim::with_group(0, 3, |_| {}), Vec::new());
    sim.create(1, 0, &[1]).unwrap();
    sim.call(1, 0, propose(&Command::Swap(7))).unwrap();
    let snapshot = sim.call(1, 0, Request::snapshot()).unwrap().snapshot;
    snapshot.unwrap().write_backup(&mut bytes).unwrap();
    sim.call(1, 0, propose(&Command::Swap(8))).unwrap();

    let disk = Arc::new(sim.node(2).disk.clone());
    let imported = backup::import(disk, 0, 99, 0, &mut &bytes[..]).unwrap();
    let members = sim.addresses(&[1, 2, 3]);
    sim.request(2, |host, token| {
        host.create_group(token, 0, &members, Some(imported));
    });
    for id in [2, 3] {
        assert_error(sim.read(id, 0), "another group");
        sim.call(id, 0, Request::read_index()).unwrap_err();
        assert_error(sim.call(id, 0, propose(&Command::Swap(9))), "another group");
    }
    sim.call(2, 0, Request::delete()).unwrap();
    assert_eq!(sim.read(1, 0), Ok((8, 2)));
}

#[test]
fn group_created_under_a_running_groups_id_is_deleted_without_a_quorum() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.create(1, 0, &[1, 2]).unwrap();
    sim.call(1, 0, propose(&Command::Swap(7))).unwrap();
    sim.create(3, 0, &[1, 2, 3]).unwrap();
    assert_error(sim.read(3, 0), "another group");
    sim.call(3, 0, Request::delete()).unwrap();
    assert!(sim.status(3, 0).is_none());
    assert_eq!([sim.read(1, 0), sim.read(2, 0)], [Ok((7, 1)), Ok((7, 1))]);
}

#[test]
fn backup_recovered_from_a_survivor_includes_unapplied_writes() {
    let (mut sim, file) = (
        sim::with_group(0, 3, |_| {}),
        tempfile::NamedTempFile::new().unwrap(),
    );
    sim.kill(3);
    sim.swap(1, 7);
    sim.lose_power(2);
    let node = sim.node(2);
    backup::recover(
        node.disk.clone(),
        1,
        Machine::<1>::opener(node.application.engine.clone()),
        file.path(),
    )
    .unwrap();
    assert_eq!(
        restore(&std::fs::read(&file).unwrap()).unwrap().read(2, 1),
        Ok((7, 1))
    );
}

#[test]
fn create_group_cannot_add_members_to_an_existing_group() {
    let mut sim = sim::with_group(0, 4, |_| {});
    sim.create(1, 0, &[1]).unwrap();
    sim.call(1, 0, propose(&Command::Swap(7))).unwrap();
    sim.create(2, 0, &[1, 2, 3]).unwrap();
    assert_error(sim.call(2, 0, propose(&Command::Swap(8))), "add_member");

    sim.swap(1, 7);
    assert_error(sim.create(4, 1, &[1, 2, 4]), "belongs to no cluster");
    assert_error(
        sim.call(1, 1, Request::move_member(33, 4, "node-4")),
        "33 is no member",
    );
    sim.call(1, 1, Request::move_member(3, 4, "node-4"))
        .unwrap();
    assert_eq!(sim.read(4, 1), Ok((7, 1)));
}

#[test]
fn group_that_fails_everywhere_can_be_deleted() {
    let mut sim = sim::with_group(0, 3, |node| sim::engine(node).is_broken = true);
    assert_error(
        sim.call(2, 1, propose(&Command::Swap(7))),
        "make `apply` reply",
    );
    sim.call(2, 1, Request::delete()).unwrap();
    assert_eq!(sim.read(2, 1), Err(Error::NoGroup(1)));
}

#[test]
fn each_restore_of_a_backup_issues_higher_terms_and_create_group_still_works() {
    let mut sim = sim::with_group(0, 4, |node| node.clock_offset = 1_900_000_000 * SECOND);
    sim.swap(1, 7);
    let (mut backup, mut terms) = (sim.backup(1).unwrap(), Vec::new());
    let restore = |sim: &mut Sim, group, backup: &[u8]| {
        let (disk, members) = (Arc::new(sim.node(1).disk.clone()), sim.addresses(&[1, 2]));
        let imported = backup::import(disk, group, 99, 0, &mut &*backup).ok();
        let token = sim.request(1, |host, it| {
            host.create_group(it, group, &members, imported);
        });
        sim.wait(token)
    };
    for group in 2..=5 {
        restore(&mut sim, group, &backup).unwrap();
        sim.call(2, group, propose(&Command::Swap(8))).unwrap();
        terms.push((
            sim.status(1, group).unwrap().leadership.term,
            sim.engine(1).last_token,
        ));
        // The last two restores use the backup of a restored group.
        if group == 3 {
            let snapshot = sim.call(1, group, Request::snapshot()).unwrap().snapshot;
            backup.clear();
            snapshot.unwrap().write_backup(&mut backup).unwrap();
        }
    }
    assert!(
        terms.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1),
        "{terms:?}"
    );
    sim.call(1, 5, Request::add_member(4, "node-4")).unwrap();
    sim.create(1, 5, &[1, 2]).unwrap();

    sim.node(1).clock_offset -= 3_600 * SECOND;
    assert_error(restore(&mut sim, 6, &backup), "clock is behind");
}
