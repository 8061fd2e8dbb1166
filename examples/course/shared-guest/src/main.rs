//! A guest whose vCPUs run in two processes, which share its memory page by page.
#![deny(unsafe_code)]

mod away;
mod code;
mod cost;
mod counting;
mod home;
mod link;
mod linux;
mod memory;
mod platform;
mod vcpu;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, ValueEnum};
use comfy_table::{Table, presets};
use example_support::program;

use counting::Sharing;
use home::{Home, Setup};
use link::PeerLost;
use linux::Linux;
use linux_guests::scripted::Console;
use memory::{LOST, Size};

/// Run a guest whose vCPUs are in two processes, which share its memory page by page.
///
/// Exits with 3 if the second process was lost.
#[derive(Debug, Parser)]
struct Command {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// vCPUs count together, without an operating system: shows the cost of each kind of sharing.
    Count {
        /// What the vCPUs share; may be repeated. The default is every kind.
        #[arg(long, value_enum)]
        way: Vec<Sharing>,
        /// How far each vCPU counts.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
        rounds: u32,
        #[command(flatten)]
        how: RunOptions,
    },
    /// Debian's cloud kernel runs commands and powers off.
    Linux {
        /// Shell commands to run.
        #[arg(long, value_name = "COMMANDS", default_value = "nproc")]
        run: String,
        /// Additional kernel parameters.
        #[arg(long, value_name = "TEXT", default_value = "")]
        append: String,
        /// Guest memory in MiB.
        #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(64..=2048))]
        memory: u64,
        #[command(flatten)]
        how: RunOptions,
    },
    #[command(hide = true)]
    Other { job: String },
}

#[derive(Debug, Args)]
struct RunOptions {
    /// Number of processes to distribute the vCPUs over; may be repeated. The default is 1, then 2.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=2))]
    processes: Vec<u8>,
    /// Number of vCPUs.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=8))]
    processors: u8,
    /// Minimum time for which a process keeps a page, in microseconds.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(..=100_000))]
    hold: u64,
    /// Time limit for the guest in seconds.
    #[arg(long, default_value_t = 600)]
    timeout: u64,
    /// Interpret all code, without translation.
    #[arg(long)]
    interpret: bool,
}

impl RunOptions {
    fn processes(&self) -> &[u8] {
        match &self.processes[..] {
            [] => &[1, 2],
            chosen => chosen,
        }
    }

    fn setup(&self, processes: u8, bytes: u64) -> Setup {
        Setup {
            processors: self.processors,
            processes,
            size: Size {
                bytes,
                hold: Duration::from_micros(self.hold),
            },
            interpret: self.interpret,
        }
    }

    fn limit(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

fn main() -> ExitCode {
    program::run("shared-guest", |command: Command| match run(command.what) {
        Err(error) if error.is::<PeerLost>() => {
            eprintln!("shared-guest: {error:#}");
            Ok(ExitCode::from(u8::try_from(LOST)?))
        }
        ended => ended.map(|()| ExitCode::SUCCESS),
    })
}

fn run(what: Action) -> Result<()> {
    match what {
        Action::Count { way, rounds, how } => {
            let ways = if way.is_empty() {
                Sharing::value_variants()
            } else {
                &way
            };
            count(ways, rounds, &how)
        }
        Action::Linux {
            run,
            append,
            memory,
            how,
        } => {
            let guest = Linux::new(&run, &append)?;
            boot(&guest, memory << 20, &how)
        }
        Action::Other { job } => {
            let job =
                serde_json::from_str(&job).context("this command is only for internal use")?;
            away::run(&job)
        }
    }
}

fn count(ways: &[Sharing], rounds: u32, how: &RunOptions) -> Result<()> {
    let mut table = table(&["shared", "processes", "ns a round", "faults", "pages sent"]);
    for &way in ways {
        for &processes in how.processes() {
            let load = |ram: &_| counting::load(ram, way, how.processors, rounds);
            let home = Home::start(how.setup(processes, COUNTING), io::sink(), load)?;
            let check = |ram: &_| counting::check(ram, way, how.processors, rounds);
            let (ns, cost) = home.run_to_end(how.limit(), check)?;
            let name = way.to_possible_value();
            table.add_row([
                name.map_or_else(String::new, |name| name.get_name().to_owned()),
                processes.to_string(),
                tenths(ns, u64::from(rounds)),
                cost.faults.to_string(),
                cost.pages.to_string(),
            ]);
        }
    }
    print(&table)
}

fn boot(guest: &Linux, memory: u64, how: &RunOptions) -> Result<()> {
    let columns = [
        "processes",
        "seconds",
        "million instructions",
        "faults",
        "pages sent",
        "board",
        "code",
    ];
    let mut table = table(&columns);
    for &processes in how.processes() {
        let load = |ram: &_| guest.load(ram, how.processors);
        let home = Home::start(how.setup(processes, memory), Console::shown(), load)?;
        let begun = Instant::now();
        let (took, cost) = home.run_to_end(how.limit(), |_| Ok(begun.elapsed()))?;
        table.add_row([
            processes.to_string(),
            format!("{:.1}", took.as_secs_f64()),
            (cost.instructions / 1_000_000).to_string(),
            cost.faults.to_string(),
            cost.pages.to_string(),
            cost.accesses.to_string(),
            cost.code.to_string(),
        ]);
    }
    print(&table)
}

fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(columns);
    table
}

fn print(table: &Table) -> Result<()> {
    writeln!(io::stdout(), "{table}").context("cannot print")
}

/// A quotient with one decimal place.
fn tenths(value: u64, by: u64) -> String {
    let tenths = value.saturating_mul(10) / by;
    format!("{}.{}", tenths / 10, tenths % 10)
}

/// Memory size of the guest that counts.
const COUNTING: u64 = 2 << 20;
