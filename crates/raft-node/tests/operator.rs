//! An operator loses and swaps volumes, revives old processes, repeats first starts and sets clocks
//! wrongly. No acknowledged write may be erased, no second cluster may answer, and no lease may
//! have two holders.

mod service;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use raft_node::host::{Host, Request, Response, Start};
use raft_node::{Error, NodeError, NodeId, backup};
use raft_node_sim::cluster::{Cluster, Contents, LOG, MS, SECOND};

use crate::sim::assert_error;
use service::{LEASE, Service, Volume};

const MEMBERS: [NodeId; 3] = [1, 2, 3];
/// The host on which old processes are revived.
const SPARE: NodeId = 4;
const EPOCH: u64 = 1_900_000_000 * SECOND;

/// A node's log and engine.
type Volumes = (Contents, Volume);

struct Site {
    sim: Cluster<Service>,
    founders: Vec<NodeId>,
    /// The number of each open command and when it was sent, by token.
    open: BTreeMap<u64, (u64, u64)>,
    commands: u64,
    /// The acknowledged commands, by their position.
    acknowledged: BTreeMap<usize, u64>,
    /// When each lease was requested and granted, by its command's position.
    leases: BTreeMap<usize, (u64, u64)>,
}

impl Site {
    fn new(seed: u64) -> Self {
        let mut sim = Cluster::new(seed, (1..=SPARE).map(|_| Service::default()));
        let snapshot_bytes = sim.pick(&[500, 1 << 20]);
        for node in sim.nodes.values_mut() {
            node.clock_offset = EPOCH;
            node.config.snapshot_bytes = snapshot_bytes;
        }
        let mut site = Self {
            founders: MEMBERS[..sim.pick(&[1, 3])].to_vec(),
            sim,
            open: BTreeMap::new(),
            commands: 0,
            acknowledged: BTreeMap::new(),
            leases: BTreeMap::new(),
        };
        site.found(None);
        site
    }

    fn found(&mut self, backup: Option<backup::Imported>) {
        self.start(2, Start::Join);
        self.start(3, Start::Join);
        self.start(1, Start::Bootstrap);
        self.create(1, backup);
        for id in [2, 3] {
            self.call(1, Request::add_member(id, &format!("node-{id}")))
                .unwrap();
        }
        self.serve(SECOND);
    }

    fn start(&mut self, id: NodeId, start: Start) {
        self.sim.node(id).start = start;
        self.sim.start(id);
    }

    fn create(&mut self, id: NodeId, backup: Option<backup::Imported>) {
        let members = self.sim.addresses(&self.founders);
        let create = |host: &mut Host, token| host.create_group(token, 1, &members, backup);
        self.sim.request(id, create);
    }

    /// Starts a node as at its very first start, or as at any later one.
    fn start_carelessly(&mut self, id: NodeId) {
        let first = if id == 1 {
            Start::Bootstrap
        } else {
            Start::Join
        };
        let start = self.sim.pick(&[first, first, Start::Reopen]);
        self.start(id, start);
        self.create(id, None);
    }

    /// Kills a node, and returns a copy of its volumes.
    fn unmount(&mut self, id: NodeId) -> Volumes {
        self.sim.kill(id);
        (self.sim.nodes[&id].disk.lock().clone(), self.engine(id))
    }

    fn engine(&self, id: NodeId) -> Volume {
        self.sim.nodes[&id]
            .application
            .volume
            .lock()
            .unwrap()
            .clone()
    }

    fn mount(&mut self, id: NodeId, (log, engine): Volumes) {
        self.sim.kill(id);
        *self.sim.node(id).disk.lock() = log;
        *self.sim.node(id).application.volume.lock().unwrap() = engine;
    }

    fn call(&mut self, id: NodeId, request: Request) -> Result<Response, Error> {
        let token = self.sim.submit(id, 1, request);
        let limit = self.sim.now + 300 * SECOND;
        while !self.sim.responses.contains_key(&token) {
            assert!(self.sim.step(limit), "{}", self.sim.describe());
            self.collect();
        }
        self.sim.responses.remove(&token).unwrap()
    }

    fn read(&mut self, id: NodeId) -> Result<(Vec<u64>, bool), Error> {
        self.call(id, Request::query::<Service>(&())?)?.value()
    }

    fn write(&mut self, id: NodeId, number: u64) -> Result<(usize, bool), Error> {
        self.call(id, Request::propose::<Service>(&number)?)?
            .value()
    }

