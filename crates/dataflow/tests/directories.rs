//! A directory's files are known by their contents.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use chandy_lamport::{Manifest, MemoryStorage, Storage, savepoint};
use dataflow::lines::DirectoryLines;
use dataflow::{
    Fingerprint, Job, Lines, MemoryOutput, MicroBatch, RollingFiles, SplitSource, Stopper,
    TaskError, Timing, Windows,
};
use tempfile::TempDir;

use crate::oracle::{crashing_runtime, lines, program};
use crate::outputs::sorted;
use crate::process_peers::cause;
use crate::runtimes::Runtime;
use crate::shared_storage::SharedStorage;

/// A directory, and a job that copies its lines in several runs.
struct Inbox {
    directory: TempDir,
    storage: SharedStorage,
    output: MemoryOutput,
}

impl Inbox {
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            storage: SharedStorage::default(),
            output: MemoryOutput::default(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn deliver(&self, name: &str, text: &str) {
        fs::write(self.path(".new"), text).unwrap();
        self.rename(".new", name);
    }

    fn rename(&self, old: &str, new: &str) {
        fs::rename(self.path(old), self.path(new)).unwrap();
    }

    fn append(&self, name: &str, text: &str) {
        let mut file = File::options().append(true).open(self.path(name)).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    /// Makes a file look as if it had not changed for years.
    fn touch(&self, name: &str) {
        let file = File::open(self.path(name)).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
    }

    fn files(&self) -> DirectoryLines {
        DirectoryLines::of(self.directory.path())
    }

    fn followed_files(&self) -> DirectoryLines {
        DirectoryLines::follow(self.directory.path(), Duration::ZERO)
    }

    fn job(&self, files: impl SplitSource<Reader = Lines> + Clone + Sync + 'static) -> Job {
        let (program, output) = (program(), self.output.clone());
        let lines = program.split_source("files", 3, 1, files);
        lines.rebalance("write", 1).sink(
            move |_| output.clone(),
            |line, bytes| bytes.extend(format!("{line}\n").bytes()),
        );
        program.job()
    }

    /// Returns all lines that have been copied, sorted and separated by spaces.
    fn copied(&self) -> String {
        lines(std::slice::from_ref(&self.output)).join(" ")
    }

    fn run(&self, runtime: &Runtime) -> String {
        let errors = runtime.run(&self.job(self.files()), &self.storage);
        assert!(errors.is_empty(), "{runtime:?}: {errors:?}");
        self.copied()
    }

    /// Follows the directory for some batches, in each of which a task reads one line.
    fn follow(&self, batches: u64) -> Result<String, TaskError> {
        self.follow_with(self.followed_files(), batches, || {})
    }

    /// Like `follow`, but calls `before_open` whenever a task is about to open a file.
    fn follow_with(
        &self,
        files: DirectoryLines,
        batches: u64,
        before_open: impl FnMut() + Send + 'static,
    ) -> Result<String, TaskError> {
        let stopper = Stopper::default();
        let job = self.job(Watched {
            files,
            before_open: Arc::new(Mutex::new(before_open)),
        });
        let runtime = MicroBatch {
            context: rdd::Context::local(1).unwrap(),
            interval: Duration::ZERO,
            reads_max: 1,
        };
        let mut storage = StopAfter {
            storage: &mut self.storage.files(),
            manifests: batches,
            stopper: &stopper,
        };
        runtime.run(&job, &mut storage, &stopper)?;
        Ok(self.copied())
    }
}

/// Stops a run once it has written some manifests.
struct StopAfter<'a> {
    storage: &'a mut MemoryStorage,
    manifests: u64,
    stopper: &'a Stopper,
}

impl Storage for StopAfter<'_> {
    type Error = Infallible;

    fn put(&mut self, name: &str, bytes: &[u8]) -> Result<(), Infallible> {
        self.manifests -= u64::from(Manifest::id_of(name).is_some());
        if self.manifests == 0 {
            self.stopper.stop();
        }
        self.storage.put(name, bytes)
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Infallible> {
        self.storage.read(name)
    }

    fn names(&self) -> Result<Vec<String>, Infallible> {
        self.storage.names()
    }

    fn delete(&mut self, name: &str) -> Result<(), Infallible> {
        self.storage.delete(name)
    }
}

#[derive(Clone)]
struct Watched {
    files: DirectoryLines,
    before_open: Arc<Mutex<dyn FnMut() + Send>>,
}

impl SplitSource for Watched {
    type Reader = Lines;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        self.files.list()
    }

    fn open(&mut self, name: &str) -> Result<Lines, TaskError> {
        (self.before_open.lock().unwrap())();
        self.files.open(name)
    }

