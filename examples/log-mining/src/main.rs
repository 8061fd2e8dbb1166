//! Keeps the errors of a log in memory and runs several queries on them, while a worker and all its
//! data is lost.

mod line;
mod log;
mod own;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;
use rdd::executor::{Faults, RunCounters};
use rdd::{Cluster, ClusterOptions, Context, Rdd, StorageLevel, ThreadOptions, Threads};

/// Query the errors of a log, which are read once and kept in memory.
#[derive(Debug, Parser)]
struct Args {
    /// Number of lines in the generated log.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    lines: u64,
    /// Read this log instead, also if it is packed (gzip, xz, zstd), or standard input if it is
    /// `-`. Each line has its level, as ERROR, before the message.
    #[arg(long, value_name = "FILE", conflicts_with = "lines")]
    log: Option<PathBuf>,
    /// Number of threads.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    workers: u32,
    /// Run on the Ballista cluster at this address, which `rdd-ballista cluster` prints.
    #[arg(long, value_name = "ballista://HOST:PORT", conflicts_with = "workers")]
    address: Option<String>,
    /// Number of splits of the log; each is a task of a query.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    partitions: u32,
    /// Lose a worker and all its data after this many tasks; 0 for never. The default is after the
    /// second query.
    #[arg(long, value_name = "N")]
    kill_worker_at: Option<u64>,
    /// Replicate the errors on this many workers, so a lost worker's partitions need not be read
    /// again.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    copies: u8,
}

fn main() -> ExitCode {
    program::run("log-mining", |args: Args| {
        // A cluster's workers run this program too. They get the path of the log from the driver.
        let log = args.log.as_deref().filter(|_| !Cluster::is_worker());
        match log.map(own::Log::open).transpose() {
            Ok(own) => run(&args, own.as_ref()).map(|()| ExitCode::SUCCESS),
            Err(error) => {
                eprintln!("log-mining: {error:#}");
                Ok(ExitCode::from(2))
            }
        }
    })
}

type Counters = Box<dyn Fn() -> RunCounters>;

/// The context that the arguments select, and its executor's counters.
fn executor(args: &Args) -> Result<(Context, Counters)> {
    let kill_at = args
        .kill_worker_at
        .unwrap_or_else(|| 2 * u64::from(args.partitions));
    let lose_worker_at = (kill_at > 0).then_some(kill_at);
    if let Some(address) = &args.address {
        let mut options = ClusterOptions::default();
        options.lose_worker_at = lose_worker_at;
        let cluster = Cluster::connect(address, options)?;
        return Ok((
            cluster.context().clone(),
            Box::new(move || cluster.counters()),
        ));
    }
    let threads = Arc::new(Threads::new(ThreadOptions {
        workers: args.workers,
        faults: Faults {
            lose_worker_at,
            ..Faults::default()
        },
        ..ThreadOptions::default()
    })?);
    let context = Context::new(threads.clone(), args.workers as usize);
    Ok((context, Box::new(move || threads.counters())))
}

fn run(args: &Args, own: Option<&own::Log>) -> Result<()> {
    let (context, counts) = executor(args)?;
    // Keeps a generated log until the end of the run.
    let mut generated = None;
    let mut prepare = || -> Result<(OsString, Plain)> {
        let path = match own {
            Some(own) => own.path(),
            None => {
                let file = generated.insert(tempfile::NamedTempFile::new()?);
                log::write(&*file, args.lines)?;
                file.path()
            }
        };
        Ok((path.into(), Plain::of(path)?))
    };
    let prepared = context.on_driver(|| prepare().map_err(|error| format!("{error:#}")));
    let (path, plain) = prepared.map_err(anyhow::Error::msg)?;
    let read = context.accumulator(0u64, |sum, lines| *sum += lines);
    let errors = context
        .text_file(path, args.partitions as usize)
        .with(&read)
        .filter(|read, line| {
            read.add(1);
            line::is_error(line) == Some(true)
        })
        .set_name("errors")
        .persist_copies(StorageLevel::MemoryOnly, args.copies);
    writeln!(stdout(), "{}", errors.to_debug_string())?;

    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "query",
        "answer",
        "lines read",
        "ms",
        "workers lost",
    ]);
    let mut rows = Vec::new();
    for (name, query, expected) in queries(&plain) {
        let (lines, began) = (read.value(), Instant::now());
        let answer = query(&errors)?;
        let row = Row {
            time: began.elapsed(),
            lines: read.value() - lines,
            lost: counts().workers_lost,
        };
        ensure!(
            answer == expected,
            "{name}: {answer}, a plain loop has {expected}"
        );
        table.add_row([
            name.to_owned(),
            answer,
            row.lines.to_string(),
            format!("{:.1}", row.time.as_secs_f64() * 1e3),
            row.lost.to_string(),
        ]);
        rows.push(row);
    }
    writeln!(stdout(), "{table}")?;
    writeln!(
        stdout(),
        "a plain loop reads {} lines for each query: {:.1} ms",
        plain.lines,
        plain.time.as_secs_f64() * 1e3
    )?;
    let lost = counts().workers_lost;
    ensure!(
        args.kill_worker_at.is_some() || lost > 0,
        "no worker was lost"
    );
    let again: u64 = rows.iter().skip(1).map(|row| row.lines).sum();
    writeln!(
        stdout(),
        "every answer is the plain loop's; {again} lines were read again for {lost} lost workers"
    )?;
    Ok(())
}

