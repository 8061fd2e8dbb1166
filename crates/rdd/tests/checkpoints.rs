//! Tests that checkpoints truncate the lineage, can be restored, and are named in the error when
//! they are damaged.
#![cfg(feature = "threads")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rdd::executor::Faults;
use rdd::{Context, Directory, JobError, Storage, ThreadOptions, Threads};

fn context() -> Context {
    Context::local(2).expect("a temporary folder")
}

fn directory(temporary: &Path) -> Arc<dyn Storage> {
    Arc::new(Directory::new(temporary).expect("a directory"))
}

fn parts(temporary: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(temporary).expect("a checkpoint");
    let paths = entries.map(|entry| entry.expect("readable").path());
    paths.filter(|path| !path.ends_with("manifest")).collect()
}

#[test]
fn checkpoint_truncates_lineage() {
    let temporary = tempfile::tempdir().expect("a directory");
    let context = context();
    let computed = context.counter();
    let count = computed.clone();
    let pairs = context.parallelize(0..100u64, 4).map(move |n| {
        count.add(1);
        (n % 7, n)
    });
    let sums = pairs.reduce_by_key(3, |a, b| a + b);
    let checkpointed = sums
        .checkpoint(directory(temporary.path()), "sums")
        .expect("written");
    assert_eq!(computed.value(), 100);
    assert_eq!(checkpointed.lineage().ancestry().len(), 1);
    assert_eq!(
        checkpointed.lineage().partitioner(),
        sums.lineage().partitioner()
    );
    assert_eq!(
        checkpointed.collect_as_map().expect("read"),
        sums.collect_as_map().expect("computed")
    );
    let before = computed.value();
    let joined = checkpointed.join(&checkpointed.map_values(|v| v + 1), 3);
    assert!(
        !joined.to_debug_string().contains("+-"),
        "still co-partitioned"
    );
    assert_eq!(joined.count(), Ok(7));
    assert_eq!(computed.value(), before);
}

#[test]
fn periodic_checkpoints_bound_lineage_depth() {
    let temporary = tempfile::tempdir().expect("a directory");
    let context = context();
    let mut numbers = context.parallelize(0..10u64, 2);
    for round in 0..3000 {
        numbers = numbers.map(|n| n + 1);
        if round % 100 == 99 {
            let name = format!("round-{round}");
            numbers = numbers
                .checkpoint(directory(temporary.path()), &name)
                .expect("written");
        }
    }
    assert_eq!(numbers.collect(), Ok((3000..3010).collect()));
    assert_eq!(numbers.lineage().ancestry().len(), 1);
}

#[test]
fn worker_loss_does_not_recompute_past_checkpoint() {
    let temporary = tempfile::tempdir().expect("a directory");
    let faults = Faults {
        lose_worker_at: Some(9),
        ..Faults::default()
    };
    let options = ThreadOptions {
        faults,
        ..ThreadOptions::default()
    };
    let threads = Arc::new(Threads::new(options).expect("a directory"));
    let context = Context::new(threads.clone(), 2);
    let computed = context.counter();
    let count = computed.clone();
    let numbers = context.parallelize(0..100u64, 4).map(move |n| {
        count.add(1);
        (n % 5, n)
    });
    // The checkpoint runs four tasks. The worker is lost during the eight tasks of the next job.
    let checkpointed = numbers
        .checkpoint(directory(temporary.path()), "numbers")
        .expect("written");
    let sums = checkpointed.reduce_by_key(4, |a, b| a + b);
    assert_eq!(sums.values().reduce(|a, b| a + b), Ok(Some(4950)));
    assert_eq!(threads.counters().workers_lost, 1);
    assert_eq!(computed.value(), 100);
}

#[test]
fn later_program_restores_and_removes_checkpoint() {
    let temporary = tempfile::tempdir().expect("a directory");
    let words = ["to", "be", "or", "not"].map(str::to_owned);
    let written = context()
        .parallelize(words.clone(), 3)
        .checkpoint(directory(temporary.path()), "words")
        .map(drop);
    assert_eq!(written, Ok(()));

    let storage = directory(temporary.path());
    let context = context();
    let again = context.restore::<String>(storage.clone(), "words");
    assert_eq!(again.expect("there").collect(), Ok(words.to_vec()));
    let other = context.restore::<u64>(storage.clone(), "words").unwrap();
    let error = other.count().expect_err("other elements").to_string();
    assert!(error.contains("restore it with its old type"), "{error}");
    let twice = context
        .parallelize([1u8], 1)
        .checkpoint(storage.clone(), "words");
    let error = twice.map(drop).expect_err("taken").to_string();
    assert!(error.contains("of this name already exists"), "{error}");

    rdd::remove_checkpoint(&*storage, "words").expect("removed");
    assert_eq!(
        parts(&temporary.path().join("words")),
        Vec::<PathBuf>::new()
    );
    assert!(context.restore::<String>(storage, "words").is_err());
}

#[test]
fn corrupt_or_missing_part_fails_task() {
    let temporary = tempfile::tempdir().expect("a directory");
    let context = context();
    let checkpointed = context
        .parallelize(0..100u64, 1)
        .checkpoint(directory(temporary.path()), "numbers")
        .expect("written");
    let part = parts(&temporary.path().join("numbers")).remove(0);
    let mut bytes = std::fs::read(&part).expect("there");
    *bytes.last_mut().expect("not empty") ^= 1;
    std::fs::write(&part, bytes).expect("written");
    let error = checkpointed.count().expect_err("damaged");
    assert!(matches!(&error, JobError::Task { name, .. } if name == "checkpoint \"numbers\""));
    assert!(error.to_string().contains("checksum"), "{error}");
    std::fs::remove_file(&part).expect("removed");
    let error = checkpointed.count().expect_err("absent").to_string();
    assert!(error.contains("numbers/part-00000"), "{error}");
}

#[test]
fn full_disk_leaves_no_checkpoint() {
    struct FullStorage;

    impl Storage for FullStorage {
        fn write(&self, _: &str, _: &[u8]) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }

        fn read(&self, _: &str) -> io::Result<Vec<u8>> {
            Err(io::ErrorKind::NotFound.into())
        }

        fn remove(&self, _: &str) -> io::Result<()> {
            Ok(())
        }
    }

    let checkpointed = context()
        .parallelize(0..4u8, 2)
        .checkpoint(Arc::new(FullStorage), "n");
    let error = checkpointed.map(drop).expect_err("full").to_string();
    assert!(error.contains("no storage space"), "{error}");
}

#[test]
fn changed_type_is_migrated_or_refused() {
    // Each block below defines a different `Account` with the same type name, which simulates
    // different builds of one program.
    macro_rules! account {
        ($field:ident: $type:ty) => {
            #[derive(Clone, Debug, PartialEq, rdd::Row)]
            struct Account {
                $field: $type,
            }
        };
    }
    let root = tempfile::tempdir().unwrap();
    let storage = || directory(root.path());
    {
        account!(cents: u64);
        let accounts = context().parallelize([Account { cents: 1_000 }], 1);
        accounts.checkpoint(storage(), "day").unwrap();
    }
    {
        account!(cents: i64);
        let accounts = context().restore(storage(), "day").unwrap();
        assert_eq!(accounts.collect(), Ok(vec![Account { cents: 1_000 }]));
    }
    {
        account!(balance: Option<u64>);
        let accounts = context().restore::<Account>(storage(), "day").unwrap();
        let error = accounts.count().unwrap_err().to_string();
        assert!(error.contains("the field cents is gone"), "{error}");
    }
}