    fn listing_interval(&self) -> Option<u64> {
        self.files.listing_interval()
    }

    fn split_finished(&mut self, name: &str) {
        self.files.split_finished(name);
    }

    fn skips_vanished(&self) -> bool {
        self.files.skips_vanished()
    }

    fn allows_repeats(&self) -> bool {
        self.files.allows_repeats()
    }

    fn fingerprint(&mut self, name: &str, length: u64) -> Result<Option<Fingerprint>, TaskError> {
        self.files.fingerprint(name, length)
    }
}

fn copy_directory(from: &Path) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.path().join(entry.file_name())).unwrap();
    }
    to
}

#[test]
fn renamed_linked_and_touched_files_are_read_once() {
    for runtime in &Runtime::with_storage() {
        let inbox = Inbox::new();
        inbox.deliver("a.tmp", "a\n");
        inbox.deliver("z", "z\n");
        symlink("z", inbox.path("latest")).unwrap();
        assert_eq!(inbox.run(runtime), "a z");
        inbox.rename("a.tmp", "a");
        inbox.touch("z");
        fs::hard_link(inbox.path("a"), inbox.path("b")).unwrap();
        fs::remove_file(inbox.path("latest")).unwrap();
        symlink("a", inbox.path("latest")).unwrap();
        assert_eq!(inbox.run(runtime), "a z");
    }
}

#[test]
fn reused_names_and_allowed_repeats_are_new_files() {
    let (inbox, [local, ..]) = (Inbox::new(), Runtime::with_storage());
    inbox.deliver("a", "same\n");
    inbox.deliver("b", "same\n");
    assert_eq!(inbox.run(&local), "same same");
    inbox.rename("a", "a.1");
    inbox.deliver("a", "same\n");
    inbox.deliver("b", "next\n");
    let job = inbox.job(inbox.files().allow_repeats());
    assert!(local.run(&job, &inbox.storage).is_empty());
    assert_eq!(inbox.copied(), "next same same same");
}

#[test]
fn half_read_file_continues_after_a_rename_and_on_another_disk() {
    let mut inbox = Inbox::new();
    inbox.deliver("a.tmp", "1\n2\n3\n");
    inbox.deliver("b", "4\n");
    assert_eq!(inbox.follow(1).unwrap(), "1 4");
    inbox.rename("a.tmp", "a");
    assert_eq!(inbox.follow(1).unwrap(), "1 2 4");
    inbox.directory = copy_directory(inbox.directory.path());
    inbox.touch("a");
    assert_eq!(inbox.follow(3).unwrap(), "1 2 3 4");
}

#[test]
fn delivery_under_the_name_of_a_deleted_file_is_new() {
    for (again, all) in [("1\n", "1 1"), ("1\n2\n", "1 1 2")] {
        let inbox = Inbox::new();
        inbox.deliver("a", "1\n");
        inbox.touch("a");
        let files = inbox
            .followed_files()
            .on_finished(|path| fs::remove_file(path).unwrap());
        assert_eq!(inbox.follow_with(files, 4, || {}).unwrap(), "1");
        inbox.deliver("a", again);
        assert_eq!(inbox.follow(3).unwrap(), all);
    }
}

#[test]
fn hard_links_are_read_once_on_another_disk() {
    for removed in [None, Some("a"), Some("b")] {
        let mut inbox = Inbox::new();
        inbox.deliver("a", "1\n");
        fs::hard_link(inbox.path("a"), inbox.path("b")).unwrap();
        assert_eq!(inbox.follow(2).unwrap(), "1");
        for _ in 0..2 {
            inbox.directory = copy_directory(inbox.directory.path());
            assert_eq!(inbox.follow(2).unwrap(), "1");
        }
        if let Some(name) = removed {
            fs::remove_file(inbox.path(name)).unwrap();
        }
        assert_eq!(inbox.follow(2).unwrap(), "1");
        inbox.deliver("b", "2\n");
        assert_eq!(inbox.follow(2).unwrap(), "1 2");
    }
}

#[test]
fn file_that_is_renamed_and_copied_between_two_runs_is_read_once() {
    let mut inbox = Inbox::new();
    inbox.deliver("a", "first\n");
    inbox.deliver("b", "second\n");
    assert_eq!(inbox.follow(4).unwrap(), "first second");
    inbox.append("a", "third\n");
    inbox.rename("a", "a.1");
    inbox.directory = copy_directory(inbox.directory.path());
    assert_eq!(inbox.follow(4).unwrap(), "first second third");
}

