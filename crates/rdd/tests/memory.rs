//! Tests data that exceeds the memory budget, element types that postcard cannot read, and deep
//! lineages.
#![cfg(feature = "threads")]

use std::process::Command;
use std::sync::Arc;

use rdd::operators::Order;
use rdd::{Context, Rdd, Serde, StorageLevel, ThreadOptions, Threads};
use serde_json::json;

fn threads(bytes: usize) -> Arc<Threads> {
    let options = ThreadOptions {
        memory_bytes: bytes,
        table_bytes: bytes,
        ..ThreadOptions::default()
    };
    Arc::new(Threads::new(options).unwrap())
}

pub(crate) fn with_budget(bytes: usize) -> Context {
    Context::new(threads(bytes), 2)
}

#[test]
fn spilling_changes_no_result() {
    let results = |bytes| {
        let pairs = with_budget(bytes).parallelize((0..1_500u64).map(|n| (n * 31 % 701, n)), 12);
        let pairs = pairs.persist(StorageLevel::MemoryAndDisk);
        // This hash depends on the order of the values.
        let hash = |values: &[u64]| values.iter().fold(0, |all, n| all * 3 + n);
        let unordered = [
            pairs.reduce_by_key(1, |a, b| a + b),
            pairs
                .group_by_key(2)
                .map_values(move |values| hash(&values)),
            pairs
                .cogroup(&pairs, 2)
                .map_values(move |(a, b)| hash(&a) + hash(&b)),
            pairs.join(&pairs, 2).map_values(|(a, b)| a * 10_000 + b),
        ];
        let unordered = unordered.map(|rdd| {
            let mut all = rdd.collect().unwrap();
            all.sort();
            all
        });
        let ordered = [
            pairs
                .sorted_by(1, Order::Descending, |pair| pair.0)
                .unwrap(),
            pairs.sorted_by_key(3, Order::Ascending).unwrap(),
            pairs.repartition_and_sort_within_partitions(2),
            pairs.repartition(5),
        ];
        (unordered, ordered.map(|rdd| rdd.collect().unwrap()))
    };
    assert!(results(1_500) == results(1 << 30));
}

#[test]
fn budget_counts_heap_bytes_and_damaged_files_are_recomputed() {
    let threads = threads(1_300_000);
    let context = Context::new(threads.clone(), 2);
    let rows = context.generate(4, |_| (0..40u64).map(|n| (n, "x".repeat(10_000))));
    let rows = rows.persist(StorageLevel::MemoryAndDisk);
    let moved = rows.partition_by(2);
    assert_eq!(moved.count(), Ok(160));
    // Only two of the four partitions fit in memory.
    assert!((800_000..820_000).contains(&threads.memory_used()));
    for file in threads.temp_directory().read_dir().unwrap() {
        let file = std::fs::File::options()
            .write(true)
            .open(file.unwrap().path());
        file.unwrap().set_len(300_000).unwrap();
    }
    assert_eq!((moved.count(), rows.count()), (Ok(160), Ok(160)));
}

#[test]
fn peak_memory_is_within_twice_the_budget() {
    // Use a small number of large (20 kB) rows, so that the test is fast in an unoptimized build.
    check_peak(16 << 20, 4, &[(20_000, 2)]);
}

#[test]
#[ignore = "long test"]
fn long_input_of_ten_times_the_budget_keeps_peak_memory_bounded() {
    check_peak(128 << 20, 10, &[(1_000, 2), (100_000, 64)]);
}

/// Runs `jobs` with `budget` in a child process, so that other tests do not affect the measured
/// peak memory.
fn assert_peak_within_twice_budget(budget: usize, jobs: impl FnOnce(&Context)) {
    let test = std::thread::current().name().unwrap().to_owned();
    let status = || std::fs::read_to_string("/proc/self/status");
    test_support::require!("procfs", status());
    if std::env::var_os("RDD_TEST_CHILD").is_none() {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--include-ignored", &test])
            .env("RDD_TEST_CHILD", "1")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(" 1 passed"), "{text}");
        return;
    }
    let bytes = |field: &str| {
        let status = status().unwrap();
        let kib = status
            .split(field)
            .nth(1)
            .unwrap()
            .split_whitespace()
            .next();
        kib.unwrap().parse::<usize>().unwrap() << 10
    };
    jobs(&with_budget(budget));
    // Exclude the executable's own pages from the measurement.
    let peak = bytes("VmHWM:") - bytes("RssFile:");
    assert!(peak < 2 * budget, "peak of {} MiB", peak >> 20);
}

/// Sorts and groups `factor * budget` bytes of data for each `(row length, partition count)` in
/// `cases`.
fn check_peak(budget: usize, factor: usize, cases: &[(usize, usize)]) {
    assert_peak_within_twice_budget(budget, |context| {
        for &(length, partitions) in cases {
            let count = (factor * budget / length) as u64;
            let numbers =
                context.generate(partitions, move |p| (p as u64..count).step_by(partitions));
            let rows: Rdd<(u64, String)> = numbers.map(move |n| {
                let prefix = format!("{:010}", n * 1_000_003 % count);
                // Appending doubles the string's capacity, which size estimates cannot see.
                (n % 1_000, prefix.repeat(length / 10) + ".")
            });
            let sorted = rows
                .values()
                .sorted_by(partitions, Order::Ascending, String::clone)
                .unwrap();
            let order = sorted
                .map(|row| row[..10].parse::<u64>().unwrap())
                .collect();
            assert!(order.unwrap().into_iter().eq(0..count));
            drop(sorted);
            let sizes = rows
                .group_by_key(partitions)
                .map(|(_, rows)| rows.len() as u64);
            let sizes = sizes.collect().unwrap();
            assert_eq!((sizes.len(), sizes.iter().sum()), (1_000, count));
        }
    });
}

