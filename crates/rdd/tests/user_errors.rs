//! User errors must give a message with their location, and must not hang or leave files behind.
#![cfg(feature = "threads")]

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rdd::executor::Faults;
use rdd::internal::block::{Block, Output};
use rdd::internal::lineage::{RddId, ShuffleId};
use rdd::internal::runner::{FetchError, TaskEnv, TaskError};
use rdd::internal::scheduler::StageId;
use rdd::{Context, JobError, StorageLevel, ThreadOptions, Threads};

#[test]
fn closure_panic_reports_stage_partition_and_attempt() {
    let context = Context::local(2).expect("a directory");
    let pairs = context
        .parallelize(0..8u64, 4)
        .map(|n| if n == 5 { panic!("five") } else { (n, n) });
    let error = pairs
        .reduce_by_key(2, |a, b| a + b)
        .collect()
        .expect_err("a panic");
    let expected = JobError::Task {
        stage: 0,
        name: "map".to_owned(),
        partition: 2,
        attempt: 4,
        message: "a closure panicked: five".to_owned(),
    };
    assert_eq!(error, expected);
    assert_eq!(
        context.parallelize([1], 1).count(),
        Ok(1),
        "the context is still good"
    );
}

#[test]
fn missing_file_is_reported() {
    let context = Context::local(2).expect("a directory");
    let error = context
        .text_file("no/such/file", 2)
        .count()
        .expect_err("no file")
        .to_string();
    assert!(
        error.contains("attempt 1: cannot read no/such/file: No such file"),
        "{error}"
    );
}

#[test]
fn invalid_utf8_error_reports_location() {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(b"good\nb\xffd\nmore\n").expect("written");
    let context = Context::local(2).expect("a directory");
    let error = context
        .text_file(file.path(), 2)
        .count()
        .expect_err("not UTF-8")
        .to_string();
    assert!(error.contains("not UTF-8 in the line at byte 5"), "{error}");
    assert!(error.contains("attempt 1:"), "{error}");
}

/// Covers common encodings and line endings, and binary files.
#[test]
fn text_is_decoded_or_format_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let context = Context::local(2).expect("a directory");
    let lines = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).expect("written");
        let lines = context.text_file(path, 3).collect();
        lines.map_err(|error| error.to_string())
    };
    let clean = vec!["eins".to_owned(), "zwölf".to_owned(), "drei".to_owned()];
    let text = "eins\nzwölf\ndrei\n";
    assert_eq!(lines("clean", text.as_bytes()), Ok(clean.clone()));
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    assert_eq!(lines("marked", marked.as_bytes()), Ok(clean.clone()));
    // The first split ends within the byte-order mark.
    let short = lines("short", "\u{feff}a\nb\n".as_bytes());
    assert_eq!(short, Ok(vec!["a".to_owned(), "b".to_owned()]));
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(lines("utf16", &utf16), Ok(clean.clone()));
    let error = lines("unmarked", &utf16[2..]).expect_err("UTF-16 without a mark");
    assert!(error.contains("not UTF-8 text"), "{error}");
    let macintosh = text.replace('\n', "\r");
    let error = lines("macintosh", macintosh.as_bytes()).expect_err("CR line endings");
    assert!(error.contains("carriage return"), "{error}");
    for invalid in [&b"\xff\xfea\0\0\xd8b\0"[..], b"\xff\xfea\0b"] {
        let error = lines("invalid", invalid).expect_err("half a character");
        assert!(error.contains("malformed"), "{error}");
    }
    // Use more data than a task reads at once, so that splits begin in the middle of lines.
    let many: Vec<_> = (0..50_000).map(|n| format!("line {n}")).collect();
    let text = many.join("\n");
    let utf16 = std::iter::once(0xfeff).chain(text.encode_utf16());
    let utf16: Vec<u8> = utf16.flat_map(u16::to_be_bytes).collect();
    assert_eq!(lines("wide", &utf16), Ok(many));
    #[cfg(feature = "gzip")]
    {
        use flate2::{Compression, write::GzEncoder};
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(marked.as_bytes()).expect("packed");
        let packed = packed.finish().expect("packed");
        assert_eq!(lines("text.gz", &packed), Ok(clean));
        let error = lines("unnamed", &packed).expect_err("packed");
        assert!(error.contains("not UTF-8 text"), "{error}");
    }
}