struct Row {
    time: Duration,
    lines: u64,
    lost: u64,
}

type Query = fn(&Rdd<String>) -> Result<String, rdd::JobError>;

/// The paper's queries, some of them twice, with the correct results.
fn queries(plain: &Plain) -> [(&'static str, Query, String); 6] {
    let count: Query = |errors| Ok(errors.count()?.to_string());
    let of_mysql: Query = |errors| {
        let mysql = errors.filter(|line| log::is_of(line, "MySQL"));
        Ok(mysql.count()?.to_string())
    };
    let times_of_hdfs: Query = |errors| {
        let times = errors
            .filter(|line| log::is_of(line, "HDFS"))
            .flat_map(|line| line::time(&line))
            .collect()?;
        Ok(summary(&times))
    };
    let by_service: Query = |errors| {
        let counts = errors.flat_map(|line| line::service(&line).map(|service| (service, 1)));
        let counts = counts.reduce_by_key(2, |a, b| a + b).collect_as_map()?;
        Ok(most(&counts.into_iter().collect()))
    };
    [
        ("errors", count, plain.errors.to_string()),
        ("errors of MySQL", of_mysql, plain.mysql.to_string()),
        ("times of HDFS errors", times_of_hdfs, summary(&plain.hdfs)),
        (
            "times of HDFS errors, again",
            times_of_hdfs,
            summary(&plain.hdfs),
        ),
        (
            "service with most errors",
            by_service,
            most(&plain.services),
        ),
        ("errors, again", count, plain.errors.to_string()),
    ]
}

/// The same queries as a loop over the file, in one thread.
#[derive(Clone, Default, rdd::Row)]
struct Plain {
    lines: u64,
    errors: u64,
    mysql: u64,
    hdfs: Vec<String>,
    services: BTreeMap<String, u64>,
    /// Time to read the file and count its errors.
    time: Duration,
}

impl Plain {
    fn of(path: &Path) -> Result<Self> {
        let began = Instant::now();
        let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
        let text = plain_lines::decode(&bytes).with_context(|| path.display().to_string())?;
        let errors = || {
            text.lines()
                .filter(|line| line::is_error(line) == Some(true))
        };
        let mut plain = Self {
            errors: errors().count() as u64,
            time: began.elapsed(),
            lines: text.lines().count() as u64,
            ..Self::default()
        };
        for line in errors() {
            plain.mysql += u64::from(log::is_of(line, "MySQL"));
            if log::is_of(line, "HDFS") {
                plain.hdfs.extend(line::time(line));
            }
            if let Some(service) = line::service(line) {
                *plain.services.entry(service).or_default() += 1;
            }
        }
        Ok(plain)
    }
}

/// The number of results, and the first and last one in the log's order.
fn summary(times: &[String]) -> String {
    match (times.first(), times.last()) {
        (Some(first), Some(last)) => format!("{}: {first} to {last}", times.len()),
        _ => "none".to_owned(),
    }
}

fn most(counts: &BTreeMap<String, u64>) -> String {
    let most = counts.iter().max_by_key(|(_, count)| **count);
    most.map_or_else(
        || "none".to_owned(),
        |(name, count)| format!("{name}: {count}"),
    )
}
