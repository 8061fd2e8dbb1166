//! No result depends on the memory budget or on the process.
#![cfg(all(feature = "threads", feature = "processes"))]

mod contract;
mod conversions;
mod derive;
mod typed;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;

use fastrand::Rng;
use rdd::operators::Order;
use rdd::{
    Context, Date, Decimal, JobError, Label, Rdd, Row, Serde, StorageLevel, Text, Timestamp,
};

use crate::memory::with_budget;
use crate::workers::{collect_case, processes, rerun_in_child_process};

/// The number of rows in each job.
const ROWS: u64 = 120;
/// The number of kinds of job in [`buffering_job`].
const BUFFERS: u64 = 3;
/// The number of kinds of job in [`any_job`].
const JOBS: u64 = 9;

/// Makes a row from a seed. It is no function pointer, so a closure that uses it captures nothing.
trait MakeRow<T>: Fn(&mut Rng) -> T + Copy + Send + Sync + 'static {}
impl<T, F: Fn(&mut Rng) -> T + Copy + Send + Sync + 'static> MakeRow<T> for F {}
/// Moves the pairs in a way that the seed chooses.
type Move<T> = fn(&Rdd<(u64, T)>, u64) -> Rdd<(u64, T)>;

/// Runs the test again in a child process. Returns the child's warnings in the parent.
fn warnings_of_child() -> Option<String> {
    let output = rerun_in_child_process()?;
    Some(String::from_utf8(output.stderr).unwrap())
}

/// Passes the pairs through a shuffle, a sort or the disk.
fn buffering_job<T: Row>(pairs: &Rdd<(u64, T)>, seed: u64) -> Rdd<(u64, T)> {
    match seed % BUFFERS {
        0 => pairs.partition_by(2),
        1 => pairs.sort_within_partitions(Order::Descending, |pair| pair.0),
        _ => pairs.clone().persist(StorageLevel::DiskOnly),
    }
}

fn any_job<T: Row>(pairs: &Rdd<(u64, T)>, seed: u64) -> Rdd<(u64, T)> {
    let keys = pairs.map_values(|_| ());
    match seed % JOBS {
        0 => pairs.reduce_by_key(2, |a, _| a),
        1 => pairs.group_by_key(2).flat_map_values(|rows| rows),
        2 => keys
            .left_outer_join(pairs, 2)
            .flat_map_values(|both| both.1),
        3 => keys.broadcast_join(pairs).map_values(|both| both.1),
        // `map` lets the left side stream past the right one.
        4 => keys
            .join(pairs, keys.num_partitions())
            .map(|(key, both)| (key, both.1)),
        5 => pairs.map_partitions(|rows| rows),
        _ => buffering_job(pairs, seed),
    }
}

/// Returns a row for each number below [`ROWS`], as text. `Debug` also shows scales, offsets and
/// the sign of zero, unlike `==`.
fn job<T: Row + Debug>(
    context: &Context,
    seed: u64,
    row: impl MakeRow<T>,
    moved: Move<T>,
) -> Rdd<(u64, String)> {
    let partitions = Rng::with_seed(seed).usize(1..4);
    let seeds = context.parallelize((0..ROWS).map(|n| (n, seed * ROWS + n)), partitions);
    let pairs = seeds.map_values(move |seed| row(&mut Rng::with_seed(seed)));
    moved(&pairs, seed).map_values(|row| format!("{row:?}"))
}

fn expected<T: Debug>(seed: u64, row: impl MakeRow<T>) -> BTreeMap<u64, String> {
    let text = |n| format!("{:?}", row(&mut Rng::with_seed(seed * ROWS + n)));
    (0..ROWS).map(|n| (n, text(n))).collect()
}

/// Runs the jobs of `seeds` on processes, with a large budget and with tiny ones. Returns whether
/// each of these runs gave the expected rows.
fn outcomes<T: Row + Debug>(
    seeds: u64,
    row: impl MakeRow<T>,
    moved: Move<T>,
) -> Vec<Result<bool, JobError>> {
    let mut outcomes = Vec::new();
    for seed in 0..seeds {
        let mut results = vec![collect_case(&processes(), seed, |context, seed| {
            job(context, seed, row, moved)
        })];
        for bytes in [1 << 30, 4_000, 1] {
            results.push(job(&with_budget(bytes), seed, row, moved).collect());
        }
        let is_right = |rows: Vec<_>| {
            rows.len() as u64 == ROWS && BTreeMap::from_iter(rows) == expected(seed, row)
        };
        outcomes.extend(results.into_iter().map(|result| result.map(is_right)));
    }
    outcomes
}

