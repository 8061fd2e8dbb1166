//! Simulates clients, administrators and faults, all derived from one seed. The history must pass
//! the linearizability checker, and afterwards all replicas must converge and become idle.

use std::collections::{BTreeMap, BTreeSet};

use linearizability::{Budget, Outcome, Recorder, check};
use raft_node::host::Request;
use raft_node::{Error, GroupId, NodeError, NodeId};

use crate::sim::machine::{Account, Command, Machine, Specification};
use crate::sim::{self, MS, SECOND, Sim, Steps, put_request};

const NODES: u64 = 5;
const GROUPS: u64 = 3;
/// The only nodes that the test ever removes, so that each group keeps three voters.
const REMOVABLE: [NodeId; 2] = [4, 5];
const CLIENTS_MAX: usize = 12;

struct Run {
    sim: Sim,
    /// The only node whose files are damaged.
    victim: NodeId,
    /// The input of each open request, by token.
    open: BTreeMap<u64, (GroupId, Option<u64>)>,
    history: Recorder<(GroupId, Option<u64>), Account>,

    /// The tokens and values of the writes whose outcome is unknown.
    unknown: Vec<(u64, u64)>,
    observed: BTreeSet<u64>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut sim = sim::stopped(seed, NODES);
        for id in 1..=NODES {
            let sizes = sim.pick(&[(2_000, 1 << 20), (1 << 20, 8_000), (1 << 20, 1 << 20)]);
            let takes_batches = sim.random(2) == 0;
            sim.engine(id).takes_batches = takes_batches;
            let config = &mut sim.node(id).config;
            (config.snapshot_bytes, config.log_bytes) = sizes;
            config.lease_reads = seed % 2 == 1;
            sim.start(id);
        }
        for group in 1..=GROUPS {
            sim.create(
                group,
                group,
                &[1, 2, 3, 4][..if group == 1 { 4 } else { 3 }],
            )
            .unwrap();
            // A node creates a group only once it belongs to the cluster.
            sim.run_for(SECOND);
        }
        let (open, history, unknown, observed) = Default::default();
        Self {
            victim: 1 + sim.random(NODES),
            sim,
            open,
            history,
            unknown,
            observed,
        }
    }

    fn invoke(&mut self, node: NodeId, group: GroupId, value: Option<u64>) {
        let request = match (value, self.sim.random(3) == 0) {
            (None, false) => Request::query::<Machine<1>>(&()),
            (None, true) => Request::query_leased::<Machine<1>>(&()),
            (Some(value), false) => Request::propose::<Machine<1>>(&Command::Swap(value)),
            (Some(value), true) => {
                Request::propose_once::<Machine<1>>(&value.to_le_bytes(), &Command::Swap(value))
            }
        };
        let request = request.unwrap();
        let token = self.sim.submit(node, group, request);
        self.history.invoke(token, (group, value)).unwrap();
        self.open.insert(token, (group, value));
    }

    fn run_for(&mut self, time: u64) {
        let limit = self.sim.now + time;
        while self.sim.step(limit) {
            while let Some((token, result)) = self.sim.responses.pop_first() {
                match (self.open.remove(&token), result) {
                    (None, _) => {}
                    (_, Ok(response)) => {
                        let account: Account = response.value().unwrap();
                        self.observed.insert(account.0);
                        self.history.respond(token, account).unwrap();
                    }
                    (Some((_, Some(value))), Err(Error::Unknown(_))) => {
                        self.unknown.push((token, value));
                    }
                    (_, Err(error @ (Error::Failed(_) | Error::Refused(_)))) => panic!("{error}"),
                    (_, Err(_)) => self.history.fail(token).unwrap(),
                }
            }
        }
    }

    fn inject_fault(&mut self) {
        let sim = &mut self.sim;
        let [node, other] = [(); 2].map(|()| 1 + sim.random(NODES));
        match sim.random(20) {
            0 => sim.kill(node),
            1 | 2 => lose_power(sim, node),
            3 => (1..=NODES).for_each(|node| lose_power(sim, node)),
            4 => drop(sim.host(node).map(|host| host.stop())),
            5 => sim
                .network
                .cuts
                .extend((1..=NODES).flat_map(|other| [(node, other), (other, node)])),
            6 => drop(sim.network.cuts.insert((node, other))),
            7 => sim.network.fault_rate = sim.pick(&[5, 100]),
            8 => sim.network.bytes_per_second = Some(20_000),
            9 => sim.node(node).job_time = sim.random(2 * SECOND),
            10 => {
                let (free, mut disk) = (
                    sim.pick(&[0, 300_000, 800_000]),
                    sim.nodes[&node].disk.lock(),
                );
                disk.capacity = Some(disk.used_bytes() + free);
            }
            // Restart the node before damaging its files. Startup syncs all data, so the damage
            // cannot be mistaken for a torn write.
            11 | 12 if sim.nodes[&self.victim].is_running() => {
                sim.kill(self.victim);
                sim.start(self.victim);
                sim.kill(self.victim);
                sim.damage(self.victim, node == 1);
                sim.start(self.victim);
            }
            13 if node == 2 || node == 4 => {
                sim.kill(node);
                sim.node(node).config.address.push('+');
                sim.start(node);
            }
            14 => sim.engine(node).is_broken = true,
            15 | 16 => {
                sim.kill(node);
                sim.node(node).application.version = 2;
                sim.start(node);
            }
            _ => self.heal(),
        }
    }

    fn administer(&mut self, node: NodeId, group: GroupId) {
        let sim = &mut self.sim;
        let [member, other] = [(); 2].map(|()| sim.pick(&REMOVABLE));
        let address = &sim.nodes[&member].config.address.clone();
        let request = match sim.random(8) {
            0 => Request::add_member(member, address),
            1 => Request::add_learner(member, address),
            2 => Request::remove_member(member),
            3 => Request::move_member(other, member, address),
            4 => Request::snapshot(),
            5 => put_request(0, sim.pick(&[10, 50_000])),
            _ => Request::transfer_leadership(1 + sim.random(NODES)),
        };
        sim.submit(node, group, request);
    }

    fn heal(&mut self) {
        let sim = &mut self.sim;
        sim.network.heal();
        for id in 1..=NODES {
            sim.engine(id).is_broken = false;
            sim.node(id).job_time = 0;
            sim.node(id).disk.lock().capacity = None;
            match &sim.nodes[&id].failure {
                Some(NodeError::LogDamaged | NodeError::Superseded(_)) => {
                    assert_eq!(id, self.victim, "{}", sim.describe());
                }
                _ => sim.start(id),
            }
        }
    }

    fn serve(&mut self, steps: u64, has_faults: bool) {
        for _ in 0..steps {
            let (node, group) = (1 + self.sim.random(NODES), 1 + self.sim.random(GROUPS));
            match self.sim.random(100) {
                0..4 if has_faults => self.inject_fault(),
                4 => self.heal(),
                5..12 => self.administer(node, group),
                12..18 if self.open.len() < CLIENTS_MAX => (1..=3)
                    .for_each(|place| self.invoke(node, group, Some(self.sim.now | place << 40))),
                kind if self.open.len() < CLIENTS_MAX => {
                    self.invoke(node, group, (kind < 60).then_some(self.sim.now));
                }
                _ => {}
            }
            let bound = self.sim.pick(&[2 * MS, 10 * MS, 400 * MS]);
            let time = 1 + self.sim.random(bound);
            self.run_for(time);
        }
    }

    /// Ends the faults, and finishes the rolling upgrade under load.
    fn recover(&mut self) {
        for id in 1..=NODES {
            if std::mem::replace(&mut self.sim.node(id).application.version, 2) == 1 {
                self.sim.kill(id);
            }
            self.heal();
            self.serve(20, false);
        }
        for _ in 0..2 {
            self.heal();
            self.run_for(45 * SECOND);
        }
        (1..=GROUPS).for_each(|group| (1..=NODES).for_each(|node| self.invoke(node, group, None)));
        self.run_for(12 * SECOND);
        assert!(
            self.open.is_empty(),
            "requests hang: {:?}\n{}",
            self.open,
            self.sim.describe()
        );
    }

    fn assert_converged(&mut self) {
        let (sim, healthy) = (&mut self.sim, if self.victim == 1 { 2 } else { 1 });
        let description = sim.describe();
        for group in 1..=GROUPS {
            let (expected, status) = (
                sim.read(healthy, group).expect(&description),
                sim.status(healthy, group).unwrap(),
            );
            for id in 1..=NODES {
                let is_member = status.voters.contains(&id) || status.learners.contains(&id);
                let found = sim.status(id, group).map(|it| (it.applied, it.outage));
                if is_member && sim.nodes[&id].is_running() {
                    assert_eq!(found, Some((status.applied, None)), "{description}");
                    assert_eq!(sim.read_stale(id, group), Ok(expected));
                } else {
                    assert_eq!(found, None, "{description}");
                }
            }
        }
        sim.run_for(SECOND);
        let (jobs, packets) = (sim.jobs, sim.network.packets);
        sim.run_for(4 * SECOND);
        assert_eq!(sim.jobs, jobs, "{description}");
        assert!(
            sim.network.packets - packets <= 4 * 5 * NODES * (NODES - 1),
            "{description}"
        );
    }
}

