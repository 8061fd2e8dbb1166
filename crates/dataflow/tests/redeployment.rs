//! Savepoints, rescaling, added outputs, rollbacks and changed parameters.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io, thread};

use chandy_lamport::{Directory, KeyGroups, Manifest, savepoint};
use dataflow::{
    Continuous, Durable, FileOutput, Generator, Job, MemoryOutput, MicroBatch, Output, Program,
    RestoreError, Stopper, Stream, TaskError, Windows,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::oracle::pseudo_random;
use crate::outputs::sorted;
use crate::processes::{process, two_addresses};
use crate::warnings::assert_warns_once;

const KEYS: u64 = 7;

/// The parameters of one deployed version of the test program.
#[derive(Clone, Copy, Debug)]
struct Release {
    /// The exclusive upper bound of the input numbers.
    end: u64,
    tasks: u32,
    /// A character that is included in each output line. It lets two versions produce outputs that
    /// have the same length but different contents.
    label: char,
    has_audit: bool,
    output: &'static str,
}

fn release(end: u64, tasks: u32) -> Release {
    Release {
        end,
        tasks,
        label: 'a',
        has_audit: false,
        output: "main",
    }
}

fn number_source(program: &Program, end: u64) -> Stream<u64> {
    program.source("numbers", 1, 4, move |_| Generator::new(0, 1, end, |n| n))
}

fn build(streams: impl FnOnce(&Program)) -> Job {
    let program = Program::new(KeyGroups::new(16).unwrap());
    streams(&program);
    program.job().pause_at_end()
}

fn restore_error(error: &TaskError) -> RestoreError {
    let TaskError::Io { source, .. } = error else {
        panic!("{error:?}")
    };
    let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
    cause.cloned().unwrap_or_else(|| panic!("{error:?}"))
}

#[derive(Clone, Copy, Debug)]
enum Runtime {
    Continuous,
    MicroBatch,
    Durable,
    Processes,
}

struct Deployment(TempDir, Runtime);

type Files = BTreeMap<String, String>;

impl Deployment {
    fn new(runtime: Runtime) -> Self {
        Self(tempfile::tempdir().unwrap(), runtime)
    }

    fn storage(&self) -> Directory {
        Directory::open(&self.0.path().join("snapshots")).unwrap()
    }

    fn save(&self, name: &str) {
        savepoint::create(&mut self.storage(), name).unwrap();
    }

    fn restore(&self, name: &str) {
        savepoint::restore(&mut self.storage(), name).unwrap();
    }

    fn write(&self, lines: Stream<String>, name: &'static str, index: fn(u32) -> u32) {
        let root = self.0.path().to_owned();
        lines.sink(
            move |task| FileOutput::new(&root.join(format!("{name}-{}", index(task)))),
            |line, bytes| bytes.extend(line.bytes().chain(*b"\n")),
        );
    }

    fn counts(program: &Program, release: Release) -> Stream<String> {
        let keyed = number_source(program, release.end).key_by(|n| n % KEYS);
        keyed.stateful(
            "count",
            release.tasks,
            || 0u64,
            move |_, count, n, out| {
                *count += 1;
                out.push(format!("{n} {count} {}", release.label));
            },
        )
    }

    fn job(&self, release: Release) -> Job {
        build(|program| {
            let mut lines = Self::counts(program, release);
            if release.has_audit {
                let audit;
                (lines, audit) = lines.fork("audit");
                self.write(audit, "audit", |task| task);
            }
            self.write(lines, release.output, |task| task);
        })
    }

    fn run(&self, job: &Job) -> Result<(), RestoreError> {
        self.try_run(job).map_err(|error| restore_error(&error))
    }

    fn try_run(&self, job: &Job) -> Result<(), TaskError> {
        let (mut storage, stopper) = (self.storage(), &Stopper::default());
        match self.1 {
            Runtime::Continuous => Continuous::new().run(job, storage, stopper).map(drop),
            Runtime::Durable => Durable::new(1).run(job, storage, stopper).map(drop),
            Runtime::Processes => {
                let addresses = &two_addresses();
                let run = |own| {
                    let processes = process(addresses, own);
                    processes.run(job, self.storage(), stopper).map(drop)
                };
                thread::scope(|scope| {
                    let follower = scope.spawn(|| run(1));
                    run(0).and_then(|()| follower.join().unwrap())
                })
            }
            Runtime::MicroBatch => {
                let context = rdd::Context::local(1).unwrap();
                let batches = MicroBatch {
                    context,
                    interval: Duration::ZERO,
                    reads_max: 3,
                };
                batches.run(job, &mut storage, stopper).map(drop)
            }
        }
    }

    fn deploy(&self, release: Release) -> Result<(), RestoreError> {
        self.run(&self.job(release))
    }

    /// Returns the outputs that are not empty.
    fn files(&self) -> Files {
        let entries = fs::read_dir(self.0.path()).unwrap().map(Result::unwrap);
        let files = entries.filter(|entry| entry.path().is_file());
        files
            .map(|file| {
                (
                    file.file_name().into_string().unwrap(),
                    fs::read_to_string(file.path()).unwrap(),
                )
            })
            .filter(|(_, text)| !text.is_empty())
            .collect()
    }

    fn lines(&self, output: &str) -> Vec<String> {
        let mut files = self.files();
        files.retain(|name, _| name.starts_with(output));
        sorted(
            files
                .values()
                .flat_map(|text| text.lines().map(String::from)),
        )
    }
}

fn expected_lines(numbers: std::ops::Range<u64>, label: char) -> Vec<String> {
    sorted(numbers.map(|n| format!("{n} {} {label}", n / KEYS + 1)))
}

/// A sequential reference model. A savepoint is a clone of it.
#[derive(Clone, Default)]
struct Model {
    end: u64,
    main: Vec<String>,
    audit: Option<Vec<String>>,
    /// The contents of the job's output files at this point.
    files: Files,
}

/// Runs a random sequence of redeployments against the model. Returns how many savepoint restores
/// were accepted and how many were refused.
fn check_sequence(seed: u64) -> [u32; 2] {
    let mut draws = 0..;
    let mut below = |limit: u32| {
        u32::try_from(pseudo_random(seed, draws.next().unwrap()) % u64::from(limit)).unwrap()
    };
    let mut deployment = Deployment::new(Runtime::Continuous);
    let mut savepoints: Vec<Model> = Vec::new();
    let (mut model, mut outcomes) = (Model::default(), [0; 2]);
    for step in 0..12 {
        let restores = step > 0 && below(5) < 2;
        if restores {
            let index = below(step) as usize % savepoints.len();
            deployment.restore(&index.to_string());
            model = savepoints[index].clone();
        }
        deployment.1 = [Runtime::Continuous, Runtime::MicroBatch][below(2) as usize];
        let next = Release {
            label: ['a', 'b'][below(2) as usize],
            has_audit: model.audit.is_some() || below(4) == 0,
            ..release(model.end + 9 * u64::from(below(4)), 1 + below(4))
        };
        let context = format!("seed {seed}, step {step}, {:?}, {next:?}", deployment.1);
        let before = deployment.files();
        if let Err(error) = deployment.deploy(next) {
            // A deployment may be refused only if a rollback has destroyed committed records.
            let is_intact = |(name, text): (_, &String)| {
                before
                    .get(name)
                    .is_some_and(|now: &String| now.starts_with(text))
            };
            assert!(
                restores && !model.files.iter().all(is_intact),
                "{context}: {error}"
            );
            assert!(
                matches!(error, RestoreError::OutputDiverged { .. }),
                "{context}: {error}"
            );
            assert_eq!(deployment.files(), before, "{context}");
            outcomes[1] += 1;
            deployment.restore(&(savepoints.len() - 1).to_string());
            model = savepoints.last().unwrap().clone();
            continue;
        }
        outcomes[0] += u32::from(restores);

        let new = expected_lines(model.end..next.end, next.label);
        let audit = next
            .has_audit
            .then(|| ("audit", model.audit.get_or_insert_default()));
        for (name, lines) in audit.into_iter().chain([("main", &mut model.main)]) {
            lines.extend_from_slice(&new);
            lines.sort();
            assert_eq!(deployment.lines(name), *lines, "{context}: {name}");
        }
        (model.end, model.files) = (next.end, deployment.files());
        model
            .files
            .retain(|name, _| next.has_audit || name.starts_with("main"));
        deployment.save(&savepoints.len().to_string());
        savepoints.push(model.clone());
    }
    outcomes
}

#[test]
fn seeded_redeployments_match_a_sequential_model() {
    let outcomes = Vec::from_iter((0..test_support::sized(6, 40)).map(check_sequence));
    let [accepted, refused] =
        [0, 1].map(|kind| outcomes.iter().map(|counts| counts[kind]).sum::<u32>());
    assert!(
        accepted > refused && refused > 0,
        "{accepted} and {refused}"
    );
}

#[test]
fn rollback_empties_the_outputs_of_added_tasks() {
    let deployment = Deployment::new(Runtime::Continuous);
    deployment.deploy(release(20, 1)).unwrap();
    deployment.save("good");
    deployment.deploy(release(40, 4)).unwrap();
    deployment.restore("good");
    // This program opens the same file for every subtask. It must be refused, because emptying the
    // outputs of the removed tasks would truncate its own output.
    let one_file = build(|program| {
        deployment.write(Deployment::counts(program, release(50, 1)), "main", |_| 0);
    });
    assert!(matches!(
        deployment.run(&one_file),
        Err(RestoreError::Outputs { .. })
    ));
    assert_eq!(deployment.lines("main"), expected_lines(0..40, 'a'));
    deployment.deploy(release(50, 2)).unwrap();
    assert_eq!(deployment.lines("main"), expected_lines(0..50, 'a'));
}

#[test]
fn restoring_later_savepoint_needs_identical_records_or_new_output() {
    let deployment = Deployment::new(Runtime::Continuous);
    for (name, end) in [("a", 10), ("b", 20), ("c", 30)] {
        deployment.deploy(release(end, 1)).unwrap();
        deployment.save(name);
    }
    for label in ['a', 'b'] {
        deployment.restore("a");
        deployment
            .deploy(Release {
                label,
                ..release(30, 1)
            })
            .unwrap();
        deployment.restore("c");
        assert_eq!(deployment.deploy(release(40, 1)).is_ok(), label == 'a');
    }
    let moved = |end| {
        deployment.job(Release {
            output: "new",
            ..release(end, 2)
        })
    };
    assert!(matches!(
        deployment.run(&moved(40)),
        Err(RestoreError::OutputDiverged { .. })
    ));
    assert!(matches!(
        deployment.run(&moved(40).allow_new_outputs()),
        Err(RestoreError::ChangedOutput(_))
    ));
    fs::write(deployment.path("main-0"), "").unwrap();
    for end in [40, 50] {
        deployment.run(&moved(end).allow_new_outputs()).unwrap();
        assert_eq!(deployment.lines("new"), expected_lines(30..end, 'a'));
    }
}

#[test]
fn restore_fails_if_operator_parameters_have_changed() {
    fn add_window_stage(program: &Program, windows: Windows) {
        let keyed = number_source(program, 5).key_by(|n| *n);
        keyed
            .window("changed", 1, windows, |n| *n, || (), |(), _| ())
            .for_each(|_| drop);
    }
    let programs: [fn(&Program, u64); 5] = [
        |program, size| add_window_stage(program, Windows::sliding(size, 10)),
        |program, slide| add_window_stage(program, Windows::sliding(100, slide)),
        |program, gap| {
            let keyed = number_source(program, 5).key_by(|n| *n);
            keyed
                .sessions(
                    "changed",
                    1,
                    (|n: &u64| *n, gap),
                    || (),
                    |(), _| (),
                    |(), ()| (),
                )
                .for_each(|_| drop);
        },
        |program, bound| {
            let ((left, right), own) = (number_source(program, 5).fork("right"), |n: &u64| *n);
            left.key_by(own)
                .join(
                    "changed",
                    1,
                    right.key_by(own),
                    0..=bound.cast_signed(),
                    (own, own),
                )
                .for_each(|_| drop);
        },
        |program, step| {
            program
                .source("changed", 1, 4, move |_| Generator::new(0, step, 5, |n| n))
                .for_each(|_| drop);
        },
    ];
    for streams in programs {
        for runtime in [Runtime::Continuous, Runtime::Durable] {
            let deployment = Deployment::new(runtime);
            let run = |parameter| deployment.run(&build(|program| streams(program, parameter)));
            run(100).unwrap();
            assert!(matches!(run(10),
                    Err(RestoreError::Parameters { operator, .. }) if operator == "changed"));
            run(100).unwrap();
        }
    }
}

#[test]
fn restore_with_changed_key_hash_fails_unless_one_task_owns_all_keys() {
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    enum Key {
        User(u64),
        Device(u64),
    }
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    enum OldKey {
        User(u64),
    }
    fn run<K>(
        deployment: &Deployment,
        key: fn(u64) -> K,
        end: u64,
        tasks: u32,
    ) -> Result<(), RestoreError>
    where
        K: dataflow::Record + std::hash::Hash + Eq + std::fmt::Debug,
    {
        deployment.run(&build(|program| {
            let keyed = number_source(program, end).key_by(move |n| key(n % KEYS));
            let lines = keyed.stateful(
                "count",
                tasks,
                || 0u64,
                |_, count, n, out| {
                    *count += 1;
                    out.push(format!("{n} {count} a"));
                },
            );
            deployment.write(lines, "main", |task| task);
        }))
    }
    let deployment = &Deployment::new(Runtime::Continuous);
    run(deployment, OldKey::User, 20, 4).unwrap();
    assert!(matches!(run(deployment, Key::User, 40, 4),
            Err(RestoreError::Schema { field, .. }) if field == "key"));
    run(deployment, Key::User, 30, 1).unwrap();
    run(deployment, Key::User, 40, 4).unwrap();
    assert_eq!(deployment.lines("main"), expected_lines(0..40, 'a'));
}

#[test]
fn reordered_inputs_do_not_inherit_each_others_watermarks() {
    for runtime in [Runtime::Continuous, Runtime::MicroBatch] {
        let deployment = Deployment::new(runtime);
        for inputs in [
            [("fast", 100), ("slow", 5)],
            [("slow", 5), ("fast", 110)],
            [("slow", 25), ("fast", 120)],
        ] {
            let job = build(|program| {
                let [first, second] = inputs.map(|(name, end)| {
                    let open = move |_| Generator::new(0, 1, end, |n| n);
                    program.source(name, 1, 4, open).event_time(|n| *n, 0)
                });
                let keyed = first.union(second).key_by(|_| 0u8);
                let windows = Windows::tumbling(10);
                let counts = keyed.window("count", 1, windows, |n| *n, || 0, |sum, _| *sum += 1);
                let lines = counts.map(|(_, start, count)| format!("{start} {count}"));
                deployment.write(lines, "main", |task| task);
            });
            deployment.run(&job).unwrap();
        }
        assert_eq!(deployment.lines("main"), ["0 20", "10 20"], "{runtime:?}");
    }
}

#[test]
fn fresh_start_keeps_outputs_if_snapshot_exists() {
    for runtime in [Runtime::Continuous, Runtime::MicroBatch] {
        let deployment = Deployment::new(runtime);
        let job = |end, has_audit| {
            let job = deployment.job(Release {
                has_audit,
                ..release(end, 1)
            });
            job.discard_state("audit").allow_fresh_start()
        };
        deployment.run(&job(10, true)).unwrap();
        deployment.run(&job(20, false)).unwrap();
        let result = deployment.try_run(&job(30, true));
        assert_eq!(deployment.lines("audit"), expected_lines(0..10, 'a'));
        assert!(result.is_err());
    }
}

#[test]
fn refused_rollback_keeps_the_outputs() {
    for runtime in [Runtime::Continuous, Runtime::MicroBatch] {
        let deployment = Deployment::new(runtime);
        for (name, end) in [("old", 10), ("new", 20)] {
            deployment.deploy(release(end, 1)).unwrap();
            deployment.save(name);
        }
        deployment.restore("old");
        let result = deployment.try_run(&build(|program| {
            let keyed = number_source(program, 30).key_by(|n| n % KEYS);
            let lines = keyed.stateful("count", 1, String::new, |_, _, _, _| ());
            deployment.write(lines, "main", |task| task);
        }));
        assert_eq!(deployment.lines("main"), expected_lines(0..20, 'a'));
        assert!(matches!(
            restore_error(&result.unwrap_err()),
            RestoreError::Schema { .. }
        ));
        deployment.restore("new");
        deployment.deploy(release(30, 1)).unwrap();
    }
}

#[test]
fn relocating_an_output_does_not_truncate_it() {
    /// An output that keeps the default `begin`, which truncates.
    struct Located(MemoryOutput, &'static str);
    impl Output for Located {
        fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            self.0.write_at(offset, bytes)
        }
        fn truncate(&mut self, length: u64) -> io::Result<()> {
            self.0.truncate(length)
        }
        fn read_back(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            self.0.read_back(offset, buffer)
        }
        fn output_location(&self) -> Option<String> {
            Some(self.1.into())
        }
    }
    let (deployment, output) = (
        Deployment::new(Runtime::Continuous),
        MemoryOutput::default(),
    );
    for (location, end) in [("old", 3), ("new", 6)] {
        let output = output.clone();
        let job = build(|program| {
            number_source(program, end).sink(
                move |_| Located(output.clone(), location),
                |n, bytes| bytes.extend(n.to_string().bytes()),
            );
        });
        deployment.run(&job.allow_new_outputs()).unwrap();
    }
    assert_eq!(output.bytes(), b"012345");
}

#[test]
fn rejected_durable_restore_changes_no_file() {
    let deployment = Deployment::new(Runtime::Durable);
    let job = |step| {
        build(|program| {
            deployment.write(
                number_source(program, 3).map(|n| n.to_string()),
                "main",
                |_| 0,
            );
            let later = program.source("later", 1, 4, move |_| Generator::new(0, step, 3, |n| n));
            deployment.write(later.map(|n| n.to_string()), "audit", |_| 0);
        })
    };
    deployment.run(&job(1)).unwrap();
    // Empty the output and add an incomplete step file. A successful restore would rewrite the
    // output and delete the step file, but a rejected restore must do neither.
    let output = deployment.0.path().join("main-0");
    let incomplete = deployment
        .0
        .path()
        .join("snapshots/step-0.0-00000000000000000009");
    fs::write(&output, "").unwrap();
    fs::write(&incomplete, "").unwrap();
    let files = || (fs::read_to_string(&output).unwrap(), incomplete.exists());
    assert!(matches!(
        deployment.run(&job(2)),
        Err(RestoreError::Parameters { .. })
    ));
    assert_eq!(files(), (String::new(), true));
    deployment.run(&job(1)).unwrap();
    assert_eq!(files(), ("0\n1\n2\n".into(), false));
}

#[test]
fn two_tasks_cannot_share_a_file() {
    for runtime in [Runtime::Continuous, Runtime::MicroBatch, Runtime::Durable] {
        let deployment = Deployment::new(runtime);
        let job = build(|program| {
            deployment.write(Deployment::counts(program, release(1, 2)), "main", |_| 0);
        });
        assert!(matches!(
            deployment.run(&job),
            Err(RestoreError::SharedOutput(_))
        ));
    }
}

#[test]
fn no_process_truncates_if_another_refuses_the_rollback() {
    let deployment = Deployment::new(Runtime::Processes);
    for (name, end) in [("a", 10), ("b", 20), ("c", 30)] {
        deployment.deploy(release(end, 2)).unwrap();
        deployment.save(name);
    }
    deployment.restore("b");
    for (name, text) in deployment.files() {
        let path = deployment.0.path().join(name);
        fs::remove_file(&path).unwrap();
        let error = deployment
            .try_run(&deployment.job(release(40, 2)))
            .unwrap_err();
        fs::write(path, text).unwrap();
        assert_eq!(
            deployment.lines("main"),
            expected_lines(0..30, 'a'),
            "{error:?}"
        );
    }
    deployment.deploy(release(40, 3)).unwrap();
    assert_eq!(deployment.lines("main"), expected_lines(0..40, 'a'));
}

impl Deployment {
    fn move_to(&self, output: &'static str, end: u64) -> Result<(), RestoreError> {
        let release = release(end, 1);
        self.run(&self.job(Release { output, ..release }).allow_new_outputs())
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }
}

#[test]
fn relocating_an_output_is_refused_until_its_last_commit_is_written() {
    for uses_savepoint in [false, true] {
        let deployment = Deployment::new(Runtime::Continuous);
        deployment.deploy(release(10, 1)).unwrap();
        // Make a run fail between its snapshot and its commit.
        let path = deployment.path("main-0");
        let limit = fs::metadata(&path).unwrap().len();
        let failing = build(|program| {
            let path = path.clone();
            Deployment::counts(program, release(20, 1)).sink(
                move |_| Minimal(FileOutput::new(&path), limit),
                |line, bytes| bytes.extend(line.bytes().chain(*b"\n")),
            );
        });
        deployment.try_run(&failing).unwrap_err();
        if uses_savepoint {
            deployment.save("failed");
            deployment.restore("failed");
        }
        let error = deployment.move_to("new", 30).unwrap_err();
        assert!(error.to_string().contains("last commit"), "{error}");
        fs::rename(&path, deployment.path("archive")).unwrap();
        assert_eq!(deployment.move_to("new", 30), Err(error));
        fs::rename(deployment.path("archive"), &path).unwrap();
        deployment.deploy(release(20, 1)).unwrap();
        deployment.move_to("new", 30).unwrap();
        assert_eq!(deployment.lines(""), expected_lines(0..30, 'a'));
    }
}

/// A size-limited file output whose only optional method is `output_location`.
struct Minimal(FileOutput, u64);

impl Output for Minimal {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if offset >= self.1 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_at(offset, bytes)
    }
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.0.truncate(length)
    }
    fn output_location(&self) -> Option<String> {
        self.0.output_location()
    }
}

