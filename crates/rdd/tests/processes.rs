//! Tests the multi-process executor with tasks that stop their worker, kill it, or delete shuffle
//! blocks.
//!
//! Workers are instances of this binary, so it does not use the standard test harness. Instead,
//! `main` implements the test filters of `cargo test` and nextest.
#![expect(clippy::print_stdout, reason = "the list of tests is read by nextest")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use rdd::executor::{ProcessOptions, Processes, RunCounters, serve_if_worker};
use rdd::{Accumulator, Context, Rdd, StorageLevel};

type Test = (&'static str, fn());

const TESTS: [Test; 7] = [
    (
        "tasks_run_once_without_faults",
        tasks_run_once_without_faults,
    ),
    (
        "stopped_worker_triggers_backup_task",
        stopped_worker_triggers_backup_task,
    ),
    ("killed_worker_is_replaced", killed_worker_is_replaced),
    (
        "deleted_shuffle_files_are_recomputed",
        deleted_shuffle_files_are_recomputed,
    ),
    (
        "lost_cached_partitions_are_recomputed",
        lost_cached_partitions_are_recomputed,
    ),
    (
        "replicated_partitions_are_not_recomputed",
        replicated_partitions_are_not_recomputed,
    ),
    (
        "replica_carries_the_updates_of_a_killed_task",
        replica_carries_the_updates_of_a_killed_task,
    ),
];

fn main() {
    serve_if_worker(|context| {
        rdd::internal::runner::collect_job(
            &build_sum_job(context, &control_directory(parent_id())).0,
        )
    });
    let args: Vec<String> = std::env::args().skip(1).collect();
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    if has("--ignored") {
        return;
    }
    let (mut filters, mut excluded) = (Vec::new(), Vec::new());
    let mut words = args.iter().flat_map(|arg| arg.splitn(2, '='));
    while let Some(word) = words.next() {
        match word {
            "--skip" => excluded.extend(words.next()),
            // An option's value is not a filter.
            "--color" | "--format" | "--test-threads" | "-Z" => _ = words.next(),
            _ if word.starts_with('-') => {}
            _ => filters.push(word),
        }
    }
    for (name, test) in TESTS {
        let matches = |parts: &[&str]| parts.iter().any(|&part| name.contains(part));
        if matches(&excluded) || !(filters.is_empty() || matches(&filters)) {
            continue;
        }
        if has("--list") {
            println!("{name}: test");
        } else {
            test();
            println!("{name}: ok");
        }
    }
}

fn tasks_run_once_without_faults() {
    let (counts, _) = run(None);
    assert_eq!((counts.attempts, counts.finished), (8, 8));
}

fn stopped_worker_triggers_backup_task() {
    let (counts, _) = run(Some("stop"));
    assert!(counts.backups > 0, "{counts:?}");
    assert_eq!(counts.workers_lost, 0);
}

fn killed_worker_is_replaced() {
    let (counts, _) = run(Some("kill"));
    assert_eq!(counts.workers_lost, 1);
    assert!(counts.attempts > 8, "{counts:?}");
}

fn deleted_shuffle_files_are_recomputed() {
    let (counts, dir) = run(Some("delete"));
    assert!(counts.attempts > 8, "{counts:?}");
    assert_eq!((counts.workers_lost, counts.not_deterministic), (0, 0));
    let dir = PathBuf::from(dir);
    assert!(dir.is_absolute() && !dir.exists(), "{dir:?}");
}

fn lost_cached_partitions_are_recomputed() {
    assert!(partitions_computed(1) > 4);
}

fn replicated_partitions_are_not_recomputed() {
    assert_eq!(partitions_computed(2), 4);
}

/// The worker dies after it has written the replica, and before it has reported its task.
fn replica_carries_the_updates_of_a_killed_task() {
    let (counts, computed) = run(Some("keep-early"));
    assert_eq!((counts.workers_lost, computed.len()), (1, 4));
}

/// Persists four partitions with `copies` replicas each, and kills a worker during the reduce
/// stage. Returns the total number of partition computations.
fn partitions_computed(copies: u8) -> usize {
    let fault = format!("keep-{copies}");
    let (counts, computed) = run(Some(&fault));
    assert_eq!(counts.workers_lost, 1);
    computed.len()
}

/// Runs the job with the given fault and checks the sums. Returns the counters and the note written
/// by the task that injected the fault. For `keep-*` faults, the string instead has one character
/// per computed partition.
fn run(fault: Option<&str>) -> (RunCounters, String) {
    let control_directory = control_directory(std::process::id());
    let _ = fs::remove_dir_all(&control_directory);
    fs::create_dir_all(&control_directory).expect("a directory");
    if let Some(fault) = fault {
        File::create(control_directory.join(fault)).expect("a sign");
    }
    let mut options = ProcessOptions {
        // The limit fits at most four of the ten keys, so the hash tables spill to disk.
        table_bytes: 4 * size_of::<(u64, u64)>(),
        ..ProcessOptions::default()
    };
    if fault != Some("stop") {
        // Disable backups, because any task may look slow on a busy machine.
        options.limits.backup_percent = 0;
    }
    let processes = Arc::new(Processes::new(options).expect("a directory"));
    let context = Context::new(processes.clone(), 1);
    let (sums, mapped) = build_sum_job(&context, &control_directory);
    let found = sums.collect().expect("sums");
    let mut expected = BTreeMap::new();
    (0..VALUE_COUNT).for_each(|n| *expected.entry(n % 10).or_insert(0) += n);
    assert_eq!(found.into_iter().collect::<BTreeMap<_, _>>(), expected);

    assert_eq!(mapped.value(), 4_000, "each once, {fault:?} or not");
    let counts = processes.counters();
    drop((context, processes, sums));
    let mut written = fs::read_to_string(control_directory.join("once")).unwrap_or_default();
    assert_eq!(fault.is_some(), !written.is_empty(), "{fault:?} happened");
    if fault.is_some_and(|fault| fault.starts_with("keep")) {
        written = fs::read_to_string(control_directory.join("computed")).expect("there");
    }
    fs::remove_dir_all(&control_directory).expect("there");
    (counts, written)
}

/// Builds a job with four map tasks and four reduce tasks. Depending on the fault, the last map
/// task stops or kills its process, or a reduce task deletes all blocks or kills its process. The
/// accumulator counts the mapped values.
fn build_sum_job(
    context: &Context,
    control_directory: &Path,
) -> (Rdd<(u64, u64)>, Accumulator<i64>) {
    let at_reduce = control_directory.to_owned();
    let keep = [("keep-1", 1), ("keep-2", 2), ("keep-early", 2)]
        .into_iter()
        .find_map(|(sign, copies)| control_directory.join(sign).exists().then_some(copies));
    let mapped = context.counter();
    let numbers = context.parallelize(0..VALUE_COUNT, 4);
    let numbers = numbers.with((&keep, &at_reduce, &mapped));
    let mut pairs = numbers.map(|(keep, control_directory, in_tasks), n| {
        if keep.is_some() && n % (VALUE_COUNT / 4) == 0 {
            record_partition(control_directory, n / (VALUE_COUNT / 4));
        }
        if n == VALUE_COUNT - 1 {
            for (sign, signal) in [("stop", "STOP"), ("kill", "KILL")] {
                if control_directory.join(sign).exists()
                    && claim_first_call(control_directory, signal)
                {
                    signal_self(signal);
                }
            }
        }
        in_tasks.add(1);
        (n % 10, n)
    });
    if let Some(copies) = keep {
        pairs = pairs.persist_copies(StorageLevel::MemoryOnly, copies);
    }
    let pairs = pairs.with(&at_reduce).map(|control_directory, pair| {
        let is_due = pair.1 == VALUE_COUNT - 1 && control_directory.join("keep-early").exists();
        if is_due && claim_first_call(control_directory, "KILL") {
            signal_self("KILL");
        }
        pair
    });
    let sums = pairs.reduce_by_key(4, |a, b| a + b);
    let sums = sums
        .with((&at_reduce, &keep))
        .map(|(control_directory, keep), sum| {
            if control_directory.join("delete").exists() {
                delete_blocks(control_directory);
            }
            if keep.is_some() && claim_first_call(control_directory, "KILL") {
                signal_self("KILL");
            }
            sum
        });
    (sums, mapped)
}

/// Returns the directory where a driver leaves instructions for its workers.
fn control_directory(driver: u32) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("rdd-processes-{driver}"))
}

