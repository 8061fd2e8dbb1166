//! Nondeterministically ordered outputs must not lose or duplicate rows when a worker is lost.
#![cfg(all(unix, feature = "processes"))]

use std::collections::HashSet;
use std::fs;
use std::sync::{Arc, Barrier, LazyLock};

use rdd::executor::{ProcessOptions, Processes};
use rdd::{Context, JobError, Rdd, StorageLevel, ThreadOptions, Threads};

use crate::captures::SALT;
use crate::workers::{collect_case, rerun_in_child_process};

fn sorted(mut rows: Vec<u64>) -> Vec<u64> {
    rows.sort_unstable();
    rows
}

/// Assigns rows to different partitions each time it is computed.
fn scatter(rows: &Rdd<u64>, partitions: usize) -> Rdd<u64> {
    let unordered = rows.map_partitions(|all| HashSet::<(u64, u64)>::from_iter((0..).zip(all)));
    unordered.values().repartition(partitions)
}

/// Builds a random lineage whose multiset of rows depends only on `seed` and the driver's values.
/// The `fault` transformation is inserted once, somewhere after the first shuffle.
fn lineage(context: &Context, mut seed: u64, fault: &dyn Fn(Rdd<u64>) -> Rdd<u64>) -> Rdd<u64> {
    static VOCABULARY: LazyLock<Vec<u64>> =
        LazyLock::new(|| HashSet::<u64>::from_iter(0..64).into_iter().collect());
    let mut below =
        |bound: u64| usize::try_from(seeded_rng::splitmix64(&mut seed) % bound).unwrap();
    let vocabulary = context.broadcast_value(VOCABULARY.clone());
    let encode = |rows: &Rdd<u64>| {
        rows.with(&vocabulary)
            .map(|words, n| n + words[(n % 64) as usize])
    };
    let mut rows = scatter(
        &encode(&context.parallelize(0..120, 2 + below(8))),
        2 + below(4),
    );
    let (mut earlier, fault_at) = (rows.clone(), below(5));
    for step in 0..5 {
        if step == fault_at {
            rows = fault(rows);
        }
        let (partitions, keyed) = (2 + below(3), |rows: &Rdd<u64>| rows.map(|n| (n % 50, n)));
        let sums =
            |rows: &Rdd<u64>| keyed(rows).reduce_by_key(partitions, |a, b| (a + b) % 100_003);
        rows = match below(9) {
            0 | 1 => scatter(&rows, partitions),
            2 => encode(&rows),
            3 => rows.with(&*SALT).map(|salt, n| (n ^ salt) % 100_003),
            4 => rows.distinct(partitions),
            5 => sums(&rows).values(),
            6 => rows.union(&scatter(&earlier, partitions)),
            7 => keyed(&rows)
                .join(&sums(&earlier), partitions)
                .map(|(_, (a, b))| a + b),
            _ => {
                earlier =
                    rows.persist_copies(StorageLevel::MemoryAndDisk, 1 + u8::from(below(2) == 0));
                earlier.clone()
            }
        };
    }
    rows
}

/// Returns the sorted rows and the task count of a run without faults.
fn run_without_faults(seed: u64) -> (Vec<u64>, u64) {
    let (threads, context) = threads(None);
    let rows = lineage(&context, seed, &|rows| rows).collect().unwrap();
    (sorted(rows), threads.counters().finished)
}

fn threads(lose_worker_at: Option<u64>) -> (Arc<Threads>, Context) {
    let mut options = ThreadOptions::default();
    (options.faults.lose_worker_at, options.limits.backup_percent) = (lose_worker_at, 0);
    let threads = Arc::new(Threads::new(options).unwrap());
    (threads.clone(), Context::new(threads, 2))
}