fn lose_power(sim: &mut Sim, node: NodeId) {
    sim.lose_power(node);
    sim.engine(node).lose_unsynced_batches();
}

/// Runs and checks one simulation. Returns the number of observed values, and the number of bytes
/// sent.
fn simulate(seed: u64) -> (usize, u64) {
    eprintln!("seed {seed}");
    let mut run = Run::new(seed);
    run.serve(800, true);
    run.recover();
    run.assert_converged();
    // Complete each write of unknown outcome with the reply that a replica computed for it. Each
    // write that stays open would double the checker's search space.
    for (token, value) in run.unknown {
        let intact = (1..=NODES).filter(|id| *id != run.victim);
        match intact
            .chain([run.victim])
            .find_map(|id| run.sim.engine(id).swapped.get(&value).copied())
        {
            Some(reply) => run.history.respond(token, reply).unwrap(),
            None => run.history.fail(token).unwrap(),
        }
    }
    let outcome = check(&Specification, &run.history.finish(), Budget::default());
    assert!(matches!(outcome, Outcome::Linearizable(_)), "{outcome:?}");
    (run.observed.len(), run.sim.network.bytes)
}

/// `SIM_SEEDS=FIRST..END` chooses the seeds.
#[test]
fn histories_are_linearizable_under_all_faults() {
    let seeds = std::env::var("SIM_SEEDS").map_or_else(
        |_| 0..test_support::sized(2, 100),
        |range| {
            let (first, end) = range.split_once("..").unwrap();
            first.parse().unwrap()..end.parse().unwrap()
        },
    );
    let run = |seed| std::panic::catch_unwind(|| simulate(seed).0).map_err(|_| seed);
    let (writes, failed): (Vec<_>, Vec<_>) = seeds.map(run).partition(Result::is_ok);
    assert!(failed.is_empty(), "failing seeds: {failed:?}");
    assert!(
        writes.iter().flatten().sum::<usize>() > 50 * writes.len(),
        "{writes:?}"
    );
}

#[test]
#[ignore = "long test"]
fn long_same_seed_gives_the_same_run() {
    assert_eq!(simulate(1), simulate(1));
}