#[test]
fn a_move_is_refused_if_the_old_output_has_other_records() {
    for label in ['a', 'b'] {
        let deployment = Deployment::new(Runtime::Continuous);
        deployment.deploy(release(10, 1)).unwrap();
        deployment.save("early");
        deployment.deploy(release(20, 1)).unwrap();
        deployment.save("late");
        deployment.restore("early");
        deployment
            .deploy(Release {
                label,
                ..release(20, 1)
            })
            .unwrap();
        deployment.restore("late");
        let moved = format!("{:?}", deployment.move_to("second", 30));
        let expected = if label == 'a' { "Ok" } else { "ChangedOutput" };
        assert!(moved.contains(expected), "{moved}");
    }
}

#[test]
fn a_restored_savepoint_that_is_damaged_is_skipped_with_a_warning() {
    assert_warns_once("restore it again", || {
        let deployment = Deployment::new(Runtime::Continuous);
        deployment.deploy(release(10, 1)).unwrap();
        deployment.save("early");
        deployment.deploy(release(20, 1)).unwrap();
        let id = savepoint::restore(&mut deployment.storage(), "early").unwrap();
        fs::write(deployment.path("snapshots").join(Manifest::name(id)), "").unwrap();
        deployment.deploy(release(30, 1)).unwrap();
        assert_eq!(deployment.lines("main"), expected_lines(0..30, 'a'));
    });
}

