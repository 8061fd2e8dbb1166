//! Behaviour that must be the same on threads and on a cluster. The tests of `rdd-ballista` run
//! each of these with `RDD_ADDRESS` set.
#![cfg(all(unix, feature = "cluster"))]

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::process::id;
use std::sync::Arc;

use rdd::internal::cluster_protocol::{Credentials, open};
use rdd::{Cluster, ClusterOptions, Context, Directory, StorageLevel};
use tcp_mesh::Security;

use crate::operators::context;

#[test]
fn address_needs_a_port_and_a_gateway() {
    let error = Context::connect("ballista://no-port")
        .unwrap_err()
        .to_string();
    assert!(error.contains("invalid address"), "{error}");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    test_support::openssl_credentials(directory.path(), "DNS:rdd-ballista");
    let tls = Credentials::load(directory.path().into()).unwrap().tls;
    let port = Security::Tls(tls.clone()).adopt(listener).unwrap();
    let server = std::thread::spawn(move || {
        let mut stream = port.accept().unwrap();
        stream.write_all(b"rdd-gw/0").unwrap();
        stream.flush().unwrap();
        stream
    });
    let error = open(socket, &tls).unwrap_err().to_string();
    assert!(error.contains("another server or version"), "{error}");
    server.join().unwrap();
}

#[test]
fn tasks_read_other_partitions_of_shuffles() {
    let pairs = context().parallelize((0..40u64).map(|n| (n % 8, 1u64)), 3);
    let sums = || pairs.reduce_by_key(4, |a, b| a + b);
    let merged = sums().union(&sums()).coalesce(4);
    assert_eq!(merged.values().collect(), Ok(vec![5; 16]));
    assert_eq!(
        merged.reduce_by_key(4, |a, b| a + b).values().collect(),
        Ok(vec![10; 8])
    );
    assert_eq!(sums().cartesian(&sums()).count(), Ok(64));
    assert_eq!(sums().zip(&sums()).filter(|(a, b)| a == b).count(), Ok(8));
}

#[test]
fn closures_see_the_values_of_the_driver() {
    let context = context();
    let process = u64::from(id());
    let captured = context.broadcast_value(process);
    let numbers = context.parallelize([process; 2], 2);
    let counter = context.counter();
    numbers
        .with(&counter)
        .foreach(|counter, _| counter.add(10))
        .unwrap();
    let earlier = numbers.count().unwrap() + counter.value().unsigned_abs();
    assert_eq!(
        numbers
            .with((&captured, &earlier))
            .map(|(captured, earlier), n| n + **captured + earlier)
            .collect(),
        Ok(vec![2 * process + 22; 2])
    );
}

#[test]
fn checkpoints_are_written_restored_and_removed() {
    let (context, directory) = (context(), tempfile::tempdir().unwrap());
    let path = context.on_driver(|| directory.path().to_owned());
    let storage = Arc::new(Directory::new(path).unwrap());
    for count in [10u64, 20] {
        let checkpointed = context
            .parallelize(0..count, 3)
            .checkpoint(storage.clone(), "numbers");
        assert_eq!(checkpointed.unwrap().count(), Ok(count));
        let restored = context.restore::<u64>(storage.clone(), "numbers").unwrap();
        assert_eq!(restored.collect(), Ok((0..count).collect()));
        rdd::remove_checkpoint(&*storage, "numbers").unwrap();
    }
}

/// The workers skip the loop, and must still agree with the driver about the actions around it.
#[test]
fn driven_jobs_run_between_actions() {
    let context = context();
    let sums = context.parallelize((0..6u64).map(|n| (n % 2, n)), 2);
    let sums = sums.reduce_by_key(2, |a, b| a + b);
    assert_eq!(sums.count(), Ok(2));
    let totals = context.drive(
        |context, (divisor, count): (u64, u64)| {
            let numbers = context.parallelize(0..count, 3);
            let pairs = numbers.map(move |n| ((), n / divisor));
            pairs.reduce_by_key(2, |a, b| a + b).values()
        },
        |sum| [(1, 5), (1, 5), (0, 5), (2, 10)].map(|argument| sum(argument).ok()),
    );
    assert_eq!(
        totals,
        [Some(vec![10]), Some(vec![10]), None, Some(vec![20])]
    );
    let last = totals[3].as_ref().unwrap()[0];
    let mut shifted = sums
        .with(&last)
        .map(|last, (_, sum)| sum + last)
        .collect()
        .unwrap();
    shifted.sort_unstable();
    assert_eq!(shifted, [26, 29]);
}

#[test]
fn program_continues_after_a_failed_action() {
    let numbers = context().parallelize(0..4u64, 2);
    let error = numbers.map(|n| 1 / n).count().unwrap_err().to_string();
    assert!(
        error.contains("partition 0") && error.contains("divide by zero"),
        "{error}"
    );
    let deep = (0..20_000).fold(numbers, |all, _| all.map(|n| n + 1));
    assert_eq!(deep.first(), Ok(Some(20_000)));
}

