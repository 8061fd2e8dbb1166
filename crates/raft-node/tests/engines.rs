//! The contract with storage engines: batches, reads, and snapshots that load.

use std::collections::HashMap;
use std::io;

use raft_node::host::Request;
use raft_node::{Context, Error, SnapshotReader, SnapshotWriter, StateMachine};
use serde::{Deserialize, Serialize};

use crate::groups::restore;
use crate::sim::machine::Command;
use crate::sim::{self, MS, SECOND, SNAPSHOTS, Sim, Steps, assert_error, propose};

fn with_batches(count: u64) -> Sim {
    sim::with_group(0, count, |node| {
        node.config.snapshot_bytes = 1_000;
        sim::engine(node).takes_batches = true;
    })
}

#[test]
fn engine_resumes_from_any_batch_since_its_last_sync_without_a_snapshot_file() {
    let mut sim = with_batches(3);
    for value in 1..=60 {
        assert_eq!(sim.swap(1 + value % 3, value), (value - 1, value - 1));
        if value % 20 < 2 {
            for id in 1..=3 {
                sim.lose_power(id);
                if value % 20 == 0 {
                    sim.engine(id).lose_unsynced_batches();
                }
                sim.start(id);
            }
        }
    }
    for id in 1..=3 {
        assert_eq!(sim.read(id, 1), Ok((60, 60)));
        assert!(sim.status(id, 1).unwrap().snapshot > 0 && sim.engine(id).loads == 0);
    }
}

#[test]
fn retry_gets_its_reply_from_the_records_after_the_leader_has_crashed() {
    let mut sim = with_batches(3);
    sim.swap(3, 6);
    let token = sim.submit(3, 1, propose(&Command::Swap(7)));
    while !sim.engine(1).swapped.contains_key(&7) {
        assert!(sim.step(10 * SECOND));
    }
    // Node 3 never hears the answer, and only node 1 can lead again.
    sim.network.cuts.extend([(1, 3), (2, 3), (2, 1)]);
    sim.kill(2);
    sim.kill(1);
    sim.start(1);
    sim.network.heal();
    assert_eq!(sim.wait(token).unwrap().value(), Ok((6u64, 1u64)));
    assert_eq!(sim.read(1, 1), Ok((7, 2)));
}

#[test]
fn downgraded_engine_asks_for_its_version_and_keeps_its_state() {
    let mut sim = with_batches(3);
    let restart = |sim: &mut Sim, version| {
        (1..=3).for_each(|id| sim.shut_down(id));
        for id in 1..=3 {
            sim.node(id).application.version = version;
            sim.start(id);
        }
    };
    restart(&mut sim, 2);
    (1..=60).for_each(|value| _ = sim.swap(1, value));
    restart(&mut sim, 1);
    sim.run_for(SECOND);
    assert!((1..=3).all(|id| sim.outage(id).contains("upgrade this node")));
    restart(&mut sim, 2);
    assert_eq!(sim.swap(1, 0).0, 60);
}

#[test]
fn records_of_a_batch_do_not_grow_with_the_sessions() {
    let mut sim = with_batches(3);
    sim.swap(1, 0);
    let first = sim.engine(1).record_bytes;
    // Each start of a node begins a session.
    for value in 0..40 {
        sim.kill(3);
        sim.start(3);
        sim.swap(3, value);
    }
    sim.swap(1, 0);
    // The header has nine bytes for each bucket of sessions.
    assert!(sim.engine(1).record_bytes < first + 40 * 12, "{first}");
}

#[test]
fn direct_read_after_read_index_is_fresh() {
    let mut sim = with_batches(3);
    for (value, id) in (1..=6).zip([1, 2, 3].into_iter().cycle()) {
        sim.swap(1, value);
        sim.call(id, 1, Request::read_index()).unwrap();
        assert_eq!(sim.engine(id).committed[&1].0.account, (value, value));
    }
}

