//! Runs one job with five designs and a crash. Shows the cost of each design, and checks that every
//! word was counted once.

mod designs;
mod fork;
mod job;
mod plot;
mod workers;

use std::fs;
use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;

use designs::{Design, Run};

/// Count words that arrive at a constant rate, crash, and continue counting.
#[derive(Debug, Parser)]
struct Args {
    /// Number of words in the stream.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1_000..=20_000_000))]
    words: u64,
    /// Words per second.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1_000..=10_000_000))]
    rate: u64,
    /// Number of different words.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    vocabulary: u32,
    /// Milliseconds between two snapshots or batches.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    interval: u64,
    /// When all data in memory, or one replica, is lost: milliseconds since the start.
    #[arg(long, default_value_t = 2_100)]
    kill_at: u64,
    /// Draw the latency over time to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Instead, show the effect on each design of one worker that is slower than the others by this
    /// factor.
    #[arg(long, value_name = "TIMES", num_args = 0..=1, default_missing_value = "10", value_parser = clap::value_parser!(u32).range(2..=1_000))]
    slow: Option<u32>,
    /// Instead, run each design with 1 to 16 workers.
    #[arg(long, conflicts_with = "slow")]
    grow: bool,
    /// Instead, show the effect of one frequent word on this many workers, and the solution.
    #[arg(long, conflicts_with_all = ["slow", "grow"])]
    skewed: bool,
    /// Instead, save one worker's counts after `--words` in three ways, one of them by a forked
    /// process, and show how long each stops the worker.
    #[arg(long, conflicts_with_all = ["slow", "grow", "skewed", "svg"])]
    fork: bool,
    /// Number of workers for `--slow` and `--skewed`.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=64))]
    workers: u32,
    /// Seconds per run for these options.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Processing time per word for these options, in microseconds.
    #[arg(long, value_name = "MICROS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    work: u64,
}

fn main() -> ExitCode {
    program::run("wordcount-stream", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    let options = workers::Options {
        workers: args.workers,
        seconds: args.seconds,
        interval: args.interval,
        micros: args.work,
    };
    if let Some(times) = args.slow {
        writeln!(stdout(), "{}", workers::slow(&options, times)?)?;
        return Ok(());
    }
    if args.fork {
        writeln!(stdout(), "{}", fork::table(args.words, args.vocabulary)?)?;
        return Ok(());
    }
    if args.skewed {
        writeln!(stdout(), "{}", workers::skewed(&options)?)?;
        return Ok(());
    }
    if args.grow {
        writeln!(stdout(), "{}", workers::grow(&options)?)?;
        return Ok(());
    }
    let length = args.words * 1_000 / args.rate;
    ensure!(
        args.kill_at < length,
        "--kill-at {} is after the end of the stream, which takes {length} ms",
        args.kill_at
    );
    let runs = Design::all().map(|design| {
        eprintln!(
            "{}: {length} ms of words, lost after {} ms",
            design.name(),
            args.kill_at
        );
        designs::run(design, args)
    });
    let runs: Vec<Run> = runs.collect::<Result<_>>()?;
    writeln!(stdout(), "{}", table(&runs, args))?;
    if let Some(path) = &args.svg {
        let svg = plot::latency(&runs, args.kill_at)?;
        fs::write(path, svg).with_context(|| path.display().to_string())?;
    }
    for run in &runs {
        let (name, wrong) = (run.design.name(), run.wrong);
        if run.design == Design::DoesNotWait {
            writeln!(
                stdout(),
                "{name}: {wrong} counts of {} are wrong after the crash",
                args.words
            )?;
        } else {
            ensure!(wrong == 0, "{name}: {wrong} counts are wrong");
        }
    }
    writeln!(
        stdout(),
        "the right designs counted each of {} words once",
        args.words
    )?;
    Ok(())
}

fn table(runs: &[Run], args: &Args) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "design",
        "latency p50 ms",
        "p99 ms",
        "words/s",
        "snapshots",
        "pause p99 ms",
        "KiB kept",
        "back after ms",
        "counts",
    ]);
    for run in runs {
        let mut latencies: Vec<_> = run
            .meter
            .latencies()
            .iter()
            .map(|(_, time)| *time)
            .collect();
        latencies.sort_unstable();
        let mut pauses = run.pauses.clone();
        pauses.sort_unstable();
        let pause = percentile(&pauses, 99).map_or_else(|| "-".to_owned(), |time| millis(*time));
        let latency = |part| {
            let time = percentile(&latencies, part).copied().unwrap_or(0);
            millis(Duration::from_nanos(time))
        };
        let micros = (run.meter.last() / 1_000).max(1);
        table.add_row([
            run.design.name().to_owned(),
            latency(50),
            latency(99),
            (args.words * 1_000_000 / micros).to_string(),
            run.snapshots.to_string(),
            pause,
            (run.bytes / 1_024).to_string(),
            millis(Duration::from_nanos(run.back_after)),
            if run.wrong == 0 {
                "exact".to_owned()
            } else {
                format!("{} wrong", run.wrong)
            },
        ]);
    }
    table
}

fn millis(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64() * 1e3)
}

/// The percentile of a sorted list.
pub(crate) fn percentile<T>(sorted: &[T], part: usize) -> Option<&T> {
    sorted.get((sorted.len() * part / 100).min(sorted.len().checked_sub(1)?))
}