#[test]
fn deleted_directory_fails_task() {
    let options = ThreadOptions {
        table_bytes: 100,
        memory_bytes: 100,
        ..ThreadOptions::default()
    };
    let threads = Arc::new(Threads::new(options).expect("a directory"));
    std::fs::remove_dir_all(threads.temp_directory()).expect("removed");
    let context = Context::new(threads, 2);
    let pairs = context.parallelize((0..100u64).map(|n| (n, n)), 2);
    let error = pairs
        .reduce_by_key(2, |a, b| a + b)
        .collect()
        .expect_err("nowhere to spill")
        .to_string();
    assert!(error.contains("cannot spill to"), "{error}");
}

#[test]
fn every_line_is_in_exactly_one_split() {
    let text = "one\n\ntwo\r\nthree is longer\n\nfour";
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(text.as_bytes()).expect("written");
    let context = Context::local(2).expect("a directory");
    for splits in 1..40 {
        let lines = context
            .text_file(file.path(), splits)
            .collect()
            .expect("runs");
        assert_eq!(lines, text.lines().collect::<Vec<_>>(), "{splits} splits");
    }
}

#[test]
fn worker_loss_does_not_change_result() {
    let run = |lose_worker_at| {
        let faults = Faults {
            lose_worker_at,
            ..Faults::default()
        };
        let mut options = ThreadOptions {
            faults,
            ..ThreadOptions::default()
        };
        // On a busy host any task may look slow, and its backup would be counted.
        options.limits.backup_percent = 0;
        let threads = Arc::new(Threads::new(options).expect("a directory"));
        let context = Context::new(threads.clone(), 2);
        let pairs = context.parallelize((0..1000u64).map(|n| (n % 97, n)), 4);
        let sums = pairs
            .reduce_by_key(3, |a, b| a + b)
            .map(|(k, v)| (v % 7, k))
            .reduce_by_key(2, |a, b| a + b);
        let mut all = sums.collect().expect("runs");
        all.sort_unstable();
        (all, threads.counters())
    };
    let (plain, counts) = run(None);
    assert_eq!(counts.finished, 9);
    for moment in 1..=counts.finished {
        let (recovered, counts) = run(Some(moment));
        assert_eq!(recovered, plain, "lost at {moment}");
        assert!(counts.attempts <= 18, "{counts:?}");
    }
}

#[test]
fn worker_loss_drops_only_its_cached_partitions() {
    let again = recomputed_partitions(1);
    assert!((1..8).contains(&again), "{again} of 8");
}

#[test]
fn replicated_partition_survives_worker_loss() {
    assert_eq!(recomputed_partitions(2), 0);
}

/// Persists eight partitions with `copies` replicas each, and loses one of two workers. Returns the
/// number of partitions that are recomputed.
fn recomputed_partitions(copies: u8) -> u64 {
    let faults = Faults {
        lose_worker_at: Some(8),
        ..Faults::default()
    };
    let options = ThreadOptions {
        faults,
        ..ThreadOptions::default()
    };
    let context = Context::new(Arc::new(Threads::new(options).expect("a directory")), 2);
    let computed = Arc::new(AtomicU64::new(0));
    let count = computed.clone();
    let persisted = context
        .parallelize(0..8u64, 8)
        .map(move |n| {
            count.fetch_add(1, Ordering::Relaxed);
            // The first two tasks wait for each other, so that each worker computes at least one
            // partition.
            while n < 2 && count.load(Ordering::Relaxed) < 2 {
                std::thread::yield_now();
            }
            n
        })
        .persist_copies(StorageLevel::MemoryOnly, copies);
    assert_eq!(persisted.count(), Ok(8));
    let before = computed.load(Ordering::Relaxed);
    assert_eq!(persisted.count(), Ok(8));
    computed.load(Ordering::Relaxed) - before
}

