//! Helpers and tests for the `Processes` executor, whose workers rerun this test binary with the
//! same arguments.
#![cfg(feature = "processes")]

use std::process::{Command, Output};
use std::sync::Arc;
use std::{env, thread};

use rdd::executor::{ProcessOptions, Processes, serve_if_worker};
use rdd::internal::runner::collect_job;
use rdd::{Context, JobError, Rdd, Row};

/// Reruns the current test alone in a child process. Returns the child's output in the parent, and
/// `None` in the child.
pub(crate) fn rerun_in_child_process() -> Option<Output> {
    if env::var_os("RDD_TEST_ISOLATED").is_some() {
        // A test may get here twice.
        _ = env_logger::builder()
            .filter_level(log::LevelFilter::Warn)
            .try_init();
        return None;
    }
    let output = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", "--exact", thread::current().name().unwrap()])
        .env("RDD_TEST_ISOLATED", "1")
        .output()
        .unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(stdout.contains(" 1 passed"), "{stdout}{stderr}");
    Some(output)
}

pub(crate) fn processes() -> Context {
    let mut options = ProcessOptions::default();
    options.limits.backup_percent = 0;
    Context::new(Arc::new(Processes::new(options).unwrap()), 2)
}

/// Builds and collects the dataset for `case`. A test must pass the same `build` to every call,
/// because workers never get past the first call.
pub(crate) fn collect_case<T: Row>(
    context: &Context,
    case: u64,
    build: impl Fn(&Context, u64) -> Rdd<T>,
) -> Result<Vec<T>, JobError> {
    let build = |context: &Context| build(context, context.on_driver(|| case));
    serve_if_worker(|context| collect_job(&build(context)));
    build(context).collect()
}

#[test]
fn closures_may_print() {
    if let Some(output) = rerun_in_child_process() {
        let stdout = String::from_utf8(output.stdout).unwrap();
        assert_eq!(stdout.matches("a line\n").count(), 4, "{stdout}");
        assert_eq!(stdout.matches("no line end").count(), 4, "{stdout}");
        assert!(!stdout.contains("rdd-report"), "{stdout}");
        return;
    }
    let build = |context: &Context, _| {
        context
            .parallelize(0..4, 4)
            .map(|_| print!("a line\nno line end"))
    };
    assert_eq!(collect_case(&processes(), 0, build), Ok(vec![(); 4]));
}

#[test]
fn other_actions_are_rejected() {
    if rerun_in_child_process().is_some() {
        return;
    }
    let numbers = |context: &Context| context.parallelize(1..=4u64, 2);
    let sum = |all: Vec<u64>| all.iter().sum::<u64>();
    serve_if_worker(|context| numbers(context).job(sum));
    let numbers = numbers(&processes());
    for error in [
        numbers.count().err(),
        numbers.collect().err(),
        numbers.run(|all| all[0]).err(),
    ] {
        assert!(error.unwrap().to_string().contains("another action"));
    }
    assert_eq!(numbers.run(sum), Ok(vec![3, 7]));
}

#[cfg(unix)]
#[test]
fn block_directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    use std::path::{Path, PathBuf};

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o777
    }

    if rerun_in_child_process().is_some() {
        let threads = rdd::Threads::new(Default::default()).unwrap();
        return assert_eq!(mode(threads.temp_directory()), 0o700);
    }
    let modes = collect_case(&processes(), 0, |context, _| {
        context.generate(1, |_| {
            let own = PathBuf::from(env::var_os("RDD_WORKER_FOLDER").unwrap());
            Vec::from_iter(own.ancestors().skip(1).take(2).map(mode))
        })
    });
    assert_eq!(modes, Ok(vec![0o700; 2]));
}

#[test]
fn accumulator_updates_on_other_threads_are_refused() {
    if rerun_in_child_process().is_some() {
        return;
    }
    let build = |context: &Context, case| {
        let counter = context.counter();
        counter.add(1);
        context
            .parallelize([case], 1)
            .with(&counter)
            .map(|counter, case| match case {
                0 => counter.add(1),
                _ => thread::scope(|scope| _ = scope.spawn(|| counter.add(1))),
            })
    };
    assert_eq!(collect_case(&processes(), 0, build), Ok(vec![()]));
    let error = collect_case(&processes(), 1, build).unwrap_err();
    assert!(error.to_string().contains("another thread"), "{error}");
}

#[test]
fn bad_input_is_not_retried() {
    if rerun_in_child_process().is_some() {
        return;
    }
    // This source file is not JSON.
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/workers.rs");
    let build = |context: &Context, _| context.read_json_lines::<u64>(path).unwrap();
    let error = collect_case(&processes(), 0, build).unwrap_err();
    assert!(
        matches!(error, JobError::Task { attempt: 1, .. }),
        "{error}"
    );
}

#[test]
fn saves_and_sorts_are_refused_before_a_worker_starts() {
    let executor = Arc::new(Processes::new(ProcessOptions::default()).unwrap());
    let numbers = Context::new(executor.clone(), 2).parallelize([2, 1], 2);
    let directory = tempfile::tempdir().unwrap();
    let sorted = numbers.sorted_by(2, rdd::operators::Order::Ascending, |n| *n);
    for error in [
        sorted.err(),
        numbers.save_as_text_file(directory.path().join("a")).err(),
    ] {
        assert!(
            error
                .unwrap()
                .to_string()
                .contains("use threads or a cluster")
        );
    }
    assert_eq!(executor.counters().workers_lost, 0);
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}