#[test]
fn incomplete_copy_on_another_disk_repeats_no_line() {
    let text = "first\nsecond\n";
    for cut in 0..text.len() {
        let mut inbox = Inbox::new();
        inbox.deliver("a", text);
        assert_eq!(inbox.follow(3).unwrap(), "first second");
        inbox.directory = tempfile::tempdir().unwrap();
        inbox.deliver("a", &text[..cut]);
        if cut == 0 {
            assert_eq!(inbox.follow(3).unwrap(), "first second");
        } else {
            let refusal = cause(inbox.follow(3));
            assert!(refusal.contains("incomplete copy"), "{refusal}");
        }
        inbox.append("a", &text[cut..]);
        assert_eq!(inbox.follow(3).unwrap(), "first second");
        inbox.deliver("a", "other\n");
        assert_eq!(inbox.follow(3).unwrap(), "first other second");
    }
}

#[test]
fn incomplete_copy_during_a_run_is_refused() {
    let inbox = Inbox::new();
    inbox.deliver("a", "first\nsecond\n");
    inbox.deliver("b", "other\n");
    let files = inbox.followed_files().on_finished(|path| {
        if fs::read(path).unwrap().ends_with(b"second\n") {
            let copy = path.with_file_name(".copy");
            fs::write(&copy, "first\n").unwrap();
            fs::rename(copy, path).unwrap();
        }
    });
    let refusal = cause(inbox.follow_with(files, 10, || {}));
    assert!(refusal.contains("incomplete copy"), "{refusal}");
    assert_eq!(inbox.copied(), "first other second");
}

#[test]
fn copy_under_another_name_is_refused() {
    for runtime in &Runtime::with_storage() {
        let inbox = Inbox::new();
        inbox.deliver("log", "old\n");
        assert_eq!(inbox.run(runtime), "old");
        fs::copy(inbox.path("log"), inbox.path("log.bak")).unwrap();
        let job = inbox.job(inbox.files());
        runtime.assert_fails(&job, &inbox.storage, "has the contents that log had");
        inbox.rename("log.bak", "_log.bak");
        assert_eq!(inbox.run(runtime), "old");
    }
}

#[test]
fn link_to_a_missing_file_is_refused() {
    let inbox = Inbox::new();
    inbox.deliver("a", "line\n");
    symlink("missing", inbox.path("b")).unwrap();
    let refusal = cause(inbox.follow(3));
    assert!(
        refusal.contains("b is a link to a missing file"),
        "{refusal}"
    );
}

#[test]
fn second_run_does_not_publish_a_window_again() {
    for runtime in &Runtime::with_storage() {
        let inbox = Inbox::new();
        let job = || {
            let program = program();
            let output = inbox.output.clone();
            let time = |line: &String| line.parse().unwrap();
            let lines = program.timed_source("files", 1, 4, inbox.files(), time, Timing::new(0));
            let count = |count: &mut u64, _| *count += 1;
            let keyed = lines.key_by(|_| ());
            let windows = keyed.window("w", 1, Windows::tumbling(60), time, || 0, count);
            windows.sink(
                move |_| output.clone(),
                |((), start, count), bytes| bytes.extend(format!("{start}:{count}\n").bytes()),
            );
            program.job()
        };
        inbox.deliver("first", "1\n2\n");
        assert!(runtime.run(&job(), &inbox.storage).is_empty());
        inbox.deliver("second", "30\n200\n");
        for _ in 0..2 {
            runtime.assert_fails(&job(), &inbox.storage, "Job::pause_at_end");
            assert_eq!(inbox.copied(), "0:2");
        }
        assert!(
            runtime
                .run(&job().allow_repeated_windows(), &inbox.storage)
                .is_empty()
        );
        assert_eq!(inbox.copied(), "0:1 0:2 180:1");
    }
}

#[test]
fn file_that_is_rotated_between_its_listing_and_its_first_read_is_read_once() {
    let inbox = Inbox::new();
    inbox.deliver("log", "old\n");
    let mut paths = Some((inbox.path("log"), inbox.path("log.1")));
    let rotate_once = move || {
        if let Some((log, rotated)) = paths.take() {
            fs::rename(&log, rotated).unwrap();
            fs::write(log, "new\n").unwrap();
        }
    };
    let copied = inbox.follow_with(inbox.followed_files(), 4, rotate_once);
    assert_eq!(copied.unwrap(), "new old");
}

