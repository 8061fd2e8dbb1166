//! Tests restarts with unrelated files in the snapshot directory, with damaged snapshots, and after
//! program changes.
use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use chandy_lamport::recovery::SkipReason;
use chandy_lamport::{Directory, KeyGroups, Manifest, MemoryStorage, SnapshotId};
use dataflow::{
    Continuous, FileOutput, Generator, Job, KeyedStream, Program, Report, RestoreError, Stopper,
    Stream, TaskError,
};
use tempfile::TempDir;

use crate::oracle::write_debug_line;

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, job: &Job) -> Result<Report, TaskError> {
        self.run_in(job, "snapshots")
    }

    fn run_in(&self, job: &Job, directory: &str) -> Result<Report, TaskError> {
        let storage = Directory::open(&self.path(directory)).expect("a directory");
        Continuous::new().run(job, storage, &Stopper::default())
    }

    fn output(&self) -> String {
        fs::read_to_string(self.path("output")).expect("an output")
    }

    /// Returns the contents of all files in `directory`.
    fn files(&self, directory: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = fs::read_dir(self.path(directory)).expect("a directory");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        let files = paths.filter(|path| path.is_file());
        files
            .map(|path| (path.clone(), fs::read(path).expect("a file")))
            .collect()
    }
}

fn number_source(program: &Program, end: u64) -> Stream<u64> {
    program.source("numbers", 1, 8, move |_| Generator::new(0, 1, end, |n| n))
}

fn count<G>(stream: KeyedStream<u64, G>, name: &str) -> Stream<(u64, u64)>
where
    G: Fn(&u64) -> u64 + Clone + Send + Sync + 'static,
{
    stream.stateful(
        name,
        1,
        || 0u64,
        |key, count, _, out| {
            *count += 1;
            out.push((*key, *count));
        },
    )
}

/// Creates a job that writes the stream from `build` to the file `output`.
fn job(fixture: &Fixture, build: impl FnOnce(&Program) -> Stream<(u64, u64)>) -> Job {
    let program = Program::new(KeyGroups::new(16).expect("allowed"));
    let output = fixture.path("output");
    build(&program).sink(move |_| FileOutput::new(&output), write_debug_line);
    program.job()
}

/// Builds a job that counts the numbers below `end` by their last digit.
fn counting_job(fixture: &Fixture, end: u64) -> Job {
    job(fixture, |program| {
        count(number_source(program, end).key_by(|n| n % 10), "count")
    })
}

fn expected_output(end: u64) -> String {
    (0..end)
        .map(|n| format!("{:?}\n", (n % 10, n / 10 + 1)))
        .collect()
}

fn cause(run: Result<Report, TaskError>) -> RestoreError {
    let error = run.expect_err("the restore must fail");
    let TaskError::Io { source, .. } = &error else {
        panic!("{error:?}");
    };
    let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
    cause.cloned().unwrap_or_else(|| panic!("{error:?}"))
}

#[test]
fn foreign_files_in_snapshot_directory_are_kept() {
    let fixture = Fixture::new();
    let directory = fixture.path("snapshots");
    fs::create_dir_all(directory.join("lost+found")).unwrap();
    let foreign_files = [
        "input.csv",
        "state-of-affairs.txt",
        "manifest",
        "unfinished-report",
    ];
    for name in foreign_files {
        fs::write(directory.join(name), "theirs").unwrap();
    }
    for end in [50, 80] {
        fixture.run(&counting_job(&fixture, end)).unwrap();
        for name in foreign_files {
            assert_eq!(fs::read_to_string(directory.join(name)).unwrap(), "theirs");
        }
        assert!(directory.join("lost+found").is_dir());
        assert_eq!(fixture.output(), expected_output(end));
    }
    // Check that the job has deleted its own obsolete files. The `+ 1` is the lock file.
    assert!(fixture.files("snapshots").len() <= foreign_files.len() + 2 * 2 + 1);
}

#[test]
fn job_fails_by_default_if_all_snapshots_are_damaged() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    let state = |path: &&PathBuf| path.to_string_lossy().contains("state-");
    let files = fixture.files("snapshots");
    for path in files.keys().filter(state) {
        let mut bytes = files[path].clone();
        bytes[5] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    let before = fixture.files("snapshots");
    let RestoreError::NoneUsable(skipped) = cause(fixture.run(&counting_job(&fixture, 80))) else {
        panic!("there is no whole one");
    };
    assert!(!skipped.is_empty());
    assert!(
        skipped
            .iter()
            .all(|(_, reason)| matches!(reason, SkipReason::Damaged(_)))
    );
    assert_eq!(fixture.files("snapshots"), before);
    assert_eq!(fixture.output(), expected_output(50));
    let report = fixture
        .run(&counting_job(&fixture, 80).allow_fresh_start())
        .unwrap();
    assert_eq!(report.restored, None);
    assert_eq!(fixture.output(), expected_output(80));
    // Once a valid snapshot exists, `allow_fresh_start` has no effect.
    let report = fixture
        .run(&counting_job(&fixture, 90).allow_fresh_start())
        .unwrap();
    assert!(report.restored.is_some());
    assert_eq!(fixture.output(), expected_output(90));
}

