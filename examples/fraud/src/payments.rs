//! Rejects suspicious payments immediately, based on the card's payments within the last minute.
//! The process is killed several times, and the list of rejected payments is still the same, byte
//! for byte.

mod cards;
mod rule;

use std::collections::HashMap;
use std::fmt::Write;
use std::fs;
use std::io::{Write as _, stdout};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chandy_lamport::{Directory, KeyGroups};
use clap::{Parser, Subcommand};
use dataflow::{Continuous, Ended, FileOutput, Generator, Job, Processes, Program, Stopper};
use example_support::program;

use crate::savepoints::Savepoint;
use cards::Payment;
use rule::{Reason, Recent};

/// Reject payments with stolen cards.
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Number of payments in the stream.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    payments: u64,
    /// How many times to kill the process with SIGKILL.
    #[arg(long, default_value_t = 3)]
    kills: u32,
    /// Seed for choosing when to kill, and which process.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of processes that run the job. One of them is killed at a time, and all are
    /// restarted.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=8))]
    processes: u16,
    /// Only run the job, with its snapshots and results in this directory.
    #[arg(long, value_name = "FOLDER")]
    run_in: Option<PathBuf>,
    /// Addresses on which the processes of the job listen, if there are several.
    #[arg(long, requires = "run_in", value_delimiter = ',')]
    addresses: Vec<SocketAddr>,
    /// Which of these addresses belongs to this process.
    #[arg(long, requires = "addresses", default_value_t = 0)]
    own: usize,
    /// How many times the job was started before.
    #[arg(long, requires = "addresses", default_value_t = 0)]
    run: u64,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Manage the savepoints in a directory of --run-in.
    #[command(subcommand)]
    Savepoint(Savepoint),
}

/// Runs the command `fraud`.
pub fn main() -> ExitCode {
    program::run("fraud", |args: Args| match (&args.action, &args.run_in) {
        (Some(Action::Savepoint(savepoint)), _) => savepoint.run(),
        (None, Some(folder)) => run_job(&args, folder),
        (None, None) => run_with_kills(&args),
    })
}

/// Runs the job in this process. One task reads the payments, and two tasks check them and write
/// their rejections to separate files.
fn run_job(args: &Args, folder: &Path) -> Result<()> {
    let storage = Directory::open(&folder.join("snapshots"))?;
    let continuous = Continuous {
        interval: Duration::from_millis(20),
        ..Continuous::new()
    };
    let (job, stopper) = (build_job(args.payments, folder), Stopper::default());
    let report = if args.addresses.is_empty() {
        continuous.run(&job, storage, &stopper)?
    } else {
        ensure!(args.own < args.addresses.len(), "no such process");
        let processes = Processes {
            continuous,
            addresses: args.addresses.clone(),
            own: args.own,
            run: args.run,
            security: dataflow::Security::from_env()?,
        };
        processes.run(&job, storage, &stopper)?
    };
    ensure!(
        report.ended == Ended::Finished,
        "another process stopped it"
    );
    Ok(())
}

fn build_job(payments: u64, folder: &Path) -> Job {
    let folder = folder.to_owned();
    let program = Program::new(key_groups());
    program
        .source("payments", 1, 512, move |_| {
            Generator::new(0, 1, payments, cards::generate_payment)
        })
        .key_by(|payment| payment.card)
        .stateful(
            "decide",
            TASKS,
            Recent::default,
            |_, recent, payment, refused| {
                refused.extend(recent.decide(payment).map(|reason| (payment, reason)));
            },
        )
        .sink(
            move |task| FileOutput::new(&rejections_path(&folder, task)),
            |(payment, reason), bytes| {
                bytes.extend(format_rejection(payment, *reason).into_bytes());
            },
        );
    program.job()
}

