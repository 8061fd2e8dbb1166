//! Tests restarts after type changes, from savepoints, and in a directory that another job is
//! using.

use std::error::Error;
use std::fmt::Debug;
use std::fs;

use chandy_lamport::{Directory, KeyGroups, Storage, Trees, savepoint};
use dataflow::operator::Message;
use dataflow::{
    Backend, Continuous, Durable, FileOutput, Generator, Job, Lines, Program, Record, RestoreError,
    Stopper, TaskError,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Before {
    count: u32,
    cents: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct After {
    cents: i64,
    #[serde(default)]
    refunds: u8,
    count: u64,
}

struct Fixture {
    directory: TempDir,
    backend: Backend,
    durable: bool,
}

impl Fixture {
    fn new(on_disk: bool, durable: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let trees = on_disk.then(|| Trees::open(directory.path(), 1 << 20).unwrap());
        Self {
            directory,
            backend: trees.map_or(Backend::Memory, Backend::Disk),
            durable,
        }
    }

    fn storage(&self) -> Directory {
        Directory::open(&self.directory.path().join("snapshots")).unwrap()
    }

    fn run(&self, job: &Job) -> Result<(), TaskError> {
        let stopper = Stopper::default();
        if self.durable {
            return Durable::new(1).run(job, self.storage(), &stopper).map(drop);
        }
        Continuous::new()
            .run(job, self.storage(), &stopper)
            .map(drop)
    }

    /// Runs a job that applies `change` to the state of a single key, once for each new record
    /// below `end`. Returns the output, which lists the state after each update.
    fn update<V: Record + Debug + Default>(
        &self,
        end: u64,
        change: fn(&mut V),
    ) -> Result<String, TaskError> {
        let output = self.directory.path().join("output");
        let path = output.clone();
        let program = Program::new(KeyGroups::new(4).unwrap()).with_state(self.backend.clone());
        program
            .source("input", 1, 8, move |_| Generator::new(0, 1, end, |n| n))
            .key_by(|_| 0u64)
            .stateful("account", 1, V::default, move |_, state, _, out| {
                change(state);
                out.push(format!("{state:?}\n"));
            })
            .sink(
                move |_| FileOutput::new(&path),
                |line, bytes| bytes.extend(line.bytes()),
            );
        self.run(&program.job().pause_at_end())?;
        Ok(fs::read_to_string(output).unwrap())
    }
}

fn pay(state: &mut Before) {
    state.count += 1;
    state.cents += 1_000;
}

fn refused_field(error: &TaskError) -> (&str, &str) {
    if let TaskError::Io { source, .. } = error
        && let Some(cause) = source.get_ref()
        && let Some(RestoreError::Schema {
            operator, field, ..
        }) = cause.downcast_ref()
    {
        return (operator, field);
    }
    panic!("{error:?}")
}

#[test]
fn changed_state_type_is_migrated_or_error_names_the_field() {
    for (on_disk, durable) in [(false, false), (true, false), (false, true)] {
        let fixture = Fixture::new(on_disk, durable);
        fixture.update(1, pay).unwrap();
        let output = fixture
            .update::<After>(2, |state| state.cents += 1)
            .unwrap();
        assert_eq!(
            output.lines().last(),
            Some("After { cents: 1001, refunds: 0, count: 1 }")
        );
        let error = fixture.update(3, pay).unwrap_err();
        assert_eq!(refused_field(&error), ("account", "value.cents"));
        assert_eq!(fixture.update::<After>(2, |_| ()).unwrap(), output);
    }
}

#[test]
fn state_type_that_cannot_be_deserialized_fails_in_the_first_run() {
    #[derive(Clone, Debug, Default, Serialize, Deserialize)]
    struct Unreadable {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        items: Vec<u8>,
    }
    for on_disk in [false, true] {
        let error = Fixture::new(on_disk, false)
            .update::<Unreadable>(1, |_| ())
            .unwrap_err();
        let text = format!("{error}: {}", error.source().unwrap());
        for part in ["\"account\"", "::Unreadable`", "value.items"] {
            assert!(text.contains(part), "{text}");
        }
    }
}

#[test]
fn in_flight_records_decode_only_as_a_compatible_type() {
    let bytes = Message::of(vec![1_000u64]).encode().unwrap();
    let migrated = Message::from_bytes::<i64>(&bytes).unwrap();
    assert_eq!(migrated.to_bytes(), Message::of(vec![1_000i64]).to_bytes());
    assert!(Message::from_bytes::<String>(&bytes).is_err());
}

#[test]
fn cursor_of_another_kind_of_source_is_refused() {
    let fixture = Fixture::new(false, false);
    fixture.update(1, pay).unwrap();
    let path = fixture.directory.path().join("output");
    let program = Program::new(KeyGroups::new(4).unwrap());
    program
        .source("input", 1, 8, move |_| Lines::of(&path))
        .for_each(|_| drop);
    let error = fixture
        .run(&program.job().discard_state("account"))
        .unwrap_err();
    assert_eq!(refused_field(&error), ("input", "cursor"));
}

#[test]
fn restoring_savepoint_undoes_state_changes_of_a_bad_release() {
    let fixture = Fixture::new(false, false);
    fixture.update(1, pay).unwrap();
    savepoint::create(&mut fixture.storage(), "v1.0").unwrap();
    for end in 2..4 {
        fixture
            .update::<After>(end, |state| state.cents = -1)
            .unwrap();
    }
    savepoint::restore(&mut fixture.storage(), "v1.0").unwrap();
    let expected = "Before { count: 1, cents: 1000 }\nBefore { count: 2, cents: 2000 }\n";
    assert_eq!(fixture.update(2, pay).unwrap(), expected);
    assert_eq!(savepoint::list(&fixture.storage()).unwrap(), ["v1.0"]);
}

#[test]
fn second_job_in_a_directory_is_refused() {
    for durable in [false, true] {
        let fixture = Fixture::new(false, durable);
        let lock = fixture.storage().lock_for_job().unwrap();
        let error = fixture.update(1, pay).unwrap_err();
        assert!(
            error
                .source()
                .unwrap()
                .to_string()
                .contains("in use by another job"),
            "{error:?}"
        );
        drop(lock);
        assert_eq!(fixture.update(1, pay).unwrap().lines().count(), 1);
    }
}