#[test]
fn seeded_lineages_survive_a_killed_process() {
    if rerun_in_child_process().is_some() {
        return;
    }
    let build = |context: &Context, seed| lineage(context, seed, &|rows| rows);
    rdd::executor::serve_if_worker(|context| {
        rdd::internal::runner::collect_job(&build(context, context.on_driver(|| 0)))
    });
    let mut rollbacks = 0;
    for seed in 0..test_support::sized(20, 200) {
        let (rows, tasks) = run_without_faults(seed);
        let mut options = ProcessOptions::default();
        options.faults.lose_worker_at = Some(1 + seeded_rng::mix(seed) % (tasks - 1));
        let processes = Arc::new(Processes::new(options).unwrap());
        let found = collect_case(&Context::new(processes.clone(), 2), seed, build);
        assert_eq!(found.map(sorted), Ok(rows), "seed {seed}");
        assert_eq!(processes.counters().workers_lost, 1);
        rollbacks += processes.counters().not_deterministic;
    }
    assert!(rollbacks > 0);
}

/// Runs on threads by default. `gateway.rs` and the tests of `rdd-ballista` set `RDD_ADDRESS` to
/// run it on a cluster.
#[test]
fn seeded_lineages_survive_a_killed_executor() {
    #[cfg(feature = "cluster")]
    if let Ok(address) = std::env::var("RDD_ADDRESS") {
        return survive_a_killed_executor_of(&address);
    }
    for seed in 0..test_support::sized(20, 200) {
        let (rows, tasks) = run_without_faults(seed);
        // The worker may also be lost during the second job, which reuses the first job's
        // shuffles.
        let (_, context) = threads(Some(1 + seeded_rng::mix(seed) % (tasks + 2)));
        let rdd = lineage(&context, seed, &|rows| rows);
        for _ in 0..3 {
            assert_eq!(sorted(rdd.collect().unwrap()), rows, "seed {seed}");
        }
    }
}

#[cfg(feature = "cluster")]
fn survive_a_killed_executor_of(address: &str) {
    let cluster = rdd::Cluster::connect(address, Default::default()).unwrap();
    let context = cluster.context();
    let directory = LazyLock::new(|| tempfile::tempdir().unwrap());
    let first = std::env::var("RDD_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + 10 {
        let mark = context.on_driver(|| directory.path().join(seed.to_string()));
        let rdd = lineage(context, seed, &|rows| {
            let last = rows.num_partitions() - 1;
            rows.with((&mark, &last))
                .map_partitions_with_index(|(mark, last), p, rows| {
                    if p == *last && fs::File::create_new(mark).is_ok() {
                        kill_executor();
                    }
                    rows
                })
        });
        let rows = context.on_driver(|| run_without_faults(seed).0);
        assert_eq!(rdd.collect().map(sorted), Ok(rows), "seed {seed}");
        assert!(mark.exists());
    }
    assert!(
        cluster.counters().not_deterministic > 0,
        "{:?}",
        cluster.counters()
    );
}

/// Kills this worker's executor. With the mock gateway in `gateway.rs`, exiting the worker is
/// enough to simulate that.
#[cfg(feature = "cluster")]
fn kill_executor() {
    if std::env::var_os("RDD_TEST_KILLS_PARENT").is_some() {
        let script = format!("kill -KILL {}", std::os::unix::process::parent_id());
        std::process::Command::new("sh")
            .args(["-c", &script])
            .status()
            .unwrap();
    }
    std::process::exit(1);
}

#[test]
fn rollback_reaches_other_jobs_caches_and_accumulators() {
    let all = Vec::from_iter(0..400);
    for lose_at in 1..40 {
        let (_, context) = threads(Some(lose_at));
        let scattered = scatter(&context.parallelize(all.clone(), 12), 4);
        let (cached, moved) = (scattered.map(|n| n).cache(), scattered.repartition(4));
        assert_eq!(cached.count(), Ok(400));
        assert_eq!(moved.count(), Ok(400));
        let sum = context.accumulator(0, |sum, n| *sum += n);
        scattered.with(&sum).foreach(|sum, n| sum.add(n)).unwrap();
        assert_eq!(sum.value(), 79_800, "{lose_at}");
        assert_eq!(sorted(cached.collect().unwrap()), all, "{lose_at}");
        assert_eq!(sorted(moved.collect().unwrap()), all, "{lose_at}");
    }
}