/// Runs the job in child processes, kills one of them at a time, and checks their output.
fn run_with_kills(args: &Args) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let program = std::env::current_exe()?;
    let began = Instant::now();
    let mut killed = 0;
    loop {
        let mut children = spawn_processes(args, &program, folder.path(), killed)?;
        let random = (args.seed ^ u64::from(killed)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        let victim = usize::try_from(random / 200)? % children.len();
        let kills = killed < args.kills;
        if kills {
            thread::sleep(Duration::from_millis(30 + random % 200));
            children[victim].kill()?;
        }
        let statuses = children.iter_mut().map(Child::wait);
        let statuses: Vec<_> = statuses.collect::<Result<_, _>>()?;
        if statuses.iter().all(ExitStatus::success) {
            break;
        }
        // When one process is killed, the others end with an error. There must be no other errors.
        let status = statuses[victim];
        ensure!(kills && status.code().is_none(), "the job failed: {status}");
        killed += 1;
    }
    let seconds = began.elapsed().as_secs_f64();
    let expected = expected_result(args.payments);
    for (task, expected) in (0..).zip(&expected.files) {
        let path = rejections_path(folder.path(), task);
        let written = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        ensure!(
            written == *expected,
            "the rejected payments of task {task} differ from those of a simple loop"
        );
    }
    let Expected {
        refused,
        right,
        stolen,
        ..
    } = expected;
    writeln!(
        stdout(),
        "{} payments in {seconds:.1} s, killed {killed} times: {refused} refused, {right} of them stolen, of {stolen}",
        args.payments
    )?;
    writeln!(
        stdout(),
        "every refusal is written once, byte for byte as a plain loop writes them"
    )?;
    Ok(())
}

/// Starts all processes of the job.
fn spawn_processes(args: &Args, program: &Path, folder: &Path, run: u32) -> Result<Vec<Child>> {
    // All ports are bound at the same time, so that they differ, and released before the processes
    // bind them.
    let listeners = (0..args.processes).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners: Vec<_> = listeners.collect::<Result<_, _>>()?;
    let addresses = listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.to_string()));
    let addresses = addresses.collect::<Result<Vec<_>>>()?.join(",");
    drop(listeners);
    let child = |own: u16| {
        let mut command = Command::new(program);
        command.args(["--payments", &args.payments.to_string(), "--run-in"]);
        command.arg(folder);
        if args.processes > 1 {
            let numbers = [own.to_string(), run.to_string()];
            command.args([
                "--addresses",
                &addresses,
                "--own",
                &numbers[0],
                "--run",
                &numbers[1],
            ]);
            // Hide stderr in runs that will be killed, because the surviving processes then report
            // errors.
            command.stderr(if run < args.kills {
                Stdio::null()
            } else {
                Stdio::inherit()
            });
        }
        command.spawn().context("starting the job")
    };
    (0..args.processes).map(child).collect()
}

/// The expected result, computed by a sequential loop.
#[derive(Default)]
struct Expected {
    files: [String; 2],
    refused: u64,
    right: u64,
    stolen: u64,
}

fn expected_result(payments: u64) -> Expected {
    let mut expected = Expected::default();
    let mut cards: HashMap<u32, Recent> = HashMap::new();
    for payment in (0..payments).map(cards::generate_payment) {
        expected.stolen += u64::from(payment.stolen);
        if let Some(reason) = cards.entry(payment.card).or_default().decide(payment) {
            let group = key_groups().of_hash(chandy_lamport::state::stable_hash(&payment.card));
            let task = usize::from(key_groups().owner(group, TASKS) > 0);
            expected.files[task].push_str(&format_rejection(&payment, reason));
            expected.refused += 1;
            expected.right += u64::from(payment.stolen);
        }
    }
    expected
}

fn format_rejection(payment: &Payment, reason: Reason) -> String {
    let mut line = String::new();
    let Payment {
        time, card, cents, ..
    } = payment;
    writeln!(line, "{time} {card} {cents} {reason:?}").expect("a String takes all");
    line
}

fn rejections_path(folder: &Path, task: u32) -> PathBuf {
    folder.join(format!("refusals-{task}"))
}

fn key_groups() -> KeyGroups {
    KeyGroups::new(128).unwrap_or_else(|| unreachable!("128 is allowed"))
}

const TASKS: u32 = 2;
