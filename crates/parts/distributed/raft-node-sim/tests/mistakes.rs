//! An engine in a file, with one typical mistake at a time. The check must name each.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raft_node::{
    Batch, CheckpointRecords, Context, QueryFn, SnapshotReader, SnapshotWriter, StateMachine,
};
use raft_node_sim::{Check, Failure, Mistake, Random};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    UnorderedIteration,
    WallClock,
    LeaseOnInstant,
    RollbackOfBatch,
    ReaderLags,
    LoadForgetsField,
    SaveForgetsField,
    ClearKeepsRows,
    CheckpointInOwnTransaction,
    NoSync,
    BuffersInsteadOfSync,
    FeeChangedAtOnce,
}

/// Orders with the day on which they were placed.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Tables {
    orders: BTreeMap<u64, u64>,
    fees: u64,
    checkpoint: BTreeMap<u16, Vec<u8>>,
}

/// Each commit appends all tables to one file, and the last complete copy counts.
struct Shop<const VERSION: u32> {
    bug: Bug,
    directory: PathBuf,
    tables: Tables,
    opened_at: Instant,
}

/// Returns the committed tables, or those of `age` commits before.
fn read(directory: &Path, age: usize) -> Tables {
    let (bytes, mut commits) = (
        fs::read(directory.join("db")).unwrap_or_default(),
        Vec::new(),
    );
    let mut rest = &bytes[..];
    while let Ok((commit, after)) = postcard::take_from_bytes::<&[u8]>(rest) {
        commits.push(commit);
        rest = after;
    }
    let commit = commits.into_iter().rev().nth(age);
    commit.map_or_else(Tables::default, |it| postcard::from_bytes(it).unwrap())
}

impl<const VERSION: u32> Shop<VERSION> {
    fn open(bug: Bug, directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let (tables, directory) = (read(directory, 0), directory.to_owned());
        Ok(Self {
            bug,
            directory,
            tables,
            opened_at: Instant::now(),
        })
    }

    fn commit(&self, needs_sync: bool) -> io::Result<()> {
        if self.bug == Bug::BuffersInsteadOfSync {
            return Ok(());
        }
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.directory.join("db"))?;
        file.write_all(&postcard::to_vec(&postcard::to_vec(&self.tables).unwrap()).unwrap())?;
        if needs_sync && self.bug != Bug::NoSync {
            file.sync_data()
        } else {
            Ok(())
        }
    }

    fn place(&mut self, order: u64, context: &Context, before_batch: &Tables) {
        let (bug, tables) = (self.bug, &mut self.tables);
        if tables.orders.contains_key(&order) && bug == Bug::RollbackOfBatch {
            return *tables = before_batch.clone();
        }
        if bug == Bug::LeaseOnInstant && self.opened_at.elapsed() > Duration::from_secs(3_600) {
            tables.orders.clear();
        }
        let oldest = match bug {
            Bug::UnorderedIteration => HashSet::<&u64>::from_iter(tables.orders.keys())
                .into_iter()
                .next(),
            _ => tables.orders.keys().next(),
        };
        if let Some(&oldest) = oldest.filter(|_| tables.orders.len() > 7) {
            tables.orders.remove(&oldest);
        }
        let now = if bug == Bug::WallClock {
            SystemTime::now()
        } else {
            context.time
        };
        tables.orders.insert(
            order,
            now.duration_since(UNIX_EPOCH).unwrap().as_secs() / 86_400,
        );
        let version = if bug == Bug::FeeChangedAtOnce {
            VERSION
        } else {
            context.version
        };
        tables.fees += 1 + u64::from(version);
    }
}

impl<const VERSION: u32> StateMachine for Shop<VERSION> {
    type Command = u64;
    type Reply = ();
    type Query = ();
    type Answer = (BTreeMap<u64, u64>, u64);
    const VERSION: u32 = VERSION;

    fn apply_batch(&mut self, batch: Batch<'_, Self>) -> io::Result<()> {
        let (needs_sync, before) = (batch.needs_sync(), self.tables.clone());
        let records = batch.apply(|order, context| {
            if order == 13 {
                return Err(raft_node::reject("out of stock"));
            }
            self.place(order, context, &before);
            Ok(())
        })?;
        if self.bug == Bug::CheckpointInOwnTransaction {
            self.commit(false)?;
        }
        self.tables.checkpoint.extend(records);
        self.commit(needs_sync)
    }

    fn checkpoint_records(&self) -> io::Result<CheckpointRecords> {
        Ok(self.tables.checkpoint.clone().into_iter().collect())
    }