#[test]
fn relocating_an_output_without_read_back_does_not_empty_it() {
    let deployment = Deployment::new(Runtime::Continuous);
    let run = |name, end| {
        let path = deployment.path(name);
        let job = build(|program| {
            number_source(program, end).sink(
                move |_| Minimal(FileOutput::new(&path), u64::MAX),
                |n, bytes| bytes.extend(n.to_string().bytes()),
            );
        });
        deployment.run(&job.allow_new_outputs())
    };
    run("old", 3).unwrap();
    fs::rename(deployment.path("old"), deployment.path("new")).unwrap();
    let result = run("new", 6);
    assert_eq!(deployment.lines("new"), ["012"]);
    assert!(result.unwrap_err().to_string().contains("length_at"));
}

#[test]
fn rollback_is_refused_while_later_output_locations_hold_records() {
    for runtime in [Runtime::Continuous, Runtime::MicroBatch, Runtime::Processes] {
        let deployment = Deployment::new(runtime);
        deployment.deploy(release(10, 1)).unwrap();
        deployment.save("before");
        deployment.move_to("second", 20).unwrap();
        deployment.save("between");
        deployment.restore("between");
        deployment.move_to("second", 25).unwrap();
        deployment.move_to("third", 30).unwrap();
        deployment.restore("before");
        for name in ["third-0", "second-0"] {
            let files = deployment.files();
            deployment
                .try_run(&deployment.job(release(40, 1)))
                .unwrap_err();
            assert_eq!(deployment.files(), files);
            fs::remove_file(deployment.path(name)).unwrap();
        }
        deployment.deploy(release(40, 1)).unwrap();
        assert_eq!(deployment.lines(""), expected_lines(0..40, 'a'));
    }
}