#[test]
fn file_that_begins_like_the_listed_one_is_not_read_in_its_place() {
    for (header, all) in [("", "new old"), ("id\n", "id id new old")] {
        let inbox = Inbox::new();
        inbox.deliver("log", header);
        let mut paths = Some((inbox.path("log"), inbox.path("log.1")));
        let rotate_once = move || {
            if let Some((log, rotated)) = paths.take() {
                fs::write(&log, format!("{header}old\n")).unwrap();
                fs::rename(&log, rotated).unwrap();
                fs::write(log, format!("{header}new\n")).unwrap();
            }
        };
        let copied = inbox.follow_with(inbox.followed_files(), 6, rotate_once);
        assert_eq!(copied.unwrap(), all);
    }
}

#[test]
fn slow_copy_gives_each_line_once_and_whole() {
    let text = "1,amount=123\r\n2,amount=456\r\n";
    for cut in 0..text.len() {
        let inbox = Inbox::new();
        inbox.deliver("a", &text[..cut]);
        let whole = if cut < 14 { "" } else { "1,amount=123" };
        assert_eq!(inbox.follow(3).unwrap(), whole);
        inbox.append("a", &text[cut..]);
        assert_eq!(inbox.follow(3).unwrap(), "1,amount=123 2,amount=456");
    }
}

#[test]
fn unterminated_line_of_an_old_file_is_read_and_must_not_grow() {
    let inbox = Inbox::new();
    inbox.deliver("a", "1\n2");
    inbox.touch("a");
    assert_eq!(inbox.follow(3).unwrap(), "1 2");
    inbox.append("a", "0\n3\n");
    let refusal = cause(inbox.follow(3));
    assert!(refusal.contains("up to byte 3"), "{refusal}");
    inbox.rename("a", "_a");
    inbox.deliver("b", "3\n");
    let files = inbox.followed_files().skip_vanished();
    assert_eq!(inbox.follow_with(files, 3, || {}).unwrap(), "1 2 3");
}

#[test]
fn overwritten_file_is_refused_until_it_is_renamed() {
    let inbox = Inbox::new();
    inbox.deliver("a", "1\n");
    assert_eq!(inbox.follow(2).unwrap(), "1");
    fs::write(inbox.path("a"), "2\n3\n").unwrap();
    let refusal = cause(inbox.follow(2));
    assert!(refusal.contains("overwritten in place"), "{refusal}");
    inbox.rename("a", "b");
    assert_eq!(inbox.follow(3).unwrap(), "1 2 3");
}

#[test]
fn filter_hides_files_and_subdirectories() {
    let (inbox, [local, ..]) = (Inbox::new(), Runtime::with_storage());
    inbox.deliver("a.log", "a\n");
    inbox.deliver("b.log.tmp", "b\n");
    fs::create_dir(inbox.path("archive")).unwrap();
    let job = inbox.job(inbox.files().filter(|name| name.ends_with(".log")));
    assert!(local.run(&job, &inbox.storage).is_empty());
    assert_eq!(inbox.copied(), "a");
}

#[test]
fn finished_files_can_be_deleted_at_once() {
    let crashing = (0..8).map(|seed| Runtime::Local(crashing_runtime(seed)));
    for runtime in Runtime::with_storage().into_iter().chain(crashing) {
        let inbox = Inbox::new();
        for file in 0..20 {
            inbox.deliver(&file.to_string(), &format!("{file}\n").repeat(5));
        }
        let files = inbox.files().allow_empty();
        let job = inbox.job(files.on_finished(|path| fs::remove_file(path).unwrap()));
        // The files of the last micro-batch are reported in the next run.
        let runs = 1 + usize::from(matches!(runtime, Runtime::MicroBatch(_)));
        for _ in 0..runs {
            let errors = runtime.run(&job, &inbox.storage);
            assert!(errors.is_empty(), "{runtime:?}: {errors:?}");
        }
        let expected = sorted((0..100).map(|line| (line / 5).to_string()));
        assert_eq!(inbox.copied(), expected.join(" "));
        let left = fs::read_dir(inbox.directory.path()).unwrap();
        assert_eq!(left.count(), 0, "{runtime:?}");
    }
}

impl Inbox {
    fn deleting_job(&self) -> Job {
        let files = self.files().allow_empty();
        self.job(files.on_finished(|path| fs::remove_file(path).unwrap()))
    }

    /// Delivers a file whose only line is its name, and lets the job copy and delete it.
    fn consume(&self, runtime: &Runtime, name: &str) {
        self.deliver(name, &format!("{name}\n"));
        let errors = runtime.run(&self.deleting_job(), &self.storage);
        assert!(errors.is_empty(), "{runtime:?}: {errors:?}");
    }

    fn copy_of_storage(&self) -> SharedStorage {
        let mut copy = SharedStorage::default();
        for name in self.storage.names().unwrap() {
            let bytes = self.storage.read(&name).unwrap().unwrap();
            copy.put(&name, &bytes).unwrap();
        }
        copy
    }