/// Records that a partition was computed. Partitions 0 and 1 wait for each other, which forces them
/// onto different workers.
fn record_partition(control_directory: &Path, partition: u64) {
    let mut computed = File::options();
    let mut computed = computed
        .append(true)
        .create(true)
        .open(control_directory.join("computed"))
        .expect("a note");
    computed.write_all(b"x").expect("room");
    File::create(control_directory.join(format!("at-{partition}"))).expect("a sign");
    while partition < 2
        && !control_directory
            .join(format!("at-{}", 1 - partition))
            .exists()
    {
        std::thread::yield_now();
    }
}

/// Returns whether this is the first call in any process. The first call also saves `note` for the
/// driver.
fn claim_first_call(control_directory: &Path, note: &str) -> bool {
    File::create_new(control_directory.join("once")).is_ok()
        && fs::write(control_directory.join("once"), note).is_ok()
}

fn signal_self(signal: &str) {
    let sent = Command::new("sh")
        .args(["-c", &format!("kill -{signal} {}", std::process::id())])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status();
    assert!(
        sent.is_ok_and(|status| status.success()),
        "{signal} is sent"
    );
    // A stopped or killed process does not return from here.
    loop {
        std::thread::park();
    }
}

/// Deletes all shuffle blocks, once. Other callers wait until that is done, so that every reduce
/// task that starts later finds no blocks.
fn delete_blocks(control_directory: &Path) {
    let own = PathBuf::from(std::env::var_os("RDD_WORKER_FOLDER").expect("in a worker"));
    let all = own.parent().expect("the executor's");
    if claim_first_call(control_directory, all.to_str().expect("UTF-8")) {
        for dir in fs::read_dir(all).expect("there").flatten() {
            // Ignore errors, because the other worker may already be writing new files.
            let _ = fs::remove_dir_all(dir.path());
        }
        File::create(control_directory.join("deleted")).expect("a sign");
    }
    while !control_directory.join("deleted").exists() {
        std::thread::yield_now();
    }
}

const VALUE_COUNT: u64 = 4_000;