#[test]
fn restoring_savepoint_after_move_is_refused_if_old_output_has_grown() {
    let deployment = Deployment::new(Runtime::Continuous);
    deployment.deploy(release(10, 1)).unwrap();
    deployment.save("before");
    let text = fs::read(deployment.path("main-0")).unwrap();
    deployment.move_to("new", 10).unwrap();
    deployment.save("after");
    deployment.restore("before");
    deployment.deploy(release(20, 1)).unwrap();
    deployment.restore("after");
    deployment.move_to("new", 30).unwrap_err();
    fs::write(deployment.path("main-0"), text).unwrap();
    deployment.move_to("new", 30).unwrap();
    assert_eq!(deployment.lines(""), expected_lines(0..30, 'a'));
}

#[test]
fn relocated_output_that_lacks_the_first_commit_is_refused() {
    let deployment = Deployment::new(Runtime::Continuous);
    deployment.deploy(release(3, 1)).unwrap();
    let moved = Release {
        output: "new",
        ..release(9, 1)
    };
    assert!(matches!(
        deployment.deploy(moved),
        Err(RestoreError::OutputDiverged { .. })
    ));
    fs::rename(deployment.path("main-0"), deployment.path("new-0")).unwrap();
    deployment.deploy(moved).unwrap();
    assert_eq!(deployment.lines(""), expected_lines(0..9, 'a'));
}

