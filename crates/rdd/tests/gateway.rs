//! Runs the tests of `cluster.rs` with a real driver and worker. A gateway with a single executor
//! stands in for Ballista, which takes minutes to build.
#![cfg(all(unix, feature = "cluster"))]

use std::collections::HashMap;
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::{env, fs, thread};

use rdd::internal::cluster_protocol::{
    ADDRESS_VARIABLE, Blob, ByteBuf, Credentials, Invocation, Location, Request, Status,
    WORKER_VARIABLE, WorkerRequest, WorkerSetup, accept, from_bytes, receive, send, to_bytes,
    write_frame,
};
use test_support::require;

struct Gateway {
    listener: TcpListener,
    socket: UnixListener,
    directory: PathBuf,
    credentials: Credentials,
    blobs: Mutex<HashMap<Vec<u8>, ByteBuf>>,
    executor: Mutex<Executor>,
    /// Whether a worker's exit simulates the loss of its executor, which is then replaced.
    loses_executor: bool,
}

#[derive(Default)]
struct Executor {
    number: u32,
    worker: Option<(Child, UnixStream)>,
    files: u64,
    tasks: u64,
}

fn ok_reply(value: impl serde::Serialize) -> Vec<u8> {
    to_bytes(&Ok::<_, String>(value)).unwrap()
}

impl Gateway {
    fn blob(&self, blob: Blob) -> ByteBuf {
        self.blobs.lock().unwrap()[&to_bytes(&blob).unwrap()].clone()
    }

    fn serve(&self, socket: TcpStream) {
        let mut stream = accept(socket, &self.credentials.tls).unwrap();
        while let Ok(request) = receive(&mut stream) {
            let reply = match request {
                Request::Open => ok_reply(1u64),
                Request::Attach(_) => ok_reply(()),
                Request::Status => ok_reply(Status {
                    scheduler_port: 0,
                    executors: vec![self.executor.lock().unwrap().number.to_string()],
                    slots: 3,
                }),
                Request::Put(blob, bytes) => {
                    self.blobs
                        .lock()
                        .unwrap()
                        .insert(to_bytes(&blob).unwrap(), bytes);
                    ok_reply(())
                }
                Request::Get(blob) => ok_reply(self.blob(blob)),
                Request::Run(stage, partitions) => {
                    let run = |partition| {
                        Some(self.run_task(&mut self.executor.lock().unwrap(), stage, partition))
                    };
                    ok_reply(Vec::from_iter(partitions.into_iter().map(run)))
                }
                other => panic!("only executors send {other:?}"),
            };
            write_frame(&mut stream, &reply).unwrap();
        }
    }

    fn start_worker(&self) -> (Child, UnixStream) {
        let invocation: Invocation = from_bytes(&self.blob(Blob::Invocation)).unwrap();
        let child = Command::new(env::current_exe().unwrap())
            .args(&invocation.arguments[1..])
            .envs(invocation.variables)
            .env(WORKER_VARIABLE, self.directory.join("socket"))
            .env("SOFTMETAL_CREDENTIALS", &self.directory)
            .env("TMPDIR", &self.directory)
            .stdout(Stdio::null())
            .stderr(fs::File::create(self.directory.join("log")).unwrap())
            .spawn()
            .unwrap();
        let (mut stream, _) = self.socket.accept().unwrap();
        let setup = WorkerSetup {
            gateway: self.listener.local_addr().unwrap().to_string(),
            session: 1,
            directory: self.directory.clone(),
        };
        send(&mut stream, &setup).unwrap();
        (child, stream)
    }

    fn run_task(&self, executor: &mut Executor, stage: u64, partition: u64) -> ByteBuf {
        let (child, stream) = executor.worker.get_or_insert_with(|| self.start_worker());
        let path = |file: u64| self.directory.join(file.to_string());
        executor.tasks += 1;
        send(stream, &(stage, partition)).unwrap();
        while let Ok(request) = receive(stream) {
            let reply = match request {
                WorkerRequest::Create => {
                    executor.files += 1;
                    let (file, executor) = (executor.files, executor.number.to_string());
                    to_bytes(&(Location { executor, file }, path(file))).unwrap()
                }
                WorkerRequest::Fetch(location, _)
                    if location.executor != executor.number.to_string() =>
                {
                    to_bytes(&Err::<(), _>("connection refused")).unwrap()
                }
                WorkerRequest::Fetch(location, range) => ok_reply((path(location.file), range)),
                WorkerRequest::Done => return self.blob(Blob::Report(stage, partition)),
            };
            write_frame(stream, &reply).unwrap();
        }
        let status = child.wait().unwrap();
        executor.worker = None;
        executor.number += u32::from(self.loses_executor);
        let log = fs::read_to_string(self.directory.join("log")).unwrap();
        to_bytes(&Err::<(), _>(format!("{status}: {log}")))
            .unwrap()
            .into()
    }
}