    /// Sends commands to all hosts, also to those that are set up wrongly.
    fn serve(&mut self, time: u64) {
        let end = self.sim.now + time;
        while self.sim.now < end {
            self.commands += 1;
            let id = 1 + self.sim.random(SPARE);
            let request = Request::propose::<Service>(&self.commands).unwrap();
            let token = self.sim.submit(id, 1, request);
            self.open.insert(token, (self.commands, self.sim.now));
            let limit = self.sim.now + self.sim.random(600 * MS);
            while self.sim.step(limit) {
                self.collect();
            }
        }
    }

    fn collect(&mut self) {
        self.open.retain(|token, &mut (number, sent_at)| {
            let Some(result) = self.sim.responses.remove(token) else {
                return true;
            };
            if let Ok(response) = result {
                let (position, has_lease): (usize, bool) = response.value().unwrap();
                let other = self.acknowledged.insert(position, number);
                assert_eq!(other, None, "a second cluster has answered");
                if has_lease {
                    self.leases.insert(position, (sent_at, self.sim.now));
                }
            }
            false
        });
    }

    /// Starts all members with the volumes that they have now, and checks the rules.
    fn recover(&mut self) {
        self.sim.network.heal();
        MEMBERS
            .into_iter()
            .for_each(|id| self.start(id, Start::Reopen));
        self.serve(3 * SECOND);
        for id in MEMBERS {
            let expected = self.acknowledged.clone();
            let is_current = (0..8).any(|_| self.call(id, Request::read_index()).is_ok());
            assert!(
                is_current,
                "node {id} does not serve\n{}",
                self.sim.describe()
            );
            let writes = self.engine(id).writes;
            let is_kept = |(at, number): (&usize, &u64)| writes.get(*at) == Some(number);
            assert!(expected.iter().all(is_kept), "a write was erased");
        }
        for (first, second) in self.leases.values().zip(self.leases.values().skip(1)) {
            let held = u128::from(second.1.saturating_sub(first.0));
            assert!(held >= LEASE.as_micros(), "a lease had two holders");
        }
    }

    fn lose_logs(&mut self) {
        let first = self.sim.pick(&[0, 0, 1, 2]);
        let saved = Vec::from_iter(MEMBERS[first..].iter().map(|id| (*id, self.unmount(*id))));
        for (id, (_, engine)) in &saved {
            self.mount(*id, (Contents::default(), engine.clone()));
            self.start_carelessly(*id);
        }
        self.serve(3 * SECOND);
        for (id, volumes) in saved {
            assert_eq!(self.engine(id), volumes.1, "an engine was erased");
            self.mount(id, volumes);
        }
    }

    fn lose_engine(&mut self) {
        let id = self.sim.pick(&MEMBERS);
        let (log, _) = self.unmount(id);
        self.mount(id, (log, Volume::default()));
    }

    fn swap_volumes(&mut self) {
        let ids = self.sim.pick(&[[1, 2], [2, 3], [3, 1]]);
        let [one, other] = ids.map(|id| self.unmount(id));
        let swaps_logs = self.sim.random(3) == 0;
        for (id, own, theirs) in [(ids[0], &one, &other), (ids[1], &other, &one)] {
            let log = if swaps_logs { &theirs.0 } else { &own.0 };
            self.mount(id, (log.clone(), theirs.1.clone()));
            self.start(id, Start::Reopen);
        }
        self.serve(2 * SECOND);
        for (id, own, theirs) in [(ids[0], &one, &other), (ids[1], &other, &one)] {
            match self.sim.nodes[&id].failure {
                Some(NodeError::ForeignEngine(_)) => {
                    let (log, engine) = self.unmount(id);
                    assert_eq!(engine, theirs.1, "an engine was erased");
                    self.mount(id, (log, own.1.clone()));
                }
                Some(_) => self.mount(id, own.clone()),
                // The node's own snapshot has all that this engine had.
                None => assert!(self.engine(id).writes.starts_with(&theirs.1.writes)),
            }
        }
    }

    /// Node 1 is wiped, and comes back where its peers find it or knows where they are.
    fn repeat_first_start(&mut self) {
        let saved = self.unmount(1);
        let config = self.sim.nodes[&1].config.clone();
        self.mount(1, Volumes::default());
        if self.sim.random(2) == 0 {
            self.sim.node(1).config.address.push('+');
            self.sim.node(1).config.peers = self.sim.addresses(&[2, 3]);
            self.sim.network.cuts.extend([(1, 2), (1, 3)]);
        }
        self.start_carelessly(1);
        self.serve(4 * SECOND);
        self.sim.network.heal();
        self.serve(SECOND);
        assert!(!self.sim.nodes[&1].is_running(), "{}", self.sim.describe());
        self.mount(1, saved);
        self.sim.node(1).config = config;
    }