    fn query(&self, (): ()) -> io::Result<Self::Answer> {
        Ok((self.tables.orders.clone(), self.tables.fees))
    }

    fn concurrent_reader(&self) -> io::Result<Option<QueryFn<(), Self::Answer>>> {
        if self.bug == Bug::BuffersInsteadOfSync {
            return Ok(None);
        }
        let (directory, age) = (
            self.directory.clone(),
            usize::from(self.bug == Bug::ReaderLags),
        );
        Ok(Some(Box::new(move |()| {
            let tables = read(&directory, age);
            Ok((tables.orders, tables.fees))
        })))
    }

    fn save(&self, output: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let fees = if self.bug == Bug::SaveForgetsField {
            0
        } else {
            self.tables.fees
        };
        output.write(&(self.tables.orders.clone(), fees))
    }

    fn load(&mut self, input: &mut SnapshotReader<'_>) -> io::Result<()> {
        let (orders, fees): Self::Answer = input.read()?;
        self.tables.orders.extend(orders);
        self.tables.fees = if self.bug == Bug::LoadForgetsField {
            0
        } else {
            fees
        };
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.tables
            .orders
            .retain(|_, _| self.bug == Bug::ClearKeepsRows);
        self.tables.fees = 0;
        Ok(())
    }

    fn open_scratch(&self) -> io::Result<Option<Self>> {
        Self::open(self.bug, &self.directory.join("scratch")).map(Some)
    }

    fn destroy(self) -> io::Result<()> {
        fs::remove_dir_all(self.directory)
    }
}

fn check(bug: Bug) -> Check {
    let order = |random: &mut Random| random.below(30);
    Check::new(
        move |directory| Shop::<1>::open(bug, directory),
        order,
        |_| (),
    )
    .upgrade_from(move |directory| Shop::<0>::open(bug, directory), order)
    .seeds(3..=3)
}

#[track_caller]
fn assert_named(bug: Bug, mistake: Mistake) -> Failure {
    let failure = check(bug).run().unwrap_err();
    assert_eq!(failure.mistake, mistake, "{failure}");
    failure
}

#[test]
fn correct_engine_passes() {
    check(Bug::None).run().unwrap();
}

#[test]
fn unordered_iteration_is_named() {
    assert_named(Bug::UnorderedIteration, Mistake::Nondeterminism);
}

#[test]
fn wall_clock_is_named_even_if_only_the_day_is_used() {
    assert_named(Bug::WallClock, Mistake::Clock);
}

#[test]
fn lease_on_instant_is_named() {
    assert_named(Bug::LeaseOnInstant, Mistake::Clock);
}

#[test]
fn missing_sync_is_named_also_if_a_kill_reveals_it() {
    assert_named(Bug::BuffersInsteadOfSync, Mistake::UnsyncedCheckpoint);
}

#[test]
fn rollback_of_other_commands_is_named() {
    assert_named(Bug::RollbackOfBatch, Mistake::BatchBoundaries);
}

#[test]
fn lagging_reader_is_named() {
    assert_named(Bug::ReaderLags, Mistake::StaleRead);
}

#[test]
fn incomplete_save_and_load_are_named() {
    assert_named(Bug::LoadForgetsField, Mistake::Snapshot);
    assert_named(Bug::SaveForgetsField, Mistake::Snapshot);
}

#[test]
fn incomplete_clear_is_named() {
    assert_named(Bug::ClearKeepsRows, Mistake::Clear);
}

#[test]
fn checkpoint_in_its_own_transaction_is_named() {
    assert_named(Bug::CheckpointInOwnTransaction, Mistake::TornCheckpoint);
}

#[test]
#[ignore = "long test"]
fn long_seed_of_a_failure_repeats_it() {
    let bug = Bug::CheckpointInOwnTransaction;
    let failure = assert_named(bug, Mistake::TornCheckpoint);
    assert_eq!(
        check(bug).seeds(failure.seed..=failure.seed).run(),
        Err(failure)
    );
}

#[test]
fn unsynced_checkpoint_is_named() {
    assert_named(Bug::NoSync, Mistake::UnsyncedCheckpoint);
}

#[test]
#[ignore = "long test"]
fn long_unsynced_checkpoint_passes_if_power_failures_are_left_out() {
    check(Bug::NoSync)
        .seeds(0..=0)
        .without_power_failures()
        .run()
        .unwrap();
}

#[test]
fn behaviour_that_ignores_the_agreed_version_is_named() {
    assert_named(Bug::FeeChangedAtOnce, Mistake::Upgrade);
}
