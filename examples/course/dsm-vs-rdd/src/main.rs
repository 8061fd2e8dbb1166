//! Checks the claims of table 1 in the RDD paper (NSDI 2012) about datasets and shared memory, by
//! running one job with both.

mod job;
mod pages;
mod plot;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;
use job::{Run, RunConditions, Size};
use rdd::executor::Faults;

/// Measure recovery, stragglers, checkpoints and placement of datasets, compared with shared
/// memory.
#[derive(Debug, Parser)]
struct Args {
    /// Number of links between pages.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(100..))]
    links: u64,
    /// Number of iterations.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(2..=20))]
    rounds: u64,
    /// Number of workers, each with one partition.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..=16))]
    workers: u32,
    /// Plot the number of repeated tasks to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run_check("dsm-vs-rdd", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    let size = Size {
        links: args.links,
        rounds: usize::try_from(args.rounds)?,
        workers: args.workers,
    };
    let half = size.rounds / 2;
    let plain = job::run(size, RunConditions::default())?;
    let tasks = plain.counts.finished;
    let checkpointed = job::run(
        size,
        RunConditions {
            checkpoint_after: Some(half),
            ..RunConditions::default()
        },
    )?;
    let slow = |no_backups| {
        let slow_first_worker = 10;
        let faults = Faults {
            slow_first_worker,
            ..Faults::default()
        };
        job::run(
            size,
            RunConditions {
                faults,
                no_backups,
                ..RunConditions::default()
            },
        )
    };
    let (backed_up, alone) = (slow(false)?, slow(true)?);
    let lost = losses(size, tasks, None)?;
    let lost_after = losses(size, checkpointed.counts.finished, Some(half))?;
    let runs = [&checkpointed, &backed_up, &alone].into_iter();
    for other in runs.chain(lost.iter().chain(&lost_after).map(|(_, run)| run)) {
        ensure!(other.sum == plain.sum, "{} is not {}", other.sum, plain.sum);
    }

    let again = |(at, run): &(u64, Run)| (*at, run.counts.attempts - run.counts.backups);
    let by_lineage: Vec<(u64, u64)> = lost
        .iter()
        .map(again)
        .map(|(at, n)| (at, n.saturating_sub(tasks)))
        .collect();
    let by_checkpoint: Vec<(u64, u64)> = lost_after
        .iter()
        .map(again)
        .map(|(at, n)| (at, n.saturating_sub(checkpointed.counts.finished)))
        .collect();
    let from_scratch = lost.iter().map(|(at, _)| (*at, *at)).collect();
    let most = |series: &[(u64, u64)]| series.iter().map(|(_, n)| *n).max().unwrap_or(0);
    let (placed, anywhere) = job::shuffles(size)?;
    let shared = pages::run(size, 1)?;
    let shared_slow = pages::run(size, 10)?;
    for run in [&shared, &shared_slow] {
        ensure!(run.sum == plain.sum, "{} is not {}", run.sum, plain.sum);
    }

    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "",
        "memory shared by pages",
        "datasets",
    ]);
    let rows = [
        (
            "writes",
            format!(
                "anywhere: {} pages moved, {} kB",
                shared.moved,
                shared.bytes / 1000
            ),
            format!("{tasks} outputs, each written once by one task"),
        ),
        (
            "a worker lost",
            format!("all again, or since a snapshot: up to {tasks} tasks"),
            format!("{} tasks again at worst", most(&by_lineage)),
        ),
        (
            "checkpoint",
            format!(
                "what was written after round {half}: {} kB",
                shared.snapshot / 1000
            ),
            format!(
                "ranks after round {half}: {} kB, then {} tasks again at worst",
                checkpointed.checkpoint / 1000,
                most(&by_checkpoint)
            ),
        ),
        (
            "a worker 10x slow",
            format!(
                "waited for: {} ms, not {}",
                shared_slow.milliseconds, shared.milliseconds
            ),
            format!(
                "{} backup tasks: {} ms, not {}; without them {} ms",
                backed_up.counts.backups,
                backed_up.milliseconds,
                plain.milliseconds,
                alone.milliseconds
            ),
        ),
        (
            "placement",
            "transparent".to_owned(),
            format!("by key: {placed} shuffles, otherwise {anywhere}"),
        ),
    ];
    for (what, pages, datasets) in rows {
        table.add_row([what.to_owned(), pages, datasets]);
    }
    writeln!(stdout(), "{table}")?;
    writeln!(
        stdout(),
        "the sum of ranks was {} in each of {} runs",
        plain.sum,
        6 + lost.len() + lost_after.len()
    )?;
    if let Some(path) = &args.svg {
        let series = [
            ("from the beginning", from_scratch),
            ("by lineage", by_lineage),
            ("by lineage, with a checkpoint half-way", by_checkpoint),
        ];
        std::fs::write(path, plot::svg(&series)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Loses a worker after one task, after as many more tasks as there are workers, and so on.
fn losses(size: Size, tasks: u64, checkpoint_after: Option<usize>) -> Result<Vec<(u64, Run)>> {
    (1..=tasks)
        .step_by(size.workers as usize)
        .map(|at| {
            let faults = Faults {
                lose_worker_at: Some(at),
                ..Faults::default()
            };
            let trouble = RunConditions {
                faults,
                checkpoint_after,
                no_backups: true,
            };
            Ok((at, job::run(size, trouble)?))
        })
        .collect()
}
