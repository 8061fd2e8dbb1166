//! Starts servers and finds programs.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rdd::internal::cluster_protocol::{Credentials, Gateway, parse_address};
use serde_json::Value;
use tcp_mesh::Security;
use tempfile::TempDir;

pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_rdd-ballista");

/// Returns the path of an example's executable. The name `all` selects the test binary of `rdd`.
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
                .args(["-prdd", "-pexample-pagerank", "-pexample-log-mining"])
                .args(["-pexample-rdd-cluster", "-pexample-stream-cluster"]),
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

/// Creates a command that uses `configuration` as the user's configuration directory, and inherits
/// no other credentials setting.
pub(crate) fn as_user(configuration: &Path, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command
        .env("XDG_CONFIG_HOME", configuration)
        .env_remove(Security::VARIABLE);
    command
}

/// Runs a command, asserts that it succeeds, and returns its standard output.
pub(crate) fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command:?}\n{stdout}{stderr}");
    stdout.into_owned()
}

/// Polls until `condition` holds. The timeout is generous, and serves only to fail a test that
/// would otherwise hang.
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
        Self::start_in(tempfile::tempdir().unwrap(), command)
    }

    fn start_in(directory: TempDir, command: &mut Command) -> Self {
        command
            .env("TMPDIR", directory.path())
            .stdout(Stdio::piped());
        Self {
            child: command.spawn().unwrap(),
            directory,
        }
    }

    /// Returns a cluster and its address. Its directory is also its configuration directory.
    pub(crate) fn cluster(listen: &str, executors: &str) -> (Self, String) {
        let directory = tempfile::tempdir().unwrap();
        let mut command = as_user(directory.path(), SERVER);
        let mut server = Self::start_in(
            directory,
            command.args([
                "cluster",
                "--slots=2",
                "--listen",
                listen,
                "--executors",
                executors,
            ]),
        );
        let address = server.first_line();
        (server, address)
    }

    pub(crate) fn credentials(&self) -> Credentials {
        Credentials::load(self.directory.path().join("rdd-ballista")).unwrap()
    }

    pub(crate) fn connect(&self, address: &str) -> Gateway {
        Gateway::connect(parse_address(address).unwrap(), &self.credentials()).unwrap()
    }

    /// Creates a command with the configuration directory of this cluster, and so with its
    /// credentials.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        as_user(self.directory.path(), program)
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
