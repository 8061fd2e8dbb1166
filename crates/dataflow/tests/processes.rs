//! Tests the multi-process runtime. Threads stand in for the processes, and share only the storage
//! and the output files.
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::Duration;

use crate::outputs::{Outputs, sorted};
use chandy_lamport::{Directory, KeyGroups, Protocol};
use dataflow::{
    Backend, Continuous, Ended, Generator, Job, Processes, Program, Report, Stopper, TaskError,
};

use crate::oracle::{collatz_steps, count_by_key, expected_collatz, write_debug_line};

const NUMBERS: u64 = 200_000;
/// The number of processes, which is also the number of sink tasks.
const PROCESSES: usize = 3;
/// The exclusive upper bound of the Collatz job's input.
const COLLATZ: u64 = 4_000;

/// Builds a job with two source tasks and three counting tasks, each of which writes its own file.
fn sums(outputs: &Outputs, backend: Backend) -> Job {
    let outputs = outputs.clone();
    let program = Program::new(KeyGroups::new(64).expect("allowed")).with_state(backend);
    let keyed = program
        .source("numbers", 2, 64, |task| {
            Generator::new(task.into(), 2, NUMBERS, |n| n)
        })
        .key_by(|n| n % 101);
    count_by_key(keyed, 3).sink(move |task| outputs.open(task), write_debug_line);
    program.job()
}

/// Builds a cyclic job in which numbers move between processes with each Collatz step until they
/// reach 1. It emits the step counts.
fn collatz(outputs: &Outputs) -> Job {
    let outputs = outputs.clone();
    let program = Program::new(KeyGroups::new(64).expect("allowed"));
    let numbers = program.source("numbers", 2, 64, |task| {
        Generator::new(1 + u64::from(task), 2, COLLATZ, |n| (n, n, 0u64))
    });
    collatz_steps(numbers, 3).sink(move |task| outputs.open(task), write_debug_line);
    program.job()
}

/// Returns free ports on a loopback address that no other test uses. On a shared address, another
/// test could take a port before the caller binds it.
pub(crate) fn addresses() -> Vec<SocketAddr> {
    static RUNS: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let own = Ipv4Addr::new(127, RUNS.fetch_add(1, Ordering::Relaxed), high, low);
    let bind = |_| TcpListener::bind((own, 0)).expect("a free port");
    let listeners: Vec<_> = (0..PROCESSES).map(bind).collect();
    let addresses = listeners.iter().map(TcpListener::local_addr);
    addresses.map(|address| address.expect("bound")).collect()
}

pub(crate) fn two_addresses() -> Vec<SocketAddr> {
    addresses()[..2].into()
}

pub(crate) fn process(addresses: &[SocketAddr], own: usize) -> Processes {
    Processes {
        continuous: Continuous::new(),
        addresses: addresses.into(),
        own,
        run: 1,
        security: dataflow::Security::default(),
    }
}

/// Runs all processes, each with its own copy of the job. The process `victim`, if given, is
/// stopped without notifying the others.
fn run(
    jobs: &[Job],
    outputs: &Outputs,
    protocol: Protocol,
    run: u64,
    victim: Option<usize>,
) -> Vec<Result<Report, TaskError>> {
    let addresses = addresses();
    let stoppers: Vec<_> = (0..PROCESSES).map(|_| Stopper::default()).collect();
    outputs.stop_after(2_000, victim.map(|victim| stoppers[victim].clone()));
    thread::scope(|scope| {
        let process = |own: usize| {
            let processes = Processes {
                continuous: Continuous {
                    workers: 1,
                    protocol,
                    interval: Duration::from_millis(5),
                    ..Continuous::new()
                },
                addresses: addresses.clone(),
                own,
                run,
                security: dataflow::Security::default(),
            };
            let (job, stopper) = (&jobs[own], &stoppers[own]);
            let storage = Directory::open(&outputs.path("snapshots")).expect("a directory");
            scope.spawn(move || processes.run(job, storage, stopper))
        };
        let all: Vec<_> = (0..PROCESSES).map(process).collect();
        // Another program connects, too, and is rejected.
        if let Ok(mut foreign_client) = TcpStream::connect(addresses[0]) {
            _ = foreign_client.write_all(b"GET / HTTP/1.1\r\n\r\n");
        }
        all.into_iter()
            .map(|run| run.join().expect("no panic"))
            .collect()
    })
}

/// Crashes each process in turn, and then runs the job to completion. Returns the sorted output
/// lines.
fn lines_despite_losses(job: impl Fn(&Outputs) -> Job, protocol: Protocol) -> Vec<String> {
    let outputs = Outputs::default();
    let jobs = [(); PROCESSES].map(|()| job(&outputs));
    let is_lost = |victim: &usize| {
        let ended = run(&jobs, &outputs, protocol, *victim as u64, Some(*victim));
        let finished = |report: &Result<Report, _>| {
            let report = report.as_ref();
            report.is_ok_and(|report| report.ended == Ended::Finished)
        };
        // A supervisor restarts only a process that has failed. The first one stops all others.
        let mut others = ended.iter().enumerate().filter(|(own, _)| own != victim);
        let is_stopped = |report: &Report| report.ended == Ended::Stopped;
        assert!(*victim == 0 || !others.any(|(_, end)| end.as_ref().is_ok_and(is_stopped)));
        !ended.iter().all(finished)
    };
    // Require only one lost process, because on a busy machine the job may finish before the last
    // process is crashed.
    assert!(
        (0..PROCESSES).filter(is_lost).count() > 0,
        "nobody was lost"
    );
    for report in run(&jobs, &outputs, protocol, 9, None) {
        let report = report.expect("no error");
        assert_eq!(report.ended, Ended::Finished);
        assert!(report.restored.is_some(), "it went on from a snapshot");
    }
    outputs.lines(3)
}

fn expected_sums() -> Vec<String> {
    sorted((0..NUMBERS).map(|n| format!("{:?}", (n % 101, n / 101 + 1))))
}

#[test]
fn output_is_exactly_once_after_any_process_loss() {
    let expected = expected_sums();
    let protocols = [Protocol::Unaligned, Protocol::Aligned];
    for protocol in protocols.into_iter().take(test_support::sized(1, 2)) {
        let sums = |outputs: &_| sums(outputs, Backend::default());
        let lines = lines_despite_losses(sums, protocol);
        assert!(lines == expected, "{protocol:?}: {} lines", lines.len());
    }
}

/// Each process has its own state directory. After a crash, its on-disk state is restored from the
/// snapshot.
#[cfg(feature = "fjall")]
#[test]
#[ignore = "long test"]
fn long_processes_keep_state_on_disk() {
    let sums = |outputs: &Outputs| {
        let directory = tempfile::tempdir_in(outputs.path("")).expect("a directory");
        let trees = chandy_lamport::Trees::open(directory.keep(), 1 << 20);
        sums(outputs, Backend::Disk(trees.expect("a directory")))
    };
    let lines = lines_despite_losses(sums, Protocol::Aligned);
    assert!(lines == expected_sums(), "{} lines", lines.len());
}

#[test]
#[ignore = "long test"]
fn long_cycles_across_processes_terminate_without_loss() {
    let expected = expected_collatz(COLLATZ);
    for protocol in [
        Protocol::AlignedCyclic,
        Protocol::Unaligned,
        Protocol::StopTheWorld,
    ] {
        let lines = lines_despite_losses(collatz, protocol);
        assert!(lines == expected, "{protocol:?}: {} lines", lines.len());
    }
}