fn assert_exact_without_warning<T: Row + Debug>(row: impl MakeRow<T>, moved: Move<T>) {
    if let Some(warnings) = warnings_of_child() {
        return assert_eq!(warnings, "");
    }
    let seeds = test_support::sized(JOBS, 20 * JOBS);
    for (run, outcome) in outcomes(seeds, row, moved).into_iter().enumerate() {
        assert_eq!(outcome, Ok(true), "run {run}");
    }
}

fn text(rng: &mut Rng) -> String {
    (0..rng.usize(..12)).map(|_| rng.char(..)).collect()
}

#[derive(Clone, Debug, Row)]
struct Padded {
    id: i64,
    #[row(rename = "Customer name")]
    r#type: String,
    weight: f32,
    is_valid: bool,
}

fn padded(rng: &mut Rng) -> Padded {
    Padded {
        id: rng.i64(..),
        r#type: text(rng),
        weight: rng.choice([-0.0, f32::NAN, f32::INFINITY, 19.99]).unwrap(),
        is_valid: rng.bool(),
    }
}

#[derive(Clone, Debug, Row)]
struct Id(u128);

#[derive(Clone, Debug, Row)]
struct Unit;

#[derive(Clone, Debug, Row)]
enum Tree<T> {
    Branch(Box<Tree<T>>, Vec<Tree<T>>),
    Leaf {
        value: T,
        note: Option<Option<char>>,
    },
    Ids([Id; 2], Unit),
    Tables(BTreeMap<(u8, bool), T>, HashMap<u8, BTreeSet<i16>>),
    Empty,
}

fn tree(rng: &mut Rng) -> Tree<Padded> {
    match rng.u8(..6) {
        0 => Tree::Branch(Box::new(tree(rng)), vec![tree(rng), tree(rng)]),
        1 | 2 => Tree::Leaf {
            value: padded(rng),
            note: rng.choice([None, Some(None), Some(Some('ß'))]).unwrap(),
        },
        3 => Tree::Ids([Id(rng.u128(..)), Id(0)], Unit),
        4 => Tree::Tables(
            [((rng.u8(..), true), padded(rng))].into(),
            [(rng.u8(..), [rng.i16(..), 0].into())].into(),
        ),
        _ => Tree::Empty,
    }
}

#[test]
fn derived_structs_are_exact() {
    assert_exact_without_warning(padded, any_job);
}

#[test]
fn derived_rows_are_exact_in_tuples_and_options() {
    let row = |rng: &mut Rng| {
        let boxed = rng.bool().then(|| Box::new(padded(rng)));
        (tree(rng), boxed, vec![padded(rng)], rng.u8(..))
    };
    assert_exact_without_warning(row, any_job);
}

#[test]
fn derived_rows_survive_checkpoints() {
    let directory = tempfile::tempdir().unwrap();
    let storage = std::sync::Arc::new(rdd::Directory::new(directory.path()).unwrap());
    let rows = Vec::from_iter((0..200).map(|seed| tree(&mut Rng::with_seed(seed))));
    let stored = with_budget(1 << 30).parallelize(rows.clone(), 2);
    let stored = stored.checkpoint(storage, "trees").unwrap();
    assert_eq!(
        format!("{:?}", stored.collect().unwrap()),
        format!("{rows:?}")
    );
}

#[derive(Clone, Debug, Row)]
struct Cheap {
    text: Text,
    label: Option<Label>,
    day: Date,
    time: Timestamp,
    price: Decimal,
}

fn cheap(rng: &mut Rng) -> Cheap {
    Cheap {
        text: text(rng).into(),
        label: rng.bool().then(|| text(rng).repeat(rng.usize(..9)).into()),
        day: Date::from_days(rng.i32(..)),
        time: Timestamp::from_micros(rng.i64(..)),
        price: Decimal::new(rng.i64(..), rng.u8(..=38)),
    }
}

#[test]
fn the_field_types_of_rdd_are_exact() {
    assert_exact_without_warning(cheap, any_job);
}

#[test]
fn a_skipped_field_of_a_serde_type_is_reset_in_every_run() {
    #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
    struct Foreign {
        id: u32,
        #[serde(skip)]
        is_refund: bool,
    }
    let row = |rng: &mut Rng| {
        let wrapped = Serde::new(&Foreign {
            id: rng.u32(..),
            is_refund: true,
        })
        .unwrap();
        assert!(!wrapped.is_refund);
        (wrapped, vec![cheap(rng)])
    };
    assert_exact_without_warning(row, any_job);
}
