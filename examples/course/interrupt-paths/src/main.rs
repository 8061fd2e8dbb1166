//! Measures the cost of an interrupt with different designs of its delivery, by replaying the
//! record of a real guest.

mod measure;
mod picture;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use example_support::program;
use indicatif::{ProgressBar, ProgressStyle};
use linux_guests::Net;

use measure::{Row, measure};

/// Boot Debian, make it send a TCP stream, and replay its accesses to the interrupt controllers
/// with each design.
#[derive(Debug, Parser)]
struct Args {
    /// Number of TCP segments that the guest sends.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    segments: u32,
    /// Delay in nanoseconds before a network adapter processes its queue.
    #[arg(long, value_name = "NS", default_value_t = 20_000)]
    delay: u64,
    /// Draw the path of an interrupt in each design and its cost to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// The compared devices: an adapter that uses a level-triggered pin, and one that uses
/// message-signalled interrupts.
const LOADS: [(&str, Net); 2] = [("e1000, INTA#", Net::E1000), ("virtio, MSI-X", Net::Virtio)];

fn main() -> ExitCode {
    program::run("interrupt-paths", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    linux_guests::output::can_write(args.svg.as_ref())?;
    writeln!(
        stdout(),
        "engine: dbt (the history of a guest must be exact, and is repeatable here)"
    )?;
    let boots = LOADS.len() * measure::BOOTS;
    let bar = ProgressBar::new(u64::try_from(boots).unwrap_or(0));
    let style = ProgressStyle::with_template("{bar:30} boot {pos} of {len}: {msg}")?;
    bar.set_style(style);
    let mut rows = Vec::new();
    for (name, net) in LOADS {
        let measured = measure(net, args.segments, args.delay, |what| {
            bar.set_message(format!("{name}, {what}"));
            bar.inc(1);
        });
        rows.push((name, measured.with_context(|| name.to_owned())?));
    }
    bar.finish_and_clear();
    writeln!(stdout(), "{WORDS}")?;
    for (name, rows) in &rows {
        writeln!(
            stdout(),
            "\n{name}: {} segments, boot left out\n{}",
            args.segments,
            listing(rows)
        )?;
    }
    if let Some(path) = &args.svg {
        std::fs::write(path, picture::paths(&rows)).with_context(|| path.display().to_string())?;
        writeln!(stdout(), "picture: {}", path.display())?;
    }
    for (name, rows) in &rows {
        check(rows).with_context(|| (*name).to_owned())?;
    }
    writeln!(
        stdout(),
        "the virtual-APIC page and the local APIC agreed at every interrupt"
    )?;
    Ok(())
}

const WORDS: &str = "\
Each design has more hardware than the one before, and exits less often for an interrupt of the guest:
  on arrival        the guest runs, and the hypervisor must inject the interrupt at the next entry
  once ready        the guest could not take it before
  end of interrupt  the guest tells its interrupt controller that it is done";

/// The virtual-APIC page must deliver the same interrupts as the local APIC, and no design with
/// more hardware support may exit more often.
fn check(rows: &[Row]) -> Result<()> {
    for row in rows {
        let wrong = row.counters.disagreements;
        ensure!(
            wrong == 0,
            "{:?}: {wrong} interrupts differed from the guest's",
            row.design
        );
        ensure!(
            row.counters.interrupts > 0,
            "{:?}: no interrupts",
            row.design
        );
    }
    let apics = rows.iter().filter(|row| row.design != apic::Design::Pic);
    let exits: Vec<_> = apics.map(|row| row.counters.exits()).collect();
    ensure!(
        exits.is_sorted_by(|a, b| a >= b),
        "more hardware, more exits: {exits:?}"
    );
    Ok(())
}

fn listing(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "design",
        "interrupts",
        "exits each",
        "on arrival",
        "once ready",
        "end of interrupt",
        "priority",
        "timer",
        "IPI",
        "other",
        "host interrupts each",
    ]);
    for row in rows {
        let c = &row.counters;
        let mut cells = vec![row.name().to_owned(), c.interrupts.to_string()];
        let parts = [
            c.exits(),
            c.interrupted,
            c.window,
            c.end_of_interrupt,
            c.task_priority,
            c.timer,
            c.interprocessor,
            c.other,
            c.host_interrupts,
        ];
        cells.extend(parts.map(|count| format!("{:.3}", row.each(count))));
        table.add_row(cells);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