#[test]
fn iterator_refuses_a_shuffle_that_changed_between_its_jobs() {
    let rows = scatter(&threads(Some(5)).1.parallelize(0..400, 4), 4);
    let result: Result<Vec<_>, _> = rows.to_local_iterator().collect();
    assert!(
        matches!(result, Err(JobError::Indeterminate { .. })),
        "{result:?}"
    );
}

#[test]
fn damaged_output_is_rolled_back_without_digests() {
    let options = ThreadOptions {
        workers: 1,
        memory_bytes: 0,
        ..Default::default()
    };
    let threads = Arc::new(Threads::new(options).unwrap());
    let rows = scatter(&Context::new(threads.clone(), 1).parallelize(0..400, 2), 2);
    let (directory, once) = (threads.temp_directory().to_owned(), std::sync::Once::new());
    let rows = rows.map_partitions(move |rows| {
        once.call_once(|| {
            let file = fs::read_dir(&directory).unwrap().next().unwrap();
            fs::remove_file(file.unwrap().path()).unwrap();
        });
        rows
    });
    assert_eq!(sorted(rows.collect().unwrap()), Vec::from_iter(0..400));
    assert_eq!(threads.not_deterministic(), []);
}

#[test]
fn concurrent_jobs_read_one_version_of_a_shuffle() {
    let both_run = Barrier::new(2);
    let rows = threads(None).1.generate(1, move |_| {
        both_run.wait();
        0..400
    });
    let rows = scatter(&rows, 4);
    std::thread::scope(|scope| {
        let other = scope.spawn(|| rows.collect().unwrap());
        assert_eq!(rows.collect().unwrap(), other.join().unwrap());
    });
}

#[test]
fn contexts_on_one_executor_keep_their_own_blocks() {
    let (threads, _) = threads(None);
    let [a, b] = [1u64, 2].map(|n| {
        Context::new(threads.clone(), 1)
            .parallelize([n], 1)
            .repartition(1)
            .cache()
    });
    assert_eq!((a.collect(), b.collect()), (Ok(vec![1]), Ok(vec![2])));
    a.unpersist();
    drop(a);
    assert_eq!((b.collect(), threads.counters().attempts), (Ok(vec![2]), 5));
}

#[test]
fn zip_with_index_fails_if_partition_length_changes() {
    let length = std::sync::atomic::AtomicU64::new(1);
    let rows = threads(None).1.generate(1, move |_| {
        0..length.swap(2, std::sync::atomic::Ordering::Relaxed)
    });
    let error = rows.zip_with_index().unwrap().collect().unwrap_err();
    assert!(error.to_string().contains("checkpoint it first"), "{error}");
}

#[test]
fn retry_counts_the_updates_of_partitions_that_its_task_has_persisted() {
    let context = threads(None).1;
    let (calls, failure) = (context.counter(), std::sync::Mutex::new(Some(())));
    let count = |rows: &Rdd<u64>| {
        let rows = rows.with(&calls).map(|calls, n| {
            calls.add(1);
            n
        });
        rows.cache()
    };
    let inner = count(&context.parallelize(0..8, 2));
    let rows = count(&inner).zip(&inner).map(move |_| {
        let failure = failure.lock().unwrap().take();
        assert!(failure.is_none());
    });
    for _ in 0..2 {
        assert_eq!((rows.count(), calls.value()), (Ok(8), 16));
    }
}

#[test]
fn partitions_that_a_failed_action_has_persisted_count_once() {
    for failing_row in 0..8 {
        let context = threads(None).1;
        let calls = context.counter();
        let rows = context.parallelize(0..8, 4).with(&calls).map(|calls, n| {
            calls.add(1);
            n
        });
        let rows = rows.cache();
        let checked = rows.map(move |n| assert_ne!(n, failing_row));
        assert!(checked.count().is_err());
        assert_eq!((rows.count(), calls.value()), (Ok(8), 8), "{failing_row}");
    }
}
