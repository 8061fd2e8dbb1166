//! The micro-batches of the example `stream-cluster`, on a cluster on the loopback interface.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, thread};

use rdd::internal::cluster_protocol::parse_address;
use tempfile::TempDir;

use crate::support::{SERVER, Server, program, succeed, wait_until};

/// The directories of a job, and the output that its input should give.
#[derive(Debug)]
struct Job {
    directory: TempDir,
    counts: HashMap<usize, u64>,
    expected: Vec<String>,
}

impl Job {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("input")).unwrap();
        Self {
            directory,
            counts: HashMap::new(),
            expected: Vec::new(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Adds a file with one word on each line.
    fn add_file(&mut self, words: impl Iterator<Item = usize>) {
        let (name, mut text) = (format!("input/{}", self.expected.len()), String::new());
        for word in words {
            let count = self.counts.entry(word).or_default();
            *count += 1;
            text += &format!("word{word:06}\n");
            self.expected.push(format!("word{word:06} {count}"));
        }
        fs::write(self.path("next"), text).unwrap();
        fs::rename(self.path("next"), self.path(&name)).unwrap();
    }

    /// Starts a driver that follows the input, and runs its batches without a pause.
    fn start(&self, cluster: &Server, address: &str, options: &[&str]) -> Server {
        let mut command = cluster.command(program("stream-cluster"));
        command.arg(self.path("input")).arg(self.path("output"));
        command.args(["batches", "--follow", "--interval=0", "--address", address]);
        Server::start(command.args(options))
    }

    /// Returns the number of the newest snapshot. Each batch adds one.
    fn snapshot(&self) -> u64 {
        let manifests = files(&self.path("output/snapshots"), "manifest-*");
        let number = |path: &PathBuf| path.to_str()?.rsplit_once('-')?.1.parse().ok();
        manifests.iter().filter_map(number).max().unwrap_or(0)
    }

    fn await_batches(&self, driver: &mut Server, count: u64) {
        let mut start = None;
        // A listing misses both manifests if the driver replaces one meanwhile.
        wait_while_running(driver, || {
            let snapshot = self.snapshot();
            snapshot > 0 && snapshot >= *start.get_or_insert(snapshot) + count
        });
    }

    fn output(&self) -> String {
        fs::read_to_string(self.path("output/counts.txt")).unwrap_or_default()
    }

    /// Waits for the output of all input, and checks that no more follows.
    fn assert_complete(&mut self, driver: &mut Server) {
        let bytes: usize = self.expected.iter().map(|line| line.len() + 1).sum();
        wait_while_running(driver, || self.output().len() >= bytes);
        self.await_batches(driver, 2);
        let output = self.output();
        let mut lines: Vec<_> = output.lines().collect();
        lines.sort_unstable();
        self.expected.sort_unstable();
        assert!(lines == self.expected, "{} lines", lines.len());
    }
}

fn wait_while_running(driver: &mut Server, mut condition: impl FnMut() -> bool) {
    wait_until(|| {
        assert_eq!(driver.child.try_wait().unwrap(), None, "the driver ended");
        condition()
    });
}

fn files(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let paths = glob::glob(&format!("{}/{pattern}", directory.display()));
    paths.unwrap().flatten().collect()
}

/// The driver is always in a batch, and each executor that joins gets tasks of the current one.
#[test]
fn output_is_exactly_once_despite_killed_executors_and_driver() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let start_executor = || {
        let mut command = cluster.command(SERVER);
        Server::start(command.args(["executor", "--slots=2", &address]))
    };
    let (mut executors, mut job) = ([start_executor(), start_executor()], Job::new());
    let mut driver = job.start(&cluster, &address, &["--reads=1", "--tasks=3"]);
    for round in 0..8 {
        let before = job.output().len();
        // Reading a file takes five batches, so the kill comes in the middle of it.
        job.add_file((0..500).map(|n| n * (round + 1) % 97));
        wait_while_running(&mut driver, || job.output().len() > before);
        // Dropping a server kills it with SIGKILL.
        executors[round % 2] = start_executor();
        job.await_batches(&mut driver, 1);
        if round == 4 {
            drop(driver);
            driver = job.start(&cluster, &address, &["--reads=1", "--tasks=2"]);
        }
    }
    job.assert_complete(&mut driver);
}

#[test]
fn job_continues_after_its_workers_were_stopped() {
    let (cluster, address) = Server::cluster("127.0.0.1:0", "0");
    let mut command = cluster.command(SERVER);
    let executor = Server::start(command.args(["executor", "--slots=2", &address]));
    let mut job = Job::new();
    let mut driver = job.start(&cluster, &address, &["--reads=1", "--tasks=2"]);
    // The signal finds some workers idle, and others in a task.
    for _ in 0..6 {
        job.add_file(0..300);
        job.await_batches(&mut driver, 2);
        let parent = executor.child.id().to_string();
        succeed(Command::new("pkill").args(["-STOP", "-P", &parent]));
    }
    job.assert_complete(&mut driver);
}