#[test]
fn table_over_budget_fails_without_spill_directory() {
    struct NoSpillEnv;

    impl TaskEnv for NoSpillEnv {
        fn fetch(
            &self,
            shuffle: ShuffleId,
            map: usize,
            reduce: usize,
        ) -> Result<Block, FetchError> {
            Err(FetchError {
                shuffle,
                map,
                reduce,
                source: None,
            })
        }

        fn cached(&self, _: RddId, _: usize) -> Option<Block> {
            None
        }

        fn cache(&self, _: RddId, _: usize, _: StorageLevel, _: Output) {}

        fn table_bytes(&self) -> usize {
            160
        }
    }

    let context = Context::local(2).expect("a directory");
    let job = |keys: u64| {
        let pairs = context.parallelize((0..100u64).map(|n| (n % keys, n)), 1);
        rdd::internal::runner::collect_job(&pairs.reduce_by_key(1, |a, b| a + b))
    };
    // The limit fits exactly ten entries of 16 bytes.
    assert!(job(10).run_task(StageId(0), 0, &NoSpillEnv).is_ok());
    let error = job(11).run_task(StageId(0), 0, &NoSpillEnv).map(drop);
    assert!(
        matches!(error, Err(TaskError::Budget { budget: 160 })),
        "{error:?}"
    );
}

#[test]
fn nondeterministic_operator_is_reported_and_consumers_rerun() {
    let run = |lose_worker_at| {
        let options = ThreadOptions {
            check_determinism: true,
            workers: 1,
            faults: Faults {
                lose_worker_at,
                ..Faults::default()
            },
            ..ThreadOptions::default()
        };
        let threads = Arc::new(Threads::new(options).expect("a directory"));
        let context = Context::new(threads.clone(), 1);
        let turn = Arc::new(AtomicU64::new(0));
        // Each run of the map task draws a new number and emits it under both keys.
        let drawn = context
            .parallelize([0u64, 1], 1)
            .map(move |key| (key, turn.fetch_add(1, Ordering::Relaxed) / 2))
            .set_name("draw");
        let mut sums = drawn
            .reduce_by_key(2, |a, b| a + b)
            .collect()
            .expect("a result");
        sums.sort_unstable();
        (sums, threads.not_deterministic())
    };
    assert_eq!(run(None), (vec![(0, 0), (1, 0)], vec![]));
    // The only worker and its blocks are lost after the first reduce task. The rollback must make
    // both reduce tasks see the second number.
    let (sums, reports) = run(Some(2));
    assert_eq!(sums[0].1, sums[1].1, "{sums:?}");
    assert_eq!(reports.len(), 1);
    assert_eq!(
        (reports[0].operator.as_str(), reports[0].partition),
        ("map \"draw\"", 0)
    );
}

/// A 64 KiB tmpfs that is unmounted on drop. Mounting it requires root.
struct TinyDisk(tempfile::TempDir);

impl TinyDisk {
    fn mounted() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=64k", "none"])
            .arg(dir.path())
            .stderr(std::process::Stdio::null())
            .status();
        mounted
            .is_ok_and(|status| status.success())
            .then_some(Self(dir))
    }
}

impl Drop for TinyDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg(self.0.path())
            .status();
    }
}

#[test]
#[ignore = "system test"]
fn full_disk_fails_task_and_leaves_no_files() {
    let disk = test_support::require!("root", TinyDisk::mounted().ok_or("cannot mount a tmpfs"));
    // Test both an oversized table and an oversized block.
    for (table_bytes, memory_bytes) in [(1000, usize::MAX), (usize::MAX, 1000)] {
        let options = ThreadOptions {
            table_bytes,
            memory_bytes,
            folder: Some(disk.0.path().into()),
            ..ThreadOptions::default()
        };
        let context = Context::new(Arc::new(Threads::new(options).expect("a directory")), 2);
        let pairs = context.generate(2, |p| {
            (0..100_000u64).map(move |n| (n * 2 + p as u64, [n; 4]))
        });
        let sums = pairs.reduce_by_key(2, |a, _| a);
        let error = sums.count().expect_err("a full disk").to_string();
        assert!(
            error.contains("cannot spill to") && error.contains("No space left"),
            "{error}"
        );
        assert_eq!(context.parallelize([1], 1).count(), Ok(1));
        drop((pairs, sums, context));
        let left = std::fs::read_dir(disk.0.path()).expect("mounted").count();
        assert_eq!(left, 0, "files are left");
    }
}
