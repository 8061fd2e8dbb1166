//! Counts the money of a bank whose branches transfer money continuously.

mod bank;
mod diagram;

use std::fs;
use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use chandy_lamport::Protocol;
use clap::{Parser, ValueEnum};
use comfy_table::{Table, presets};
use example_support::program;

use bank::{Bank, Counted};

/// Count the money of a bank while its branches make payments.
#[derive(Debug, Parser)]
struct Args {
    /// Seed for the order of events and for the payments.
    #[arg(long, default_value_t = 3)]
    seed: u64,
    /// The snapshot algorithm.
    #[arg(long, value_enum, default_value_t = Algorithm::ChandyLamport)]
    protocol: Algorithm,
    /// Number of payments between branches.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    payments: u32,
    /// Number of snapshots.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    snapshots: u32,
    /// Channels do not preserve the order of messages: only Lai and Yang's algorithm supports this.
    #[arg(long)]
    reorder: bool,
    /// Draw the events and the cuts to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Algorithm {
    /// Chandy and Lamport 1985.
    ChandyLamport,
    /// Like Chandy and Lamport, but markers overtake other messages.
    Unaligned,
    /// No branch makes payments until everything is counted.
    StopTheWorld,
    /// Lai and Yang 1987.
    LaiYang,
}

fn main() -> ExitCode {
    program::run("snapshot-bank", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    let protocol = match args.protocol {
        Algorithm::ChandyLamport => Protocol::ChandyLamport,
        Algorithm::Unaligned => Protocol::Unaligned,
        Algorithm::StopTheWorld => Protocol::StopTheWorld,
        Algorithm::LaiYang => Protocol::LaiYang,
    };
    let mut bank = Bank::new(
        protocol,
        args.seed,
        args.payments,
        args.snapshots,
        args.reorder,
    )?;
    bank.run()?;
    let counted = bank.counted();
    writeln!(stdout(), "{}", table(&counted))?;
    if let Some(path) = &args.svg {
        let svg = diagram::space_time(bank.graph().processes, bank.events());
        fs::write(path, svg).with_context(|| path.display().to_string())?;
    }
    let total = bank.total();
    for one in &counted {
        ensure!(
            one.total() == total,
            "snapshot {} counts {}, the bank has {total}: the cut is inconsistent",
            one.id,
            one.total()
        );
    }
    writeln!(
        stdout(),
        "{} branches, {} channels, {} payments: every snapshot counts {total}",
        bank.graph().processes,
        bank.graph().links.len(),
        args.payments
    )?;
    Ok(())
}

fn table(counted: &[Counted]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header([
        "snapshot",
        "in branches",
        "under way",
        "payments under way",
        "total",
    ]);
    for one in counted {
        table.add_row([
            one.id,
            one.in_branches,
            one.under_way,
            one.payments,
            one.total(),
        ]);
    }
    table
}
