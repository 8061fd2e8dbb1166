//! Tests with a state that is too large to be stored as a snapshot in the log.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use linearizability::{Budget, Outcome, Recorder, Register, RegisterInput, RegisterOutput, check};
use raft_kv::client::Client;
use raft_kv::protocol::ReadConsistency::{Linearizable, Stale};
use raft_kv::protocol::Request;

use crate::{Cluster, program, put_operation};

/// A generous timeout, which only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(900);

type History = Mutex<Recorder<RegisterInput<u64>, RegisterOutput<u64>>>;

fn large_value(number: usize) -> Vec<u8> {
    format!("{number:010}").repeat(100_000).into_bytes()
}

impl Cluster {
    fn patient_client(&self, ids: &[u64]) -> Client {
        let addresses: Vec<_> = ids.iter().map(|id| self.addresses[id].clone()).collect();
        Client::new("", &addresses, TIMEOUT)
    }

    #[track_caller]
    fn wait(&self, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            let logs = || [1, 2, 3].map(|id| self.stderr_of(id)).concat();
            assert!(Instant::now() < deadline, "{}", logs());
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn snapshot_files(&self, id: u64) -> impl Iterator<Item = PathBuf> {
        let files = fs::read_dir(self.data(id).join("snapshots")).into_iter();
        files.flatten().map(|file| file.unwrap().path())
    }

    /// Starts a server that takes a snapshot after each `snapshot_mib`.
    fn spawn_with_interval(&mut self, id: u64, ids: &[u64], snapshot_mib: &str) {
        let mut command = self.command_among(id, &self.peers(ids.iter().copied()));
        command.args(["--snapshot-mib", snapshot_mib]);
        // The servers share one disk, so a sync can take longer than the default election timeout.
        command.args(["--election-timeout", "1000"]);
        self.run(id, command);
    }

    /// Writes a state of `megabytes`, and waits for its snapshot. Some keys are written twice, so
    /// that the log outgrows the state and a new member needs the snapshot.
    fn fill(&self, ids: &[u64], megabytes: usize) {
        let mut client = self.patient_client(ids);
        for number in (0..megabytes).chain(0..=megabytes / 20) {
            client
                .write(put_operation(&number.to_string(), &large_value(number)))
                .unwrap();
        }
        let last = client.status().unwrap().applied;
        for id in ids {
            self.wait(|| {
                let mut client = self.patient_client(&[*id]);
                let is_done = client.status().unwrap().snapshot >= last;
                if !is_done {
                    client.admin(&Request::Snapshot).unwrap();
                }
                is_done
            });
        }
    }

    fn assert_values(&self, id: u64, megabytes: usize) {
        let mut client = self.patient_client(&[id]);
        for number in 0..megabytes {
            let found = client.get(number.to_string().as_bytes(), Stale).unwrap();
            assert!(found == Some(large_value(number)), "key {number} differs");
        }
    }

    /// Checks the peak memory use of server `id`. The limit is 256 MiB beyond the in-memory part of
    /// the state, which is only the database's cache.
    fn assert_memory(&self, id: u64) {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.running[&id].id())).unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        let peak = words.nth(1).unwrap().parse::<usize>().unwrap() >> 10;
        eprintln!("server {id}: peak of {peak} MiB");
        assert!(peak <= 256 + 64);
    }
}

/// Writes a unique number to a register, and reads the register at another server.
fn write_and_read(
    history: &History,
    process: u64,
    number: u64,
    [writer, reader]: &mut [Client; 2],
) {
    let history = || history.lock().unwrap();
    history()
        .invoke(process, RegisterInput::Write(number))
        .unwrap();
    writer
        .write(put_operation("register", &number.to_le_bytes().repeat(100)))
        .unwrap();
    history().respond(process, RegisterOutput::Written).unwrap();
    history().invoke(process, RegisterInput::Read).unwrap();
    let found = reader.get(b"register", Linearizable).unwrap();
    let found = found.map(|bytes| u64::from_le_bytes(*bytes.first_chunk().unwrap()));
    history()
        .respond(process, RegisterOutput::Value(found))
        .unwrap();
}