#[test]
fn partitions_are_saved_and_bad_input_is_not_retried() {
    let (context, directory) = (context(), tempfile::tempdir().unwrap());
    let path = context.on_driver(|| directory.path().join("out"));
    #[derive(Clone, rdd::Row)]
    struct Visit {
        day: u8,
        id: u8,
    }
    let rows = [1, 2, 3].map(|id| Visit { day: id % 2, id });
    let by_day = rdd::Location::from(&path).partition_by(["day"]);
    context
        .parallelize(rows, 2)
        .save_as_json_lines(by_day)
        .unwrap();
    let lines = context.text_file(path.join("day=1"), 2).collect().unwrap();
    assert_eq!(lines, [r#"{"id":1}"#, r#"{"id":3}"#]);
    let error = context
        .read_json_lines::<u64>(&path)
        .unwrap()
        .count()
        .unwrap_err();
    assert!(error.to_string().contains("attempt 1:"), "{error}");
}

#[test]
fn spilled_blocks_and_copies_survive_a_lost_worker() {
    let mut options = ClusterOptions::default();
    (options.memory_bytes, options.lose_worker_at) = (0, Some(4));
    let context = match std::env::var("RDD_ADDRESS") {
        Ok(address) => Cluster::connect(&address, options)
            .unwrap()
            .context()
            .clone(),
        Err(_) => context(),
    };
    let counter = context.counter();
    let rows = context
        .parallelize(0..4u8, 4)
        .with(&counter)
        .flat_map(|counter, _| {
            counter.add(1);
            (0..300u64).map(|n| (n % 10, "x".repeat(10_000)))
        });
    let rows = rows.persist_copies(StorageLevel::MemoryOnly, 2);
    let sizes = rows.group_by_key(2).map(|(_, rows)| rows.len() as u64);
    assert_eq!(sizes.collect(), Ok(vec![120; 10]));
    assert_eq!((rows.count(), counter.value()), (Ok(1_200), 4));
}

#[test]
fn programs_that_cannot_be_replayed_fail_only_on_a_cluster() {
    let check = |result, message| assert_fails_only_on_a_cluster(result, 4, message);
    let numbers = context().parallelize(0..4u64, 2);
    let exits = numbers.filter(|_| {
        if Cluster::is_worker() {
            std::process::exit(7);
        }
        true
    });
    check(exits.count(), "exit status: 7");
    let partitions = 1 + usize::from(Cluster::is_worker());
    check(numbers.coalesce(partitions).count(), "diverged");
    check(
        std::thread::spawn(move || numbers.count()).join().unwrap(),
        "several threads",
    );
}

#[track_caller]
fn assert_fails_only_on_a_cluster(
    result: Result<u64, rdd::JobError>,
    on_threads: u64,
    message: &str,
) {
    if std::env::var_os("RDD_ADDRESS").is_some() {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    } else {
        assert_eq!(result, Ok(on_threads));
    }
}

#[test]
fn vocabulary_is_sent_or_refused() {
    let context = context();
    let text = Vec::from_iter((0..1000).map(|n| format!("word{}", n % 100)));
    let words = context.parallelize(text.clone(), 4);
    let vocabulary = Vec::from_iter(words.count_by_value().unwrap().into_keys());
    let sent = context.broadcast_value(vocabulary.clone());
    let right = |numbers: Vec<usize>| {
        let pairs = numbers.into_iter().zip(&text);
        pairs
            .filter(|(number, word)| sent[*number] == **word)
            .count() as u64
    };
    let numbers = words
        .with(&sent)
        .flat_map(|sent, word| sent.iter().position(|known| *known == word));
    assert_eq!(numbers.collect().map(right), Ok(1000));
}

#[test]
fn arguments_of_actions_are_sent_and_closures_checked() {
    let (numbers, own) = (
        context().parallelize(0..8u64, 2),
        2 + u8::from(Cluster::is_worker()),
    );
    let value = u64::from(own);
    assert_eq!(numbers.map(|n| (n, n)).lookup(value), Ok(vec![2]));
    assert_eq!(numbers.top(own.into()), Ok(vec![7, 6]));
    assert_eq!(numbers.fold(value * 10, u64::max), Ok(20));
    // After a refusal, each job of the context fails.
    let refused = numbers.reduce(move |_, _| value).map(Option::unwrap);
    assert_fails_only_on_a_cluster(refused, 2, file!());
}

#[test]
fn stages_compute_a_shared_persisted_dataset_once() {
    let context = context();
    let calls = context.counter();
    let rows = context
        .parallelize(0..8u64, 4)
        .with(&calls)
        .map(|calls, n| {
            calls.add(1);
            n
        });
    let rows = rows.cache();
    assert_eq!(
        rows.repartition(2).union(&rows.repartition(3)).count(),
        Ok(16)
    );
    // The count is exact only on a cluster. With threads, two stages may compute the same partition
    // concurrently.
    assert!(calls.value() == 8 || std::env::var_os("RDD_ADDRESS").is_none());
}

#[test]
fn independent_stages_run_at_the_same_time() {
    let (context, directory) = (context(), tempfile::tempdir().unwrap());
    let [left, right] = [0u64, 1].map(|side| {
        let rows = context
            .parallelize([side], 1)
            .with(&directory.path().to_owned());
        let rows = rows.map(|directory, side| {
            std::fs::write(directory.join(side.to_string()), "").unwrap();
            while directory.read_dir().unwrap().count() < 2 {
                std::thread::yield_now();
            }
            side
        });
        rows.repartition(1)
    });
    assert_eq!(left.union(&right).collect(), Ok(vec![0, 1]));
}

#[test]
fn workers_use_the_files_and_formats_of_the_driver() {
    // The temporary directory and the null marker are different in every process, so this passes
    // only if workers use the driver's values.
    let (context, directory) = (context(), tempfile::tempdir().unwrap());
    let (path, format) = (
        directory.path().join("rows"),
        rdd::CsvFormat::default().null(&format!("n{}", id())),
    );
    let rows = context.parallelize([Some(1), None, Some(-1), Some(2)], 2);
    rows.save_as_csv_with(&path, &format).unwrap();
    assert!(rows.save_as_csv(&path).is_err());
    let bad = rdd::BadRows::new(&context);
    let options = rdd::ReadOptions::default()
        .partitions(3)
        .skip_bad_rows(&bad);
    let rows = context.read_csv_with::<Option<u8>>(&path, &format, &options);
    context.on_driver(|| std::fs::write(path.join("later"), "_c0\n9\n").unwrap());
    assert_eq!(rows.unwrap().collect().unwrap(), [Some(1), None, Some(2)]);
    assert_eq!(bad.count(), 1);
}

#[test]
fn checkpoint_is_in_the_storage_of_the_driver_or_refused() {
    let (context, directory) = (context(), tempfile::tempdir().unwrap());
    let (numbers, name) = (context.parallelize(0..4u64, 1), id().to_string());
    let own = Arc::new(Directory::new(directory.path()).unwrap());
    let result = numbers
        .checkpoint(own.clone(), "own")
        .and_then(|rdd| rdd.count());
    assert_fails_only_on_a_cluster(result, 4, "not the driver's");
    let path = context.on_driver(|| directory.path().to_owned());
    let shared = Arc::new(Directory::new(&path).unwrap());
    numbers.checkpoint(shared.clone(), &name).unwrap();
    assert_eq!(
        context.restore::<u64>(shared, &name).unwrap().count(),
        Ok(4)
    );
    let later = Context::local(1).unwrap().restore::<u64>(own, &name);
    assert_eq!(later.unwrap().count(), Ok(4));
    assert_eq!(path.join(name).read_dir().unwrap().count(), 2);
}

#[test]
fn branch_with_another_closure_is_refused() {
    let numbers = context().parallelize(0..4u64, 1);
    let filtered = if Cluster::is_worker() {
        numbers.filter(|n| *n > 1)
    } else {
        numbers.filter(|n| *n > 0)
    };
    assert_fails_only_on_a_cluster(filtered.count(), 3, "diverged");
}

#[test]
fn branch_with_another_action_is_refused() {
    let numbers = context().parallelize(0..4u64, 1);
    let found = if Cluster::is_worker() {
        numbers.take_ordered(1)
    } else {
        numbers.top(1)
    };
    assert_fails_only_on_a_cluster(found.map(|found| found[0]), 3, "diverged");
}

#[test]
fn broadcasts_in_another_order_are_refused() {
    let (context, index) = (context(), usize::from(Cluster::is_worker()));
    let limits = [1, 2].map(|limit| context.broadcast_value(limit));
    let numbers = context.parallelize(0..4u64, 1).with(&limits[index]);
    assert_fails_only_on_a_cluster(
        numbers.filter(|limit, n| n < limit).count(),
        1,
        "fixed order",
    );
}

#[test]
fn updates_of_the_wrong_accumulator_are_refused() {
    let context = context();
    let counters = [context.counter(), context.counter()];
    for (counter, message) in [
        (&Context::local(1).unwrap().counter(), "another context"),
        (&counters[usize::from(Cluster::is_worker())], "fixed order"),
    ] {
        let numbers = context.parallelize(0..4u64, 1).with(counter);
        let result = numbers.foreach(|counter, _| counter.add(1));
        assert_fails_only_on_a_cluster(result.map(|()| counter.value().unsigned_abs()), 4, message);
    }
}

#[test]
fn rollback_keeps_the_updates_of_persisted_partitions() {
    let mut options = ClusterOptions::default();
    options.lose_worker_at = Some(8);
    let context = match std::env::var("RDD_ADDRESS") {
        Ok(address) => Cluster::connect(&address, options)
            .unwrap()
            .context()
            .clone(),
        Err(_) => context(),
    };
    let (numbers, calls) = (context.parallelize(0..400u64, 4), context.counter());
    let counted = numbers.with(&calls).map(|calls, n| {
        calls.add(1);
        n
    });
    let counted = counted.persist_copies(StorageLevel::MemoryOnly, 2);
    let unordered = numbers.map_partitions(std::collections::HashSet::<u64>::from_iter);
    let rows = unordered.repartition(4).zip(&counted).repartition(2);
    assert_eq!((rows.count(), calls.value()), (Ok(400), 400));
}