#[test]
fn lost_output_can_be_replaced_by_empty_file() {
    let deployment = Deployment::new(Runtime::Continuous);
    deployment.deploy(release(10, 1)).unwrap();
    deployment.deploy(release(20, 1)).unwrap();
    deployment.save("last");
    deployment.restore("last");
    fs::write(deployment.path("main-0"), "").unwrap();
    deployment.move_to("new", 30).unwrap();
    assert_eq!(deployment.lines(""), expected_lines(20..30, 'a'));
}

#[test]
fn removed_sink_locations_are_retained() {
    for rolls_back_first in [false, true] {
        let deployment = Deployment::new(Runtime::Continuous);
        let run = |end, audit: Option<&'static str>| {
            let job = build(|program| {
                let mut lines = Deployment::counts(program, release(end, 1));
                if let Some(name) = audit {
                    let copy;
                    (lines, copy) = lines.fork("audit");
                    deployment.write(copy, name, |task| task);
                }
                deployment.write(lines, "main", |task| task);
            });
            deployment.run(&job.discard_state("audit").allow_new_outputs())
        };
        run(10, None).unwrap();
        deployment.save("before");
        run(20, Some("audit-a")).unwrap();
        run(30, Some("audit-b")).unwrap();
        if rolls_back_first {
            deployment.restore("before");
        }
        // Run often enough that all snapshots that contain the audit sink are deleted.
        (31..36).for_each(|end| run(end, None).unwrap());
        deployment.restore("before");
        assert!(matches!(
            run(40, Some("audit-b")),
            Err(RestoreError::AbandonedOutput { .. })
        ));
        fs::remove_file(deployment.path("audit-a-0")).unwrap();
        run(40, Some("audit-b")).unwrap();
        assert_eq!(deployment.lines("audit"), expected_lines(10..40, 'a'));
    }
}
