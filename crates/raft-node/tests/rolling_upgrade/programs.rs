//! Builds `server.rs` against both releases, and runs it.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The commit of release 0.1.3.
const RELEASED: &str = "d621f630";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    Old,
    New,
}

fn repository() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap()
}

pub(super) fn build_directory() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("rolling-upgrade")
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output();
    let output = output.map_err(|error| format!("{command:?}: {error}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    (output.status.success().then_some(())).ok_or_else(|| format!("{command:?}: {errors}"))
}

/// Fails in a shallow clone, and outside the repository.
pub(super) fn find_history() -> Result<(), String> {
    run(Command::new("git")
        .current_dir(repository())
        .args(["cat-file", "-e", RELEASED]))
}

pub(super) fn build() {
    let directory = build_directory();
    let released = directory.join(RELEASED);
    let archive = directory.join("released.tar");
    fs::create_dir_all(&released).unwrap();
    let mut git = Command::new("git");
    git.current_dir(repository()).args(["archive", "--output"]);
    run(git.arg(&archive).args([RELEASED, "Cargo.toml", "crates"])).unwrap();
    let mut tar = Command::new("tar");
    run(tar.current_dir(&released).arg("-xf").arg(archive)).unwrap();
    build_against("new", repository());
    build_against("old", &released);
}

/// Each program is a workspace of its own, because a lock file cannot hold two local packages with
/// the same name and version. They share the target directory and the repository's locked versions,
/// so that other people's crates compile once.
fn build_against(name: &str, sources: &Path) {
    let package = build_directory().join(name);
    let server = repository().join("crates/raft-node/tests/rolling_upgrade/server.rs");
    let raft_node = sources.join("crates/raft-node");
    let manifest = format!(
        r#"
        workspace = {{}}
        package = {{ name = "{name}", edition = "2024" }}
        bin = [{{ name = "{name}", path = {server:?} }}]
        features = {{ default = ["{name}"], old = [], new = [] }}
        profile.dev = {{ debug = false, incremental = false }}

        [dependencies]
        log = "*"
        metrics = "*"
        postcard = {{ version = "*", features = ["std"] }}
        raft-node = {{ path = {raft_node:?}, default-features = false, features = ["tokio"] }}
        tokio = {{ version = "*", features = ["macros", "rt"] }}
        "#
    );
    fs::create_dir_all(&package).unwrap();
    fs::write(package.join("Cargo.toml"), manifest).unwrap();
    fs::copy(repository().join("Cargo.lock"), package.join("Cargo.lock")).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(package).args(["build", "--target-dir"]);
    run(cargo.arg(build_directory().join("target"))).unwrap();
}

/// A node or a client. Dropping it kills it.
pub(super) struct Process {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Process {
    pub(super) fn start(release: Release, arguments: &[&str], log: &Path) -> Self {
        let program = match release {
            Release::Old => "target/debug/old",
            Release::New => "target/debug/new",
        };
        let mut child = Command::new(build_directory().join(program))
            .args(arguments)
            .current_dir(log.parent().unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(log).unwrap())
            .spawn()
            .unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        Self { child, answers }
    }

    pub(super) fn signal(&self, name: &str) {
        run(Command::new("kill").args([name, &self.child.id().to_string()])).unwrap();
    }

    pub(super) fn ask(&mut self, request: &str) -> u64 {
        self.send(request);
        self.receive(request)
    }

    pub(super) fn send(&mut self, request: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(format!("{request}\n").as_bytes()).unwrap();
    }

    pub(super) fn receive(&mut self, request: &str) -> u64 {
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        match answer.trim_end().strip_prefix("ok ") {
            Some(number) => number.parse().unwrap(),
            None => panic!("the answer to `{request}` is {answer:?}"),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _has_exited = self.child.kill();
        let _status = self.child.wait();
    }
}