/// Forwards connections to the gateway. Returns its own address, and the count of forwarded bytes.
fn start_proxy(address: &str) -> (String, Arc<AtomicU64>) {
    fn forward(mut from: TcpStream, mut to: TcpStream, bytes: Arc<AtomicU64>) {
        to.set_nodelay(true).unwrap();
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                bytes.fetch_add(length as u64, Ordering::Relaxed);
                if to.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            _ = to.shutdown(Shutdown::Both);
        });
    }

    let gateway = parse_address(address).unwrap().to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = format!("ballista://{}", listener.local_addr().unwrap());
    let bytes = Arc::<AtomicU64>::default();
    let counted = bytes.clone();
    thread::spawn(move || {
        for driver in listener.incoming().flatten() {
            let gateway = TcpStream::connect(&gateway).unwrap();
            let copies = [&driver, &gateway].map(|stream| stream.try_clone().unwrap());
            let [from_driver, from_gateway] = copies;
            forward(from_driver, gateway, counted.clone());
            forward(from_gateway, driver, counted.clone());
        }
    });
    (own, bytes)
}

/// Returns the bytes that a process has read from files and written to them.
fn file_traffic(process: &Server) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/io", process.child.id())).unwrap();
    let counters = text.lines().filter_map(|line| line.split_once("char: "));
    counters.map(|(_, n)| n.parse::<u64>().unwrap()).sum()
}

/// A large state is written in full, and then as this many increments.
const INCREMENTS: usize = 64;

/// A job on a cluster of its own. The driver sends its listing of the input with each batch, so two
/// jobs can be compared only if they have as many files.
struct MeasuredJob {
    driver: Server,
    cluster: Server,
    job: Job,
    driver_bytes_per_batch: u64,
    state_bytes: u64,
}

impl MeasuredJob {
    fn with_keys(keys: usize) -> Self {
        let (cluster, address) = Server::cluster("127.0.0.1:0", "2");
        let (proxy, network) = start_proxy(&address);
        let mut job = Job::new();
        let mut driver = job.start(&cluster, &proxy, &["--reads=30", "--tasks=2"]);
        let snapshots = job.path("output/snapshots");

        // A small state has no increments, so the storage keeps the files of two batches at most.
        job.add_file(0..2_000);
        job.assert_complete(&mut driver);
        job.await_batches(&mut driver, 10);
        assert!(files(&snapshots, "*").len() < 15);

        job.add_file(job.counts.len()..keys);
        job.assert_complete(&mut driver);
        let traffic = |driver: &Server| network.load(Ordering::Relaxed) + file_traffic(driver);
        let sample = |job: &Job, driver: &Server| {
            let mut snapshots = std::iter::repeat_with(|| job.snapshot());
            (snapshots.find(|id| *id > 0).unwrap(), traffic(driver))
        };
        let before = sample(&job, &driver);
        for batch in 0..20 {
            job.add_file(batch * 10..batch * 10 + 10);
            job.await_batches(&mut driver, 1);
        }
        // The driver handles the names of the increments, so the mean must cover a whole cycle.
        let cycle_end = before.0 + INCREMENTS as u64 + 1;
        wait_while_running(&mut driver, || job.snapshot() >= cycle_end);
        let after = sample(&job, &driver);
        job.assert_complete(&mut driver);
        // The counting tasks are operator 1. A listing may see their files of two snapshots.
        let state = files(&snapshots, "state-1.0-*");
        let lengths = state
            .iter()
            .filter_map(|path| Some(path.metadata().ok()?.len()));
        Self {
            driver,
            cluster,
            job,
            driver_bytes_per_batch: (after.1 - before.1) / (after.0 - before.0),
            state_bytes: 2 * lengths.max().unwrap_or(0),
        }
    }

    fn bytes(&self) -> (u64, u64) {
        (self.driver_bytes_per_batch, self.state_bytes)
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn traffic_of_the_driver_and_files_of_the_cluster_do_not_grow() {
    // Both states are large enough for increments.
    let small = MeasuredJob::with_keys(16_000).bytes();
    let measured = MeasuredJob::with_keys(160_000);
    let large = measured.bytes();
    eprintln!("bytes of the driver per batch, and of state: {small:?}, then {large:?}");
    assert!(large.1 > 9 * small.1 && large.1 > 10 * small.0);
    assert!(large.0 * 2 <= small.0 * 3);

    // After more than 100 batches, there is nothing for a new worker to replay. A worker keeps the
    // blocks of one batch, and the storage one cycle of increments for each counting task.
    let MeasuredJob {
        mut driver,
        cluster,
        job,
        ..
    } = measured;
    assert_eq!(
        files(cluster.directory.path(), "**/Step*"),
        [""; 0].map(PathBuf::from)
    );
    let mut blocks = files(cluster.directory.path(), "**/session-*/**/*.arrow");
    blocks.retain(|path| path.exists());
    assert!(blocks.len() <= 16, "{blocks:#?}");
    assert!(files(&job.path("output/snapshots"), "*").len() < 15 + 2 * INCREMENTS);

    // Ballista also writes an empty result for each task, and deletes it a minute after its stage
    // has succeeded. The stage that is running when the driver is killed does not count.
    let mut results = files(cluster.directory.path(), "**/*.arrow");
    job.await_batches(&mut driver, 2);
    drop(driver);
    wait_until(|| {
        results.retain(|path| path.exists());
        results.is_empty()
    });
}
