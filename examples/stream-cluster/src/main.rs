//! Counts the words of a growing directory on several hosts, and writes each count exactly once.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chandy_lamport::{Directory, KeyGroups};
use clap::{Parser, Subcommand};
use dataflow::lines::DirectoryLines;
use dataflow::{Continuous, FileOutput, Job, MicroBatch, Processes, Program, Security, Stopper};

/// Write each word of the input with the number of its occurrences so far.
#[derive(Parser)]
struct Args {
    /// The directory of text files. All hosts must see it at this path.
    input: PathBuf,
    /// The directory for the snapshots and for `counts.txt`. All hosts must see it at this path.
    output: PathBuf,
    /// The number of tasks that read, and of those that count. It may change between runs.
    #[arg(long, global = true, default_value = "4")]
    tasks: NonZeroU32,
    /// Wait for more files at the end of the input.
    #[arg(long, global = true)]
    follow: bool,
    /// The milliseconds between two snapshots.
    #[arg(long, global = true, default_value_t = 1_000)]
    interval: u64,
    #[command(subcommand)]
    runtime: Runtime,
}

#[derive(Subcommand)]
enum Runtime {
    /// Run micro-batches on threads, or on a cluster of rdd-ballista.
    Batches {
        /// `local`, `local[THREADS]` or `ballista://HOST:PORT`.
        #[arg(long, default_value = "local")]
        address: String,
        /// The most lines that a task reads in a batch, in hundreds.
        #[arg(long, default_value_t = 1_000)]
        reads: usize,
    },
    /// Run as one of a fixed set of processes.
    Process {
        /// The addresses of all processes, separated by commas.
        #[arg(long, required = true, value_delimiter = ',')]
        addresses: Vec<SocketAddr>,
        /// The index of this process's address.
        #[arg(long)]
        own: usize,
        /// A number that all processes share, and that differs from those of earlier runs.
        #[arg(long)]
        run: u64,
    },
}

// The workers of a cluster run `main` too, so it does nothing that must happen only once.
fn main() -> Result<()> {
    let mut logger = env_logger::builder();
    logger.parse_filters("warn").parse_default_env().init();
    let args = Args::parse();
    let storage = Directory::open(&args.output.join("snapshots"))
        .with_context(|| format!("cannot create {}", args.output.display()))?;
    let interval = Duration::from_millis(args.interval);
    let (job, stopper) = (build_job(&args, interval), Stopper::default());
    match args.runtime {
        Runtime::Batches { address, reads } => {
            let batches = MicroBatch {
                context: rdd::Context::connect(&address)?,
                interval,
                reads_max: reads,
            };
            batches.run_shared(&job, storage, &stopper)?;
        }
        Runtime::Process {
            addresses,
            own,
            run,
        } => {
            ensure!(
                own < addresses.len(),
                "--own must be an index into --addresses"
            );
            let processes = Processes {
                continuous: Continuous {
                    interval,
                    ..Continuous::new()
                },
                addresses,
                own,
                run,
                security: Security::from_env()?,
            };
            processes.run(&job, storage, &stopper)?;
        }
    }
    Ok(())
}

fn build_job(args: &Args, interval: Duration) -> Job {
    let (tasks, counts) = (args.tasks.get(), args.output.join("counts.txt"));
    let files = if args.follow {
        DirectoryLines::follow(&args.input, interval)
    } else {
        DirectoryLines::of(&args.input)
    };
    let program = Program::new(KeyGroups::new(128).expect("128 is allowed"));
    program
        .split_source("files", tasks, 100, files)
        .flat_map(|line, words| words.extend(line.split_whitespace().map(str::to_owned)))
        .key_by(String::clone)
        .stateful(
            "count",
            tasks,
            || 0u64,
            |_, count, word, out| {
                *count += 1;
                out.push((word, *count));
            },
        )
        .rebalance("write", 1)
        .sink(
            move |_| FileOutput::new(&counts),
            |(word, count), bytes| bytes.extend(format!("{word} {count}\n").bytes()),
        );
    program.job()
}
