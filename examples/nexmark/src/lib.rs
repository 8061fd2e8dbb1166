//! Generates the events of the Nexmark benchmark, and runs its queries on them.

mod events;
mod operation;
mod queries;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write, stdout};
use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use chandy_lamport::{Directory, KeyGroups, savepoint};
use clap::Parser;
use dataflow::lines::DirectoryLines;
use dataflow::{
    Continuous, FileOutput, Fingerprint, Lines, Poll, Program, Source, SplitSource, TaskError,
    Time, Timing,
};
use example_support::program;

use events::{DISORDER, Event};
use queries::Query;

/// Answer queries about the persons, auctions and bids of an online auction.
#[derive(Parser)]
enum Args {
    /// Write events, each as a line of JSON.
    Generate(Generate),
    /// Run a query, or continue it from its last snapshot. SIGINT or SIGTERM stops it with a
    /// savepoint.
    Run(Run),
}

#[derive(clap::Args)]
struct Generate {
    /// The directory to create.
    input: PathBuf,
    /// The number of events.
    #[arg(long, default_value_t = 1_000_000)]
    events: u32,
    /// The number of files. Each has the events that follow those of the one before.
    #[arg(long, default_value = "16")]
    files: NonZeroU32,
    /// The number of events in each second of event time.
    #[arg(long, default_value = "10000")]
    rate: NonZeroU64,
    /// The same seed gives the same events.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(clap::Args)]
struct Run {
    /// The query to answer.
    query: Query,
    /// The directory of events.
    input: PathBuf,
    /// The directory for the snapshots, and for the results in `results.csv`.
    output: PathBuf,
    /// The number of tasks of the source and of each keyed operator. It may change between runs.
    #[arg(long, default_value = "2")]
    tasks: NonZeroU32,
    /// Wait for more files at the end of the input.
    #[arg(long)]
    follow: bool,
    /// The milliseconds between two snapshots.
    #[arg(long, default_value_t = 1_000)]
    interval: u64,
    /// Go back to this savepoint first.
    #[arg(long, value_name = "SAVEPOINT")]
    restore: Option<String>,
    /// Keep the current metrics in this file, in Prometheus's text format.
    #[arg(long, value_name = "FILE")]
    metrics: Option<PathBuf>,
}

/// Runs the command `nexmark`. It is in a library, so that `released-data` can run it too.
pub fn main() -> ExitCode {
    program::run("nexmark", |args| match args {
        Args::Generate(args) => {
            generate(&args).with_context(|| format!("cannot write {}", args.input.display()))
        }
        Args::Run(args) => match &args.metrics {
            Some(path) => operation::with_metrics(path, || run(&args)),
            None => run(&args),
        },
    })
}

fn generate(args: &Generate) -> Result<()> {
    fs::create_dir(&args.input)?;
    let (events, files) = (u64::from(args.events), u64::from(args.files.get()));
    for index in 0..files {
        // A query that follows the directory must not see a file before it is complete.
        let hidden = args.input.join(".incomplete");
        let mut file = BufWriter::new(File::create(&hidden)?);
        for number in events * index / files..events * (index + 1) / files {
            let event = Event::generate(args.seed, args.rate.get(), number);
            serde_json::to_writer(&mut file, &event)?;
            writeln!(file)?;
        }
        file.flush()?;
        fs::rename(hidden, args.input.join(format!("{index:05}.json")))?;
    }
    Ok(())
}

fn run(args: &Run) -> Result<()> {
    fs::create_dir_all(&args.output)
        .with_context(|| format!("cannot create {}", args.output.display()))?;
    let (tasks, results) = (args.tasks.get(), args.output.join("results.csv"));
    let files = if args.follow {
        DirectoryLines::follow(&args.input, Duration::from_secs(1))
    } else {
        DirectoryLines::of(&args.input)
    };
    let program = Program::new(KeyGroups::new(128).expect("128 is allowed"));
    let events = program.split_source("events", tasks, 1_024, EventFiles(files));
    // The clock serves to measure the watermarks' lag. No event is dropped for being ahead of it.
    let timing = Timing::new(DISORDER).clock(now, Time::MAX);
    args.query
        .apply(events.timed(Event::time, timing), tasks)
        .rebalance("write", 1)
        .sink(
            move |_| FileOutput::new(&results),
            |line, bytes| {
                bytes.extend(line.as_bytes());
                bytes.push(b'\n');
            },
        );
    let runtime = Continuous {
        interval: Duration::from_millis(args.interval),
        ..Continuous::new()
    };
    let path = args.output.join("snapshots");
    let mut snapshots = Directory::open(&path)?;
    if let Some(name) = &args.restore {
        savepoint::restore(&mut snapshots, name)?;
    }
    let name = format!("stop-{}", now());
    let stopper = operation::stop_on_signals(name.clone())?;
    runtime.run(&program.job(), snapshots, &stopper)?;
    if savepoint::list(&Directory::open(&path)?)?.contains(&name) {
        writeln!(stdout(), "savepoint {name}")?;
    }
    Ok(())
}

fn now() -> Time {
    let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    millis.try_into().unwrap_or(Time::MAX)
}

#[derive(Clone)]
struct EventFiles(DirectoryLines);

impl SplitSource for EventFiles {
    type Reader = Events;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        self.0.list()
    }

    fn open(&mut self, name: &str) -> Result<Events, TaskError> {
        self.0.open(name).map(Events)
    }

    fn listing_interval(&self) -> Option<Time> {
        self.0.listing_interval()
    }

    fn fingerprint(&mut self, name: &str, length: u64) -> Result<Option<Fingerprint>, TaskError> {
        self.0.fingerprint(name, length)
    }
}

/// Parses lines as events. It is a source and not a map, because only a source can fail the job.
struct Events(Lines);

impl Source for Events {
    type Item = Event;

    fn read(&mut self, events: &mut Vec<Event>, max: usize) -> Result<Poll, TaskError> {
        // Each line is freed before the next is read, which is cheap for the allocator.
        let mut lines = Vec::new();
        while events.len() < max {
            let poll = self.0.read(&mut lines, 1)?;
            let Some(line) = lines.pop() else {
                return Ok(if events.is_empty() {
                    poll
                } else {
                    Poll::Emitted
                });
            };
            if line.trim().is_empty() {
                continue;
            }
            let invalid = |error| TaskError::io(format!("parsing {line}"))(io::Error::from(error));
            events.push(serde_json::from_str(&line).map_err(invalid)?);
        }
        Ok(Poll::Emitted)
    }

    fn cursor(&self) -> Vec<u8> {
        self.0.cursor()
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.0.seek(cursor)
    }

    fn delayed_splits(&self) -> Vec<u32> {
        self.0.delayed_splits()
    }
}