#[test]
fn outer_joins_stream_a_hot_key() {
    assert_peak_within_twice_budget(16 << 20, |context| {
        // Both sides are small, but the join produces 100 MB.
        let rows = context.generate(1, |_| (0..50).map(|_| (0u8, "x".repeat(20_000))));
        assert_eq!(rows.left_outer_join(&rows, 2).count(), Ok(2_500));
        assert_eq!(rows.right_outer_join(&rows, 2).count(), Ok(2_500));
        assert_eq!(rows.full_outer_join(&rows, 2).count(), Ok(2_500));
        let large = context.generate(2, |_| (0..900).map(|_| (0u8, "x".repeat(20_000))));
        let small = context.parallelize([(0, ()), (1, ())], 1);
        assert_eq!(small.full_outer_join(&large, 2).count(), Ok(1_801));
    });
}

#[test]
#[ignore = "long test"]
fn long_all_joins_with_a_hot_key_stay_within_twice_the_budget() {
    assert_peak_within_twice_budget(16 << 20, |context| {
        // Key 0 has 48 MB of rows. Key 1 has a single row, which has no match.
        let large = context.generate(2, |p| {
            (0..1_200).map(move |n| (u8::from(p + n == 0), "x".repeat(20_000)))
        });
        let small = context.parallelize([0, 0, 2].map(|key| (key, "x".repeat(20_000))), 1);
        let (large, small) = (large.partition_by(2), small.partition_by(2));
        for (a, b) in [(&large, &small), (&small, &large)] {
            let counts = [
                a.join(b, 2).count(),
                a.skew_join(b, 2).unwrap().count(),
                a.left_outer_join(b, 2).count(),
                a.right_outer_join(b, 2).count(),
                a.full_outer_join(b, 2).count(),
                a.subtract_by_key(b, 2).count(),
                a.subtract(b, 2).count(),
                a.intersection(b, 2).count(),
            ];
            assert_eq!(counts, [4_798, 4_798, 4_799, 4_799, 4_800, 1, 1, 1].map(Ok));
        }
    });
}

#[test]
fn a_million_empty_blocks_stay_within_twice_the_budget() {
    assert_peak_within_twice_budget(32 << 20, |context| {
        let pairs = context.generate(1_000, |p| [(p, 1u64)]);
        assert_eq!(pairs.reduce_by_key(1_000, |a, b| a + b).count(), Ok(1_000));
    });
}

#[test]
#[ignore = "long test"]
fn long_a_million_small_blocks_stay_within_twice_the_budget() {
    assert_peak_within_twice_budget(32 << 20, |context| {
        let pairs = context.generate(1_000, |p| {
            (0..1_000).map(move |n| (p * 1_000 + n, n.to_string()))
        });
        assert_eq!(pairs.repartition(1_000).count(), Ok(1_000_000));
        let few = context.generate(1_000, |p| [(p, p)]);
        assert_eq!(few.full_outer_join(&few, 1_000).count(), Ok(1_000));
        assert_eq!(
            few.sorted_by_key(1_000, Order::Ascending).unwrap().count(),
            Ok(1_000)
        );
    });
}

#[test]
fn json_values_survive_a_spill() {
    let rows: Vec<_> = (0..100)
        .map(|n| {
            (
                n,
                Serde::new(&json!({"id": n, "tags": [null, -1.5, "a"]})).unwrap(),
            )
        })
        .collect();
    let moved = with_budget(1_000)
        .parallelize(rows.clone(), 2)
        .partition_by(1);
    assert_eq!(moved.collect(), Ok(rows));
}

#[test]
fn deep_lineages_run_print_and_drop() {
    let context = Context::local(2).unwrap();
    let one = |n: u64| context.parallelize([(0u64, n)], 1);
    let unions = (1..10_000).fold(one(0), |all, n| all.union(&one(n)));
    assert_eq!(unions.first(), Ok(Some((0, 0))));
    assert!(format!("{:?}", unions.lineage()).contains("union"));
    let maps = (0..10_000).fold(one(0), |all, _| all.map_values(|n| n + 1));
    assert_eq!(maps.collect(), Ok(vec![(0, 10_000)]));
    // After the first reduction the data is already partitioned, so all reductions run in one
    // stage.
    let sums = (0..2_000).fold(one(7), |all, _| all.reduce_by_key(1, |a, b| a + b).cache());
    assert_eq!(sums.collect(), Ok(vec![(0, 7)]));
    let shuffles = (0..10_000).fold(one(0), |all, n| all.partition_by(1 + n % 2));
    assert_eq!(
        rdd::internal::runner::collect_job(&shuffles).plan().len(),
        10_001
    );
    // Drop the dataset first, so that the bare lineage has to free the deep chain.
    let lineage = shuffles.lineage().clone();
    drop((shuffles, lineage));
    assert_eq!(
        context.union((0..50).map(one)).values().collect(),
        Ok((0..50).collect())
    );
    assert_eq!(context.union((0..0).map(one)).count(), Ok(0));
}

#[test]
#[ignore = "long test"]
fn long_chains_of_unions_and_shuffles_are_counted() {
    let context = Context::local(2).unwrap();
    let one = |n: u64| context.parallelize([(0u64, n)], 1);
    let unions = (1..5_000).fold(one(0), |all, n| all.union(&one(n)));
    assert_eq!(unions.count(), Ok(5_000));
    let shuffles = (0..1_000).fold(one(0), |all, n| all.partition_by(1 + n % 2));
    assert_eq!(shuffles.count(), Ok(1));
}