    fn revive(&mut self, id: NodeId, volumes: Volumes) {
        let running = |site: &Self| MEMBERS.map(|id| site.sim.nodes[&id].is_running());
        let before = running(self);
        self.mount(SPARE, volumes);
        self.sim.node(SPARE).config.id = id;
        self.start(SPARE, Start::Reopen);
        self.serve(3 * SECOND);
        self.sim.kill(SPARE);
        assert_eq!(running(self), before, "{}", self.sim.describe());
    }

    fn revive_copy(&mut self) {
        let id = self.sim.pick(&MEMBERS);
        let copy = self.unmount(id);
        self.recover();
        self.revive(id, copy);
    }

    /// The cluster is lost and restored, and then one of its old nodes returns.
    fn restore_and_revive(&mut self) {
        while !self.open.is_empty() {
            self.sim.step(u64::MAX);
            self.collect();
        }
        self.call(1, Request::read_index()).unwrap();
        let snapshot = self.call(1, Request::snapshot()).unwrap().snapshot;
        let mut bytes = Vec::new();
        snapshot.unwrap().write_backup(&mut bytes).unwrap();
        let old_id = self.sim.status(1, 1).unwrap().cluster_id;
        let survivor = self.sim.pick(&MEMBERS);
        let old = self.unmount(survivor);
        MEMBERS
            .into_iter()
            .for_each(|id| self.mount(id, Volumes::default()));
        self.sim.run_for(SECOND);
        let disk = Arc::new(self.sim.node(1).disk.clone());
        let imported = backup::import(disk, 1, 99, 0, &mut &bytes[..]).unwrap();
        if self.founders == [1] {
            // The restored node knows no other node yet.
            self.start(1, Start::Bootstrap);
            self.create(1, Some(imported));
            self.serve(2 * SECOND);
            self.revive(survivor, old.clone());
            self.found(None);
        } else {
            self.found(Some(imported));
        }
        let ids = MEMBERS.map(|id| self.sim.status(id, 1).unwrap().cluster_id);
        assert!(ids[0].is_some() && ids[0] != old_id && ids == [ids[0]; 3]);
        self.revive(survivor, old);
    }

    fn set_clocks(&mut self) {
        for _ in 0..3 {
            let id = self.sim.pick(&MEMBERS);
            let offsets = [EPOCH - 120 * SECOND, EPOCH, EPOCH + 86_400 * SECOND];
            self.sim.node(id).clock_offset = self.sim.pick(&offsets);
            let leader = self.sim.pick(&MEMBERS);
            self.sim
                .submit(leader, 1, Request::transfer_leadership(leader));
            self.serve(2 * SECOND);
        }
        // A backup is restored only with a clock that is right.
        self.sim.node(1).clock_offset = EPOCH;
    }
}

const MISTAKES: [fn(&mut Site); 7] = [
    Site::lose_logs,
    Site::lose_engine,
    Site::swap_volumes,
    Site::repeat_first_start,
    Site::revive_copy,
    Site::restore_and_revive,
    Site::set_clocks,
];

fn simulate(seed: u64) {
    let mut site = Site::new(seed);
    let first = MISTAKES.iter().cycle().nth((seed % 7) as usize).unwrap();
    for mistake in [*first, site.sim.pick(&MISTAKES)] {
        mistake(&mut site);
        site.recover();
    }
    assert!(site.acknowledged.len() >= 5 && !site.leases.is_empty());
}

fn assert_seeds_pass(seeds: Range<u64>) {
    let fails = |seed: &u64| std::panic::catch_unwind(|| simulate(*seed)).is_err();
    let failed = Vec::from_iter(seeds.filter(fails));
    assert!(failed.is_empty(), "failing seeds: {failed:?}");
}

#[test]
fn no_mistake_erases_a_write_founds_a_cluster_or_shortens_a_lease() {
    assert_seeds_pass(0..test_support::sized(14, 1_000));
}

#[test]
#[ignore = "long test"]
fn long_no_mistake_does_harm_in_10000_seeds() {
    std::thread::scope(|scope| {
        for first in (0..10_000).step_by(1_000) {
            scope.spawn(move || assert_seeds_pass(first..first + 1_000));
        }
    });
}

