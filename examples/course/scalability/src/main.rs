//! The sum of N numbers on P workers: speedup, efficiency, and how N must grow to keep the
//! efficiency constant.

mod distances;
mod jobs;
mod plot;
mod simulation;
mod threads;

use std::fs;
use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{Table, presets};
use example_support::program;

use distances::Distance;
use jobs::{Job, Load};
use rdd::executor::SchedulingMode;
use simulation::Sum;
use threads::Measured;

/// Sum numbers on more and more workers, in a simulation and with threads.
#[derive(Debug, Parser)]
struct Args {
    /// How many numbers to sum where their count is fixed.
    #[arg(long, default_value_t = 4_096, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    numbers: u64,
    /// Maximum number of simulated workers, a power of two.
    #[arg(long, default_value_t = 256, value_parser = power_of_two)]
    workers: u32,
    /// Time to send a number, in units of the time of an addition.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    send: u64,
    /// The efficiency to keep, in percent.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u64).range(1..=99))]
    efficiency: u64,
    /// Maximum count of numbers that threads sum.
    #[arg(long, default_value_t = 20_000_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000_000))]
    thread_numbers: u64,
    /// Number of jobs that share the workers.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    jobs: u32,
    /// Draw speedup and isoefficiency to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

fn power_of_two(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(workers) if (2..=1_024_u32).contains(&workers) && workers.is_power_of_two() => {
            Ok(workers)
        }
        _ => Err("not a power of two from 2 to 1024".to_owned()),
    }
}

fn main() -> ExitCode {
    program::run("scalability", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    let rows = simulated(args)?;
    writeln!(
        stdout(),
        "Sum of {} numbers on P workers: time T, speedup S, efficiency S / P",
        args.numbers
    )?;
    writeln!(stdout(), "{}", simulation_table(&rows, args))?;
    let most = rows.iter().skip(1).map(Row::ratio).fold(0.0, f64::max);
    let least = rows.iter().skip(1).map(Row::ratio).fold(f64::MAX, f64::min);
    writeln!(
        stdout(),
        "an efficiency of {} % takes N = {least:.2} to {most:.2} P log P",
        args.efficiency
    )?;
    let mut measured = Vec::new();
    for numbers in [
        args.thread_numbers / 1_000,
        args.thread_numbers / 30,
        args.thread_numbers,
    ] {
        for workers in [1, 2, 4] {
            measured.push(threads::measure(numbers.max(1), workers)?);
        }
    }
    writeln!(
        stdout(),
        "\nThe same on this machine's threads, where a loop does without workers"
    )?;
    writeln!(stdout(), "{}", thread_table(&measured))?;
    writeln!(
        stdout(),
        "\nWhat a message costs, and how much work makes up for it"
    )?;
    let distances = distances::all()?;
    writeln!(stdout(), "{}", distance_table(&distances, &measured, args)?)?;
    for reason in distances.iter().filter_map(Distance::explained) {
        writeln!(stdout(), "{reason}")?;
    }
    writeln!(
        stdout(),
        "\n{} jobs on the same {} workers: times in tasks",
        args.jobs,
        args.workers
    )?;
    writeln!(stdout(), "{}", job_table(args))?;
    if let Some(path) = &args.svg {
        let svg = plot::panels(&rows, &measured, args)?;
        fs::write(path, svg).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Simulation results for a number of workers.
struct Row {
    workers: u32,
    /// The sum with the same count of numbers in all rows.
    fixed: Sum,
    /// The sum with as many numbers as workers.
    one_each: Sum,
    /// The sum with the fixed count, and one worker that is ten times slower.
    straggling: Sum,
    /// The smallest count of numbers that reaches the requested efficiency.
    isoefficient: u64,
}

impl Row {
    /// The isoefficient problem size divided by P log P.
    fn ratio(&self) -> f64 {
        self.isoefficient as f64 / (f64::from(self.workers) * f64::from(self.workers.ilog2()))
    }
}

fn simulated(args: &Args) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for workers in (0..=args.workers.ilog2()).map(|log| 1 << log) {
        let fixed = Sum {
            numbers: args.numbers,
            workers,
            send: args.send,
            slowest: 1,
        };
        let one_each = Sum {
            numbers: u64::from(workers),
            ..fixed
        };
        for sum in [fixed, one_each] {
            let (time, expected) = (sum.time(), sum.expected());
            ensure!(
                time == expected,
                "{sum:?} took {time}, the model has {expected}"
            );
        }
        rows.push(Row {
            workers,
            fixed,
            one_each,
            straggling: Sum {
                slowest: 10,
                ..fixed
            },
            isoefficient: fixed.isoefficient(args.efficiency),
        });
    }
    Ok(rows)
}

fn simulation_table(rows: &[Row], args: &Args) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "P".to_owned(),
        "T".to_owned(),
        "speedup".to_owned(),
        "efficiency".to_owned(),
        "one is 10 times slower".to_owned(),
        "one number each".to_owned(),
        format!("N for {} %", args.efficiency),
        "that / P log P".to_owned(),
    ]);
    for row in rows {
        table.add_row([
            row.workers.to_string(),
            row.fixed.time().to_string(),
            format!("{:.1}", row.fixed.speedup()),
            format!("{:.3}", row.fixed.efficiency()),
            format!("{:.3}", row.straggling.efficiency()),
            format!("{:.3}", row.one_each.efficiency()),
            row.isoefficient.to_string(),
            if row.workers == 1 {
                "-".to_owned()
            } else {
                format!("{:.2}", row.ratio())
            },
        ]);
    }
    table
}

