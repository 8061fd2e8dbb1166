//! Starts servers and finds programs.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_rdd-ballista");

/// The executable of an example, or of `rdd`'s tests for `all`.
pub(crate) fn program(name: &str) -> PathBuf {
    static ARTIFACTS: LazyLock<Vec<Value>> = LazyLock::new(|| {
        let messages = succeed(
            Command::new(env!("CARGO"))
                .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
                .args([
                    "test",
                    "--no-run",
                    "--profile=system",
                    "--message-format=json",
                    "--test=all",
                    "--test=cli",
                ])
                .args(["-prdd", "-pexample-pagerank", "-pexample-log-mining"]),
        );
        messages.lines().map(|line| line.parse().unwrap()).collect()
    });
    let mut named = ARTIFACTS
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name);
    named
        .find_map(|artifact| artifact["executable"].as_str())
        .unwrap()
        .into()
}

/// Returns the standard output of a command that must succeed.
pub(crate) fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}\n{stdout}{stderr}");
    stdout.into_owned()
}

/// Polls a state of another process. The limit only ends a test that would hang.
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(300), "the test hangs");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A process with its own temporary directory, killed on drop.
pub(crate) struct Server {
    pub(crate) child: Child,
    pub(crate) directory: TempDir,
}

impl Server {
    pub(crate) fn start(command: &mut Command) -> Self {
        let directory = tempfile::tempdir().unwrap();
        command
            .env("TMPDIR", directory.path())
            .stdout(Stdio::piped());
        Self {
            child: command.spawn().unwrap(),
            directory,
        }
    }

    /// Returns a cluster and its address.
    pub(crate) fn cluster(listen: &str, executors: &str) -> (Self, String) {
        let mut server = Self::start(Command::new(SERVER).args([
            "cluster",
            "--slots=2",
            "--listen",
            listen,
            "--executors",
            executors,
        ]));
        let address = server.first_line();
        (server, address)
    }

    pub(crate) fn first_line(&mut self) -> String {
        let mut lines = BufReader::new(self.child.stdout.as_mut().unwrap()).lines();
        lines.next().unwrap().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The results in the output of `pagerank` or `log-mining`, without times and counters.
pub(crate) fn results(output: &str) -> Vec<String> {
    let result = |line: &str| match line.split_once(", sum ") {
        Some((_, ranks)) => Some(ranks.to_owned()),
        None => Some(line.strip_prefix("| ")?.split('|').take(2).collect()),
    };
    let results: Vec<String> = output.lines().filter_map(result).collect();
    assert!(results.len() > 5, "{output}");
    results
}