#[test]
fn a_snapshot_of_a_later_release_is_an_error() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    let newest = fixture
        .files("snapshots")
        .into_iter()
        .rfind(|(path, _)| is_manifest(path));
    let (path, mut bytes) = newest.expect("a manifest");
    bytes[4] = 9;
    let body = bytes.len() - 8;
    let checksum =
        chandy_lamport::manifest::File::of(String::new(), SnapshotId(1), &bytes[..body]).checksum;
    bytes[body..].copy_from_slice(&checksum.to_le_bytes());
    fs::write(path, bytes).unwrap();
    let error = cause(fixture.run(&counting_job(&fixture, 80)));
    assert!(
        matches!(error, RestoreError::Newer { version: 9, .. }),
        "{error:?}"
    );
    assert_eq!(fixture.output(), expected_output(50));
}

fn is_manifest(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| Manifest::id_of(name).is_some())
}

#[test]
fn state_survives_adding_and_removing_stages() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    // Insert an operator before the stateful one, after it, and on both sides; then remove them.
    let before = job(&fixture, |program| {
        let spread = number_source(program, 60).rebalance("spread", 1);
        count(spread.key_by(|n| n % 10), "count")
    });
    let behind = job(&fixture, |program| {
        count(number_source(program, 70).key_by(|n| n % 10), "count").rebalance("write", 1)
    });
    let both = job(&fixture, |program| {
        let spread = number_source(program, 80)
            .rebalance("spread", 2)
            .rebalance("gather", 1);
        count(spread.key_by(|n| n % 10), "count").rebalance("write", 1)
    });
    for (end, job) in [
        (60, before),
        (70, behind),
        (80, both),
        (90, counting_job(&fixture, 90)),
    ] {
        let report = fixture.run(&job).unwrap();
        assert!(report.restored.is_some());
        let sorted = |text: &str| {
            let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        assert_eq!(sorted(&fixture.output()), sorted(&expected_output(end)));
    }
}

#[test]
fn state_of_missing_operator_fails_restore_unless_discarded() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    let before = fixture.files("snapshots");
    let renamed = || {
        job(&fixture, |program| {
            count(number_source(program, 80).key_by(|n| n % 10), "tally")
        })
    };
    let error = cause(fixture.run(&renamed()));
    assert_eq!(error, RestoreError::Operator("count".into()));
    assert_eq!(fixture.files("snapshots"), before);
    assert_eq!(fixture.output(), expected_output(50));
    fixture.run(&renamed().discard_state("count")).unwrap();
    let fresh: String = (50..80u64)
        .map(|n| format!("{:?}\n", (n % 10, (n - 50) / 10 + 1)))
        .collect();
    assert_eq!(fixture.output(), expected_output(50) + &fresh);
}

#[test]
fn incompatible_tasks_fail_restore() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    let sources = job(&fixture, |program| {
        let numbers = program.source("numbers", 2, 8, |task| {
            Generator::new(task.into(), 2, 80, |n| n)
        });
        count(numbers.key_by(|n| n % 10), "count")
    });
    let error = cause(fixture.run(&sources));
    assert!(
        matches!(
            error,
            RestoreError::SourceTasks {
                job: 2,
                snapshot: 1,
                ..
            }
        ),
        "{error:?}"
    );
    let two = job(&fixture, |program| {
        let first = count(number_source(program, 80).key_by(|n| n % 10), "count");
        count(first.map(|(key, _)| key).key_by(|n| *n), "count")
    });
    let error = cause(fixture.run(&two));
    assert!(
        matches!(
            error,
            RestoreError::Ambiguous {
                job: 2,
                snapshot: 1,
                ..
            }
        ),
        "{error:?}"
    );
    let stateless = job(&fixture, |program| {
        number_source(program, 80)
            .rebalance("count", 1)
            .map(|n| (n, n))
    });
    assert_eq!(
        cause(fixture.run(&stateless)),
        RestoreError::Stateless("count".into())
    );
    assert_eq!(fixture.output(), expected_output(50));
}

#[test]
fn modified_output_fails_restore() {
    let fixture = Fixture::new();
    fixture.run(&counting_job(&fixture, 50)).unwrap();
    let text = |run: Result<Report, TaskError>| {
        let error = run.expect_err("this is not the output");
        error.source().expect("a cause").to_string()
    };
    // With a different snapshot directory, the job has no record of writing this output, so it must
    // refuse to start.
    let reason = text(fixture.run_in(&counting_job(&fixture, 80), "others"));
    assert!(reason.contains("did not write"), "{reason}");
    assert_eq!(fixture.output(), expected_output(50));
    // Replace the output with unrelated text, a truncated copy and an empty file, and finally
    // delete it. The job must fail in each case, because its last snapshot appends to the original
    // contents.
    fixture.run(&counting_job(&fixture, 60)).unwrap();
    for other in ["x".repeat(600), expected_output(30), String::new()] {
        fs::write(fixture.path("output"), &other).unwrap();
        let reason = text(fixture.run(&counting_job(&fixture, 80)));
        assert!(reason.contains("output"), "{reason}");
        assert_eq!(fixture.output(), other);
    }
    fs::remove_file(fixture.path("output")).unwrap();
    assert!(fixture.run(&counting_job(&fixture, 80)).is_err());
    fs::write(fixture.path("output"), expected_output(50)).unwrap();
    fixture.run(&counting_job(&fixture, 80)).unwrap();
    assert_eq!(fixture.output(), expected_output(80));
}

/// Without durable storage, each run starts from scratch and overwrites the previous output.
#[test]
fn job_without_durable_snapshots_overwrites_output() {
    let fixture = Fixture::new();
    for end in [50, 30] {
        let storage = MemoryStorage::default();
        let run = Continuous::new().run(&counting_job(&fixture, end), storage, &Stopper::default());
        run.unwrap();
        assert_eq!(fixture.output(), expected_output(end));
    }
}