/// Table with the work needed to keep workers at different distances busy.
fn distance_table(distances: &[Distance], measured: &[Measured], args: &Args) -> Result<Table> {
    // In picoseconds, because an addition takes less than a nanosecond.
    let additions = measured
        .iter()
        .map(|sum| 1_000 * sum.plain.as_nanos() / u128::from(sum.numbers));
    let addition = additions.min().unwrap_or(0).max(1);
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "the others are in".to_owned(),
        "latency".to_owned(),
        "usual".to_owned(),
        format!("N for {} % with {FEW} workers", args.efficiency),
        "that takes".to_owned(),
    ]);
    for distance in distances {
        let send = 1_000 * distance.latency.as_nanos() / addition;
        let sum = Sum {
            numbers: args.numbers,
            workers: FEW,
            send: u64::try_from(send)?,
            slowest: 1,
        };
        let numbers = sum.isoefficient(args.efficiency);
        let time = u128::from(Sum { numbers, ..sum }.time()) * addition / 1_000;
        let known = if distance.is_measured {
            ""
        } else {
            " (not measured)"
        };
        table.add_row([
            distance.name.to_owned(),
            format!("{:.1?}{known}", distance.latency),
            format!("{:?}", distance.usual),
            numbers.to_string(),
            format!("{:.1?}", Duration::from_nanos(u64::try_from(time)?)),
        ]);
    }
    Ok(table)
}

/// Table with the waiting times of jobs that share the same workers.
fn job_table(args: &Args) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "which job goes first",
        "jobs",
        "how many",
        "wait for the first task, median",
        "p99",
        "time over that alone, median",
        "p99",
    ]);
    let load = Load {
        jobs: args.jobs,
        workers: args.workers,
    };
    for (sharing, first) in [
        (SchedulingMode::InOrder, "the first to come"),
        (
            SchedulingMode::Fair,
            "the one with the fewest tasks under way",
        ),
    ] {
        let jobs = load.run(sharing);
        for (is_long, name) in [(false, "short"), (true, "long")] {
            let jobs: Vec<_> = jobs.iter().filter(|job| job.is_long == is_long).collect();
            let of = |value: fn(&Job) -> f64, percent: usize| {
                let mut values: Vec<_> = jobs.iter().map(|job| value(job)).collect();
                values.sort_by(f64::total_cmp);
                let place = (values.len() * percent / 100).min(values.len().saturating_sub(1));
                format!("{:.1}", values.get(place).copied().unwrap_or(0.0))
            };
            table.add_row([
                first.to_owned(),
                name.to_owned(),
                jobs.len().to_string(),
                of(Job::wait, 50),
                of(Job::wait, 99),
                of(Job::stretch, 50),
                of(Job::stretch, 99),
            ]);
        }
    }
    table
}

fn thread_table(measured: &[Measured]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "N",
        "threads",
        "plain loop ms",
        "ms",
        "speedup",
        "efficiency",
    ]);
    for sum in measured {
        table.add_row([
            sum.numbers.to_string(),
            sum.workers.to_string(),
            format!("{:.3}", sum.plain.as_secs_f64() * 1e3),
            format!("{:.3}", sum.time.as_secs_f64() * 1e3),
            format!("{:.2}", sum.speedup()),
            format!("{:.2}", sum.efficiency()),
        ]);
    }
    table
}

/// Number of workers for the table of distances.
const FEW: u32 = 16;