    #[track_caller]
    fn assert_refuses_to_go_back(&self, runtime: &Runtime) {
        let before = self.copied();
        runtime.assert_fails(
            &self.deleting_job(),
            &self.storage,
            "may have deleted input",
        );
        assert_eq!(self.copied(), before, "{runtime:?}");
    }
}

#[test]
fn job_that_deletes_its_input_does_not_fall_back_to_an_older_snapshot() {
    let (mut inbox, [local, ..]) = (Inbox::new(), Runtime::with_storage());
    inbox.consume(&local, "a");
    inbox.consume(&local, "b");
    let names = inbox.storage.names().unwrap();
    let newest = names.iter().filter_map(|name| Manifest::id_of(name)).max();
    let newest = Manifest::name(newest.unwrap());
    inbox.storage.put(&newest, b"damaged").unwrap();
    inbox.assert_refuses_to_go_back(&local);
    assert_eq!(inbox.copied(), "a b");
}

#[test]
fn job_that_deletes_its_input_refuses_a_storage_that_is_behind_its_output() {
    for runtime in Runtime::with_storage() {
        let mut inbox = Inbox::new();
        inbox.consume(&runtime, "a");
        let backup = inbox.copy_of_storage();
        inbox.consume(&runtime, "b");
        inbox.storage = backup;
        inbox.assert_refuses_to_go_back(&runtime);

        inbox.deliver("b", "b\n");
        assert_eq!(inbox.run(&runtime), "a b");
    }
}

#[test]
fn job_that_deletes_its_input_keeps_the_unpublished_records_of_rolling_files() {
    let inbox = Inbox::new();
    let output = tempfile::tempdir().unwrap();
    // A run that is stopped publishes nothing.
    let run_one_batch = |storage: &SharedStorage| {
        let stopper = Stopper::default();
        let trigger = stopper.clone();
        let sink = RollingFiles::new(output.path(), move |line: &String, bytes: &mut Vec<u8>| {
            trigger.stop();
            bytes.extend(line.bytes());
        });
        let files = inbox.followed_files().allow_empty();
        let files = files.on_finished(|path| fs::remove_file(path).unwrap());
        let program = program();
        let lines = program.split_source("files", 1, 1, files);
        lines.write_to(sink.roll_after(Duration::MAX));
        let batches = MicroBatch {
            context: rdd::Context::local(1).unwrap(),
            interval: Duration::ZERO,
            reads_max: 4,
        };
        batches.run_shared(&program.job(), storage.clone(), &stopper)
    };
    inbox.deliver("a", "a\n");
    run_one_batch(&inbox.storage).unwrap();
    let backup = inbox.copy_of_storage();
    inbox.deliver("b", "b\n");
    run_one_batch(&inbox.storage).unwrap();

    inbox.deliver("c", "c\n");
    let refusal = cause(run_one_batch(&backup));
    assert!(refusal.contains("may have deleted input"), "{refusal}");
    run_one_batch(&inbox.storage).unwrap();
    let mut hidden = fs::read_dir(output.path().join(".in-progress")).unwrap();
    let records = fs::read_to_string(hidden.next().unwrap().unwrap().path());
    assert_eq!(records.unwrap(), "abc");
}

#[test]
fn job_that_deletes_its_input_accepts_only_a_savepoint_of_its_newest_state() {
    let [with_snapshots @ .., _durable] = Runtime::with_storage();
    for runtime in with_snapshots {
        let mut inbox = Inbox::new();
        inbox.consume(&runtime, "a");
        savepoint::create(&mut inbox.storage, "earlier").unwrap();
        // The output does not show this file, as it would not show the input of an open window.
        inbox.deliver("empty", "");
        let errors = runtime.run(&inbox.deleting_job(), &inbox.storage);
        assert!(errors.is_empty(), "{runtime:?}: {errors:?}");
        savepoint::create(&mut inbox.storage, "newest").unwrap();

        savepoint::restore(&mut inbox.storage, "earlier").unwrap();
        inbox.assert_refuses_to_go_back(&runtime);
        savepoint::restore(&mut inbox.storage, "newest").unwrap();
        inbox.consume(&runtime, "b");
        assert_eq!(inbox.copied(), "a b");

        savepoint::restore(&mut inbox.storage, "earlier").unwrap();
        inbox.assert_refuses_to_go_back(&runtime);
        inbox.deliver("b", "b\n");
        assert_eq!(inbox.run(&runtime), "a b");
        inbox.consume(&runtime, "c");
        assert_eq!(inbox.copied(), "a b c");
    }
}