#[test]
fn each_start_refuses_a_directory_that_contradicts_it() {
    let mut site = Site::new(0);
    let refusal = |site: &mut Site, id, start| {
        site.sim.kill(id);
        site.start(id, start);
        site.sim.node(id).failure.take().unwrap().to_string()
    };
    assert!(refusal(&mut site, 1, Start::Bootstrap).contains("only once"));
    assert!(refusal(&mut site, SPARE, Start::Reopen).contains("has no log"));
    assert_eq!(site.sim.nodes[&SPARE].disk.lock().bytes(LOG), 0);

    let file = tempfile::NamedTempFile::new().unwrap();
    let node = &site.sim.nodes[&1];
    let disk = node.disk.clone();
    let recover = |service: &Service, path: &Path| {
        let service = service.clone();
        backup::recover(disk.clone(), 1, move |_| Ok(service.clone()), path)
    };
    let own = node.application.clone();
    assert_error(recover(&own, &file.path().join("below")), "below");
    let foreign = &site.sim.nodes[&2].application;
    assert_error(recover(foreign, file.path()), "not written with this log");
    site.start(1, Start::Reopen);
    assert!(site.sim.nodes[&1].is_running());
    site.sim.kill(1);
    recover(&own, file.path()).unwrap();
    assert!(refusal(&mut site, 1, Start::Reopen).contains("`recover` has used"));

    site.start(SPARE, Start::Join);
    site.founders = vec![SPARE];
    site.create(SPARE, None);
    assert_eq!(site.sim.status(SPARE, 1), None);
}

#[test]
fn node_that_nobody_has_added_leaves_no_trace_in_a_cluster() {
    let mut site = Site::new(0);
    site.sim.node(SPARE).config.peers = site.sim.addresses(&MEMBERS);
    site.start(SPARE, Start::Join);
    site.sim.run_for(2 * SECOND);
    site.mount(SPARE, Volumes::default());
    site.start(SPARE, Start::Join);
    site.call(1, Request::add_member(SPARE, "node-4")).unwrap();
}

#[test]
fn wiped_founder_stops_when_its_cluster_returns() {
    let mut site = Site::new(0);
    MEMBERS.into_iter().for_each(|id| site.sim.kill(id));
    site.mount(1, Volumes::default());
    site.founders = vec![1];
    site.start(1, Start::Bootstrap);
    site.create(1, None);
    site.write(1, 1_000).unwrap();
    for (id, is_running) in [(2, true), (3, false)] {
        site.start(id, Start::Reopen);
        site.sim.run_for(3 * SECOND);
        assert_eq!(site.sim.nodes[&1].is_running(), is_running);
    }
}

/// A copy of a whole volume looks like the original, and no peer that knows better is running.
#[test]
fn node_keeps_a_write_that_an_old_volume_has_outvoted() {
    for seed in 0..8 {
        let mut site = Site::new(seed);
        // A leader that has compacted its log sends a snapshot, which contradicts no entry.
        for node in site.sim.nodes.values_mut() {
            node.config.snapshot_bytes = 1 << 20;
        }
        site.sim.kill(3);
        let old = site.unmount(2);
        site.start(2, Start::Reopen);
        while site.write(1, 1_000).is_err() {}
        site.read(1).unwrap();
        let intact = site.unmount(1);
        site.mount(2, old);
        site.start(2, Start::Reopen);
        site.start(3, Start::Reopen);
        while site.write(3, 1_001).is_err() {}
        site.call(3, Request::transfer_leadership(3)).unwrap();
        for _ in 0..2 {
            site.sim.network.cuts.extend([(1, 2), (2, 1)]);
            site.start(1, Start::Reopen);
            site.sim.run_for(5 * SECOND);
            let failure = site.sim.node(1).failure.take();
            assert!(
                matches!(failure, Some(NodeError::Contradicted(1))),
                "{seed}: {failure:?}"
            );
            assert_eq!(site.engine(1).writes, intact.1.writes);
        }
    }
}

#[test]
fn lease_outlasts_an_outage_and_then_expires_without_a_command() {
    let mut site = Site::new(0);
    site.sim.run_for(10 * SECOND);
    assert!(site.write(1, 1_000).unwrap().1);
    MEMBERS.into_iter().for_each(|id| site.sim.kill(id));
    site.sim.run_for(3_600 * SECOND);
    MEMBERS
        .into_iter()
        .for_each(|id| site.start(id, Start::Reopen));
    assert!(site.read(2).unwrap().1);
    site.sim.run_for(6 * SECOND);
    assert!(!site.read(3).unwrap().1);
}

#[test]
fn rejected_command_leaves_the_replicas_serving() {
    let mut site = Site::new(0);
    assert_error(site.write(2, 0), "no number");
    site.recover();
}

#[test]
fn shutdown_of_the_leader_pauses_writes_for_less_than_a_third_of_a_timeout() {
    let mut site = Site::new(0);
    site.sim.host(1).unwrap().stop();
    let stopped_at = site.sim.now;
    site.write(2, 1_000).unwrap();
    assert!(site.sim.now - stopped_at < SECOND / 3);
    site.sim.run_for(100 * MS);
    assert!(!site.sim.nodes[&1].is_running());
}