/// Runs a test in its own process, and returns the number of tasks that it ran.
fn run(test: &str, loses_executor: bool) -> u64 {
    let directory = tempfile::tempdir().unwrap();
    test_support::openssl_credentials(directory.path(), "DNS:rdd-ballista");
    let gateway = Arc::new(Gateway {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        socket: UnixListener::bind(directory.path().join("socket")).unwrap(),
        directory: directory.path().into(),
        credentials: Credentials::load(directory.path().into()).unwrap(),
        blobs: Mutex::default(),
        executor: Mutex::default(),
        loses_executor,
    });
    let address = format!("ballista://{}", gateway.listener.local_addr().unwrap());
    let server = gateway.clone();
    thread::spawn(move || {
        for stream in server.listener.incoming() {
            let server = server.clone();
            thread::spawn(move || server.serve(stream.unwrap()));
        }
    });
    let output = Command::new(env::current_exe().unwrap())
        .args(["--nocapture", test])
        .env(ADDRESS_VARIABLE, address)
        .env("SOFTMETAL_CREDENTIALS", directory.path())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
        "{output:?}"
    );
    let mut executor = gateway.executor.lock().unwrap();
    if let Some((child, stream)) = executor.worker.take() {
        drop(stream);
        assert!(child.wait_with_output().unwrap().status.success());
    }
    executor.tasks
}

#[test]
fn worker_replays_values_and_results_of_the_driver() {
    require!(program "openssl");
    assert_eq!(run("closures_see_the_values_of_the_driver", false), 3 * 2);
    assert_eq!(
        run("checkpoints_are_written_restored_and_removed", false),
        6 * 3
    );
}

#[test]
fn each_shuffle_is_written_once() {
    require!(program "openssl");
    // Six shuffles have three map tasks each, and one has four. The last term counts the result
    // tasks of the four actions.
    let tasks = 6 * 3 + 4 + (4 + 4 + 16 + 4);
    assert_eq!(run("tasks_read_other_partitions_of_shuffles", false), tasks);
}

#[test]
fn lost_map_outputs_are_recomputed() {
    require!(program "openssl");
    // Expect four map tasks, the injected fault, the four map tasks again, and the result tasks of
    // two actions. If the executor survives, the loss is discovered only when two fetches fail.
    for (loses_executor, failed) in [(true, 0), (false, 2)] {
        let tasks = run(
            "spilled_blocks_and_copies_survive_a_lost_worker",
            loses_executor,
        );
        assert_eq!(tasks, 4 + 1 + failed + 4 + 2 + 4);
    }
}

#[test]
fn failing_task_gets_four_attempts() {
    require!(program "openssl");
    let tasks = run(
        "programs_that_cannot_be_replayed_fail_only_on_a_cluster",
        false,
    );
    assert_eq!(tasks, 4 * 2 + 4);
}

#[test]
fn lost_executor_causes_a_rollback() {
    require!(program "openssl");
    run("seeded_lineages_survive_a_killed_executor", true);
    run("rollback_keeps_the_updates_of_persisted_partitions", true);
}

#[test]
fn captured_values_are_sent_or_refused() {
    require!(program "openssl");
    run("vocabulary_is_sent_or_refused", false);
    run("arguments_of_actions_are_sent_and_closures_checked", false);
}

#[test]
fn only_the_driver_lists_and_commits_files() {
    require!(program "openssl");
    assert_eq!(
        run("workers_use_the_files_and_formats_of_the_driver", false),
        2 + 3
    );
}

#[test]
fn workers_with_other_storage_code_or_variables_are_refused() {
    require!(program "openssl");
    run(
        "checkpoint_is_in_the_storage_of_the_driver_or_refused",
        false,
    );
    run("branch_with_another_closure_is_refused", false);
    run("branch_with_another_action_is_refused", false);
    run("broadcasts_in_another_order_are_refused", false);
    run("updates_of_the_wrong_accumulator_are_refused", false);
}