#[test]
fn neither_a_compaction_nor_a_start_reads_the_engine() {
    let mut sim = sim::with_group(0, 3, |node| {
        node.config.snapshot_bytes = 1_000;
        node.config.digest_interval *= 1_000;
        sim::engine(node).takes_batches = true;
    });
    sim.swap(1, 0);
    sim.run_for(5 * SECOND);
    let scans = |sim: &Sim| [1, 2, 3].map(|id| sim.engine(id).saves);
    let before = scans(&sim);
    for _round in 0..3 {
        let compacted = sim.status(2, 1).unwrap().snapshot;
        (1..=100).for_each(|value| _ = sim.swap(1, value));
        sim.run_for(SECOND);
        assert!(sim.status(2, 1).unwrap().snapshot > compacted);
        sim.shut_down(2);
        sim.lose_power(3);
        (2..=3).for_each(|id| sim.start(id));
    }
    assert_eq!(sim.read(3, 1), Ok((100, 301)));
    assert_eq!(scans(&sim), before);
}

#[test]
fn slow_digests_take_a_twentieth_of_the_time_and_delay_no_command() {
    let mut sim = sim::with_group(0, 3, |node| sim::engine(node).takes_batches = true);
    // An even group can freeze its state.
    sim.create(1, 2, &[1, 2, 3]).unwrap();
    (1..=3).for_each(|id| sim.engine(id).save_time = 5 * SECOND);
    let before = sim.engine(1).saves;
    for value in 0..600 {
        let started = sim.now;
        sim.call(1, 2, propose(&Command::Swap(value))).unwrap();
        assert!(sim.now - started < SECOND / 2);
        sim.run_for(SECOND);
    }
    // The first two digests measure the time.
    let digests = sim.engine(1).saves - before;
    assert!((4..=2 + 600 / 100 + 1).contains(&digests), "{digests}");
    assert!(sim.status(1, 2).unwrap().verified > 400);
}

#[test]
fn idle_engine_is_not_hashed_before_a_read() {
    let mut sim = with_batches(3);
    sim.swap(1, 7);
    sim.run_for(60 * SECOND);
    let saves = sim.engine(1).saves;
    assert_eq!((sim.read(1, 1), sim.engine(1).saves), (Ok((7, 1)), saves));
}

#[test]
fn slow_query_delays_neither_commands_nor_other_queries() {
    let mut sim = with_batches(3);
    sim.swap(1, 7);
    sim.run_for(SECOND);
    sim.node(1).job_time = 100 * SECOND;
    let slow = sim.submit(
        1,
        1,
        Request::query::<sim::machine::Machine<1>>(&()).unwrap(),
    );
    sim.run_for(100 * MS);
    let started = sim.now;
    sim.node(1).job_time = 0;
    assert_eq!((sim.swap(1, 8), sim.read(1, 1)), ((7, 1), Ok((8, 2))));
    assert!(sim.now - started < SECOND);
    assert_error(sim.wait(slow), "not returned in time");
    assert_eq!(sim.outage(1), "");
}

#[test]
fn snapshot_that_does_not_load_is_no_backup_and_replaces_no_log() {
    for kind in ["in memory", "batches"] {
        let mut sim = sim::with_group(0, 3, |node| {
            let mut engine = sim::engine(node);
            engine.takes_batches = kind == "batches";
            engine.load_forgets_fees = true;
        });
        sim.swap(1, 7);
        assert_error(sim.backup(1), "cannot be loaded again");
        sim.run_for(5 * SECOND);
        assert_eq!(
            (sim.read_stale(1, 1), sim.outage(1)),
            (Ok((7, 1)), String::new())
        );
        assert_eq!(sim.nodes[&1].disk.lock().bytes(SNAPSHOTS), 1, "{kind}");

        (1..=3).for_each(|id| sim.host(id).unwrap().stop());
        sim.run_for(SECOND);
        assert_eq!(sim.node(1).failure.is_some(), kind == "in memory");
        (1..=3).for_each(|id| sim.start(id));
        assert_eq!(sim.read(2, 1), Ok((7, 1)));
    }
}

