//! Runs hundreds of Linux guests that together have more memory than the host.

mod budget;
mod guest;
mod host;
mod pool;
mod warm;
mod worker;

use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use example_support::program;
use linux_guests::size::mebibytes;

use budget::Budget;
use pool::{Row, WorkerCommand, WorkerPool};
use warm::TemplateVm;

/// Run more Linux guests than the host has memory for. All are forks of one booted guest, and have
/// their unused memory in a balloon. Some wake up and compute, and get memory for that as long as
/// there is any. At the end every guest is asked for an answer.
#[derive(Debug, Parser)]
struct Args {
    /// Number of guests.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..=5000))]
    guests: u16,
    /// Memory size of each guest: in MiB, or with a unit, for example 1G.
    #[arg(long, value_name = "SIZE", default_value = "128M", value_parser = size)]
    each: u64,
    /// Maximum host memory for all guests together.
    #[arg(long, value_name = "SIZE", default_value = "8G", value_parser = size)]
    memory: u64,
    /// Seconds for which the guests are idle, to measure the cost of that.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    rest: u64,
    /// Number of guests that wake up and compute at the same time.
    #[arg(long, value_name = "COUNT", default_value_t = 16)]
    busy: u16,
    /// The command that these guests run; it must succeed. The default is a program that fills 48
    /// MiB.
    #[arg(long, value_name = "COMMAND", default_value = FILLS, hide_default_value = true)]
    run: String,
}

fn main() -> ExitCode {
    program::run("density", |args| run(&args, &mut std::io::stdout()))
}

fn run(args: &Args, out: &mut impl Write) -> Result<()> {
    let guests = usize::from(args.guests);
    let began = Instant::now();
    let warm = TemplateVm::boot(args.each).context("the first guest")?;
    let balloon = warm.balloon;
    writeln!(
        out,
        "booted:  one guest in {:.1} s; {} of its {} MiB are in its balloon",
        began.elapsed().as_secs_f32(),
        balloon >> 20,
        args.each >> 20
    )?;

    let began = Instant::now();
    let threads = thread::available_parallelism()
        .map_or(1, usize::from)
        .min(guests);
    let budget = Arc::new(Budget::default());
    let mut pool = WorkerPool::new(threads, guests, warm, &budget, args.memory)?;
    writeln!(
        out,
        "forked:  {guests} guests in {:.1} s",
        began.elapsed().as_secs_f32()
    )?;

    // The first run includes the code that each guest has to translate again.
    let rest = WorkerCommand::Rest(Duration::from_secs(args.rest));
    pool.order(&rest, false)?;
    let before = host::processor_time();
    pool.order(&rest, false)?;
    let rested = (host::processor_time() - before).as_secs_f64();
    let at_rest = host::memory()?;
    writeln!(
        out,
        "at rest: {} MiB, and {:.2} of a processor",
        at_rest >> 20,
        rested / args.rest.max(1) as f64
    )?;

    // Each guest that wakes up uses some memory for its vCPU, and the first one that uses a page of
    // the balloon makes the host allocate a page of zeros that all share.
    let awake = at_rest + guests as u64 * PROCESSOR;
    let left = args.memory.checked_sub(awake);
    let left = left.with_context(|| {
        format!(
            "after waking up they would use {} MiB of {}: start fewer guests, or increase --memory",
            awake >> 20,
            args.memory >> 20
        )
    })?;
    let slots = left.saturating_sub(balloon) / balloon;
    budget.set(slots * balloon);
    if args.busy > 0 {
        ensure!(
            slots > 0,
            "there is not enough memory left for one of them to compute: increase --memory"
        );
        let began = Instant::now();
        let first = usize::from(args.busy);
        let command = args.run.clone();
        pool.order(&WorkerCommand::Ask { command, first }, true)?;
        let account = *budget.account();
        writeln!(
            out,
            "busy:    {} guests computed in {:.1} s with up to {} MiB more; one had to wait {} times",
            first.min(guests),
            began.elapsed().as_secs_f32(),
            account.most >> 20,
            account.waits
        )?;
    }
    let began = Instant::now();
    let command = "true".to_owned();
    pool.order(
        &WorkerCommand::Ask {
            command,
            first: guests,
        },
        true,
    )?;
    writeln!(
        out,
        "asked:   each guest answers, all within {:.1} s",
        began.elapsed().as_secs_f32()
    )?;
    let rows = pool.order(&WorkerCommand::Count, true)?;
    let now = host::memory()?;
    let most = pool.most.max(now);
    writeln!(out, "\n{}", table(&rows))?;
    writeln!(out, "{}", totals(&rows, args, now, most))?;
    ensure!(
        most <= args.memory,
        "they used more than the {} MiB that are available",
        args.memory >> 20
    );
    Ok(())
}

/// The memory that each guest does not share.
fn table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let numbers = (0..COLUMNS).map(|column| format!("+{column}"));
    table.set_header(["MiB of guest".to_owned()].into_iter().chain(numbers));
    for rows in rows.chunks(COLUMNS) {
        let own = rows.iter().map(|row| mib(row.1.own));
        table.add_row([rows[0].0.to_string()].into_iter().chain(own));
    }
    align(table)
}

fn totals(rows: &[Row], args: &Args, now: u64, most: u64) -> Table {
    let own: u64 = rows.iter().map(|row| row.1.own).sum();
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["together", "MiB"]);
    let seen = args.each * rows.len() as u64;
    for (what, bytes) in [
        ("memory of the guests", seen),
        ("memory that they do not share", own),
        (
            "shared memory, processors and devices",
            now.saturating_sub(own),
        ),
        ("total now", now),
        ("maximum", most),
        ("limit", args.memory),
    ] {
        table.add_row([what.to_owned(), (bytes >> 20).to_string()]);
    }
    align(table)
}

fn align(mut table: Table) -> Table {
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn mib(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / f64::from(1 << 20))
}

fn size(text: &str) -> Result<u64, String> {
    let mib = mebibytes(text).filter(|mib| (32..=1 << 20).contains(mib));
    mib.map(|mib| mib << 20)
        .ok_or_else(|| "MiB, or with a unit, such as 128M or 8G, from 32M to 1024G".to_owned())
}

const FILLS: &str = "dd if=/dev/zero of=/dev/null bs=48M count=1 2>/dev/null";
/// Additional host memory that a vCPU uses after its guest has woken up, mostly for translated
/// code.
const PROCESSOR: u64 = 10 << 20;
const COLUMNS: usize = 10;