/// Adds server 3, and kills it once a third of the state has arrived.
fn join_with_kill(cluster: &mut Cluster, megabytes: usize) {
    let (address, mut admin) = (
        cluster.addresses[&3].clone(),
        cluster.patient_client(&[1, 2]),
    );
    cluster.spawn(3, &["--join"]);
    admin
        .admin(&Request::Address {
            node: 3,
            address: address.clone(),
        })
        .unwrap();
    // Repeat the request until it takes effect, because an accepted change is lost if the leader
    // changes before it commits.
    while admin.status().unwrap().learners.is_empty() {
        admin
            .admin(&Request::Members {
                voters: [1, 2].into(),
                learners: [3].into(),
            })
            .unwrap();
        admin.write(put_operation("barrier", b"")).unwrap();
    }
    cluster.wait(|| {
        let sizes = cluster
            .snapshot_files(3)
            .filter_map(|file| Some(file.metadata().ok()?.len()));
        sizes.sum::<u64>() > megabytes as u64 * 333_333
    });
    cluster.assert_memory(3);
    cluster.kill(3);
    cluster.spawn(3, &["--join"]);
    cluster.cli_ok(&["admin", "add", "3", &address, "--timeout", "120000"]);
}

fn join_under_writes(megabytes: usize, snapshot_mib: &str) {
    let mut cluster = Cluster::new();
    for id in 1..=2 {
        cluster.spawn_with_interval(id, &[1, 2], snapshot_mib);
    }
    let started = Instant::now();
    cluster.fill(&[1, 2], megabytes);
    eprintln!("filled after {:?}", started.elapsed());
    let clients = [[1, 2], [2, 1]].map(|ids| [(); 2].map(|()| cluster.patient_client(&ids)));
    let (history, is_done) = (&History::default(), &OnceLock::new());
    thread::scope(|scope| {
        for (process, mut clients) in (0..).zip(clients) {
            scope.spawn(move || {
                for step in (1..).take_while(|_| is_done.get().is_none()) {
                    write_and_read(history, process, 2 * step + process, &mut clients);
                    // Limit the write rate. It must stay below the rate at which the state is
                    // transferred to the new server.
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        let joined = scope
            .spawn(|| join_with_kill(&mut cluster, megabytes))
            .join();
        is_done.set(()).unwrap();
        joined.unwrap();
    });
    eprintln!("joined after {:?}", started.elapsed());
    // Wait until the membership change is complete, then kill server 1, so that every quorum must
    // include the new server.
    cluster.wait(|| {
        [2, 3].iter().all(|id| {
            cluster.status(*id).is_some_and(|status| {
                status.voters.len() == 3
                    && status.outgoing.is_empty()
                    && status.applied == status.last
            })
        })
    });
    cluster.assert_memory(1);
    cluster.kill(1);
    write_and_read(
        history,
        0,
        0,
        &mut [[2, 3], [3, 2]].map(|ids| cluster.patient_client(&ids)),
    );
    cluster.assert_values(3, megabytes);
    (2..=3).for_each(|id| cluster.assert_memory(id));
    let history = std::mem::take(&mut *history.lock().unwrap()).finish();
    eprintln!("{} operations", history.operations().len());
    let outcome = check(&Register::default(), &history, Budget::default());
    assert!(matches!(outcome, Outcome::Linearizable(_)), "{outcome:?}");
}

#[test]
fn new_server_joins_during_writes_even_if_killed_midway() {
    join_under_writes(4, "1");
}

#[test]
#[ignore = "long test"]
fn long_server_joins_2_gb_under_writes_despite_kill() {
    join_under_writes(2_000, "64");
}

#[test]
fn corrupt_snapshot_files_are_replaced_or_reported() {
    let mut cluster = Cluster::new();
    cluster.spawn_with_interval(1, &[1], "1");
    cluster.fill(&[1], 2);
    let corrupt = |cluster: &Cluster, id| {
        // Skip files that cannot be opened: the server may remove an unused file at any time.
        let open = |path| fs::File::options().write(true).open(path).ok();
        for mut file in cluster.snapshot_files(id).filter_map(open) {
            file.write_all(b"corrupt").unwrap();
        }
    };
    corrupt(&cluster, 1);
    cluster.spawn_among_joining(2, [1, 2]);
    cluster.cli_ok(&[
        "admin",
        "add",
        "2",
        &cluster.addresses[&2],
        "--timeout",
        "120000",
    ]);
    cluster.wait(|| cluster.status(2).is_some_and(|status| status.applied > 0));
    cluster.assert_values(2, 2);
    cluster.kill(2);
    let read_offline = || {
        program(&["keys", "--value", "1", "--from"])
            .arg(cluster.data(2))
            .output()
            .unwrap()
    };
    assert!(read_offline().stdout == large_value(1));
    corrupt(&cluster, 2);
    assert!(read_offline().stdout == large_value(1));
    fs::remove_file(cluster.data(2).join("state.redb")).unwrap();
    let error = String::from_utf8(read_offline().stderr).unwrap();
    assert!(error.contains(".snap is missing or corrupt"), "{error}");
}