#[test]
fn engine_with_batches_needs_a_scratch_instance_only_for_backups() {
    let mut sim = with_batches(4);
    sim.swap(1, 7);
    assert_eq!(
        restore(&sim.backup(1).unwrap()).unwrap().read(2, 1),
        Ok((7, 1))
    );
    sim.engine(1).lacks_scratch = true;
    assert_error(sim.backup(1), "open_scratch");
    sim.swap(1, 8);
    sim.call(1, 1, Request::add_member(4, "node-4")).unwrap();
    assert_eq!((sim.read_stale(4, 1), sim.engine(1).loads), (Ok((8, 2)), 0));
}

#[test]
fn state_that_is_read_directly_is_not_reloaded_for_a_backup() {
    let mut sim = sim::with_group(0, 3, |_| {});
    sim.swap(1, 7);
    sim.call(1, 1, Request::read_index()).unwrap();
    sim.backup(1).unwrap();
    assert_eq!(sim.engine(1).loads, 0);
}

/// A name that its own `Deserialize` refuses if it is empty.
#[derive(Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Name(String);

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        assert_ne!(text, "panic");
        if text.is_empty() {
            Err("an empty name")
        } else {
            Ok(Self(text))
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Flags {
    revision: u64,
    #[serde(flatten)]
    names: HashMap<String, bool>,
}

/// Sets flags. `C` is the type of its commands.
struct Settings<C>(Flags, std::marker::PhantomData<fn() -> C>);

impl<C> Settings<C> {
    fn open(_: u64) -> io::Result<Self> {
        Ok(Self(Flags::default(), std::marker::PhantomData))
    }
}

impl<C: Serialize + serde::de::DeserializeOwned + 'static> StateMachine for Settings<C> {
    type Command = C;
    type Reply = ();
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, _: C, context: &Context) -> io::Result<()> {
        self.0.revision += 1;
        self.0.names.insert(context.index.to_string(), true);
        Ok(())
    }

    fn query(&self, (): ()) -> io::Result<usize> {
        Ok(self.0.names.len())
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        output.write(&self.0)
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        input.read().map(|flags| self.0 = flags)
    }

    fn clear(&mut self) -> io::Result<()> {
        self.0 = Flags::default();
        Ok(())
    }
}

fn set(sim: &mut Sim, id: u64, name: &str) -> Result<(), Error> {
    let request = Request::propose::<Settings<String>>(&name.to_owned())?;
    sim.call(id, 1, request).map(drop)
}

fn count(sim: &mut Sim, id: u64) -> Result<usize, Error> {
    sim.call(id, 1, Request::query::<Settings<String>>(&())?)?
        .value()
}

#[test]
fn flattened_hash_map_survives_digests_a_restart_and_a_backup() {
    let mut sim = sim::stopped(0, 3);
    (1..=3).for_each(|id| sim.start_with(id, Settings::<String>::open));
    sim.create(1, 1, &[1, 2, 3]).unwrap();
    (0..12).for_each(|_| set(&mut sim, 1, "flag").unwrap());
    sim.run_for(15 * SECOND);
    let backup = sim.backup(2).unwrap();
    (1..=3).for_each(|id| assert_eq!(sim.outage(id), ""));
    (1..=3).for_each(|id| sim.shut_down(id));
    (1..=3).for_each(|id| sim.start(id));
    assert_eq!(count(&mut sim, 3), Ok(12));

    let mut restored = restore(&backup).unwrap();
    restored.run_for(10 * MS);
    for id in 1..=3 {
        restored.kill(id);
        restored.start_with(id, Settings::<String>::open);
    }
    assert_eq!(count(&mut restored, 2), Ok(12));
}

#[test]
fn command_that_cannot_be_decoded_is_refused_also_if_its_origin_accepts_it() {
    let mut sim = sim::stopped(0, 3);
    (1..=2).for_each(|id| sim.start_with(id, Settings::<Name>::open));
    sim.start_with(3, Settings::<String>::open);
    sim.create(1, 1, &[1, 2, 3]).unwrap();
    set(&mut sim, 1, "first").unwrap();
    for (id, name) in [(1, ""), (2, ""), (3, ""), (1, "panic"), (3, "panic")] {
        assert!(matches!(set(&mut sim, id, name), Err(Error::Refused(_))));
    }
    set(&mut sim, 3, "second").unwrap();
    assert_eq!(count(&mut sim, 2), Ok(2));
}
