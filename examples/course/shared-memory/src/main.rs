//! Runs programs written for threads on processes that share memory page by page.
#![forbid(unsafe_code)]

mod bookkeeping;
mod intervals;
mod job;
mod latency;
mod litmus;
mod managers;
mod picture;
mod programs;

use std::fs;
use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use comfy_table::{Table, presets};
use example_support::program;

use job::{Cost, Ended, FaultHandling, Job, LOST, SharingMode};
use latency::Latency;
use programs::Program;

/// Run programs written for threads on processes that share memory page by page.
///
/// Exits with 3 if a process was lost, and names the pages that were lost with it.
#[derive(Debug, Parser)]
struct Command {
    #[command(subcommand)]
    what: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// One process counts x up, the next one counts y down, and both words are in one page.
    PingPong {
        /// How far each process counts.
        #[arg(long, default_value_t = 5_000)]
        steps: u64,
        #[command(flatten)]
        how: RunOptions,
    },
    /// Heat on a square plate.
    Grid {
        /// Number of points on each side.
        #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(3..=4096))]
        size: u32,
        /// Number of iterations over all points.
        #[arg(long, default_value_t = 20)]
        steps: u64,
        #[command(flatten)]
        how: RunOptions,
    },
    /// Ranks pages by the pages that link to them.
    Pagerank {
        /// Number of pages.
        #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        pages: u32,
        /// Number of iterations over all pages.
        #[arg(long, default_value_t = 10)]
        steps: u64,
        #[command(flatten)]
        how: RunOptions,
    },
    /// Show the cost of snapshots for different intervals, and how much work a lost process costs.
    Intervals {
        /// Number of points on each side of the plate.
        #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(3..=4096))]
        size: u32,
        /// Number of iterations over all points.
        #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u64).range(1..))]
        steps: u64,
        /// Number of processes.
        #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16))]
        processes: u8,
        /// Draw both as curves to this SVG file.
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
    },
    /// Look for outcomes that sequential consistency forbids.
    Litmus {
        /// Minimum number of runs of each test.
        #[arg(long, default_value_t = 100_000)]
        runs: u64,
        /// How a thread's page faults are served.
        #[arg(long, value_enum, default_value_t)]
        faults: FaultHandling,
    },
    /// Measure the time to get a page from another process, and the times of its steps.
    Latency {
        /// Number of interleaved measurements.
        #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=1000))]
        rounds: u32,
    },
    /// Show how much memory each process needs for the state of pages, depending on their size.
    Bookkeeping {
        /// Size of the shared memory in MiB.
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
        memory: u32,
    },
    /// Compare the ways to choose the managers of pages, for pages that are used with different
    /// frequency. This is a simulation with its own clock.
    Managers {
        /// Number of processes.
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u8).range(2..=64))]
        processes: u8,
        /// Number of page accesses of each process.
        #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
        uses: u32,
    },
    #[command(hide = true)]
    BookkeepingWorker {
        pages: u32,
        parts: u8,
        node: u8,
        sockets: PathBuf,
    },
    #[command(hide = true)]
    Worker {
        job: String,
        node: u8,
        sockets: PathBuf,
    },
    #[command(hide = true)]
    LitmusWorker {
        runs: u64,
        mode: litmus::Mode,
        faults: FaultHandling,
        node: u8,
        sockets: PathBuf,
    },
    #[command(hide = true)]
    LatencyEcho {
        size: usize,
        node: u8,
        sockets: PathBuf,
    },
    #[command(hide = true)]
    LatencyWorker {
        faults: FaultHandling,
        node: u8,
        sockets: PathBuf,
    },
}

#[derive(Debug, Args)]
struct RunOptions {
    /// Number of processes, and of threads for comparison.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16))]
    processes: u8,
    /// How pages are shared; may be repeated. The default is every way.
    #[arg(long, value_enum)]
    remedy: Vec<SharingMode>,
    /// How a thread's page faults are served.
    #[arg(long, value_enum, default_value_t)]
    faults: FaultHandling,
    /// Number of processes that store a copy of each value before other processes can read it.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
    copies: u8,
    /// Draw which process could write which page when, for the first way of sharing, to this SVG
    /// file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Take a snapshot after this many steps, and continue from the last one if a process is lost.
    #[arg(long, value_name = "STEPS", value_parser = clap::value_parser!(u64).range(1..))]
    snapshots: Option<u64>,
    /// Kill process 1 once, at the end of this step. Steps are counted from 0.
    #[arg(long, value_name = "STEP")]
    kill: Option<u64>,
}

fn main() -> ExitCode {
    program::run("shared-memory", |command: Command| run(command.what))
}

fn run(what: Action) -> Result<ExitCode> {
    match what {
        Action::PingPong { steps, how } => return compare(Program::PingPong { steps }, &how),
        Action::Grid { size, steps, how } => {
            let size = usize::try_from(size)?;
            return compare(Program::Grid { size, steps }, &how);
        }
        Action::Pagerank { pages, steps, how } => {
            let pages = usize::try_from(pages)?;
            return compare(Program::PageRank { pages, steps }, &how);
        }
        Action::Intervals {
            size,
            steps,
            processes,
            svg,
        } => {
            let rows = intervals::measure(size.try_into()?, steps, processes)?;
            writeln!(stdout(), "{}", intervals::table(&rows))?;
            if let Some(path) = svg {
                let drawn = fs::write(&path, intervals::curves(&rows)?);
                drawn.with_context(|| path.display().to_string())?;
            }
        }
        Action::Litmus { runs, faults } => return litmus(runs, faults),
        Action::Latency { rounds } => latency(rounds)?,
        Action::Bookkeeping { memory } => writeln!(stdout(), "{}", bookkeeping::measure(memory)?)?,
        Action::Managers { processes, uses } => {
            writeln!(stdout(), "{}", managers::compare(processes, uses)?)?;
        }
        Action::BookkeepingWorker {
            pages,
            parts,
            node,
            sockets,
        } => bookkeeping::work(pages, parts, node, &sockets)?,
        Action::Worker { job, node, sockets } => {
            let job: Job = serde_json::from_str(&job).context("an invalid job")?;
            job.work(node, &sockets)?;
        }
        Action::LitmusWorker {
            runs,
            mode,
            faults,
            node,
            sockets,
        } => {
            litmus::work(runs, mode, faults, node, &sockets)?;
        }
        Action::LatencyEcho { size, sockets, .. } => latency::echo(size, &sockets)?,
        Action::LatencyWorker {
            faults,
            node,
            sockets,
        } => latency::work(faults, node, &sockets)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the program on threads, and on processes with each way of sharing. All must have the same
/// result.
fn compare(program: Program, how: &RunOptions) -> Result<ExitCode> {
    let threads = job::on_threads(program, how.processes.into());
    let mut table = new_table(&[
        "memory",
        "faults",
        "messages",
        "pages sent",
        "kB sent",
        "ms",
    ]);
    add(&mut table, "threads", &threads);
    let all = [
        SharingMode::Plain,
        SharingMode::Moving,
        SharingMode::Hold,
        SharingMode::Parts,
        SharingMode::Release,
    ];
    let remedies = if how.remedy.is_empty() {
        &all[..]
    } else {
        &how.remedy
    };
    let mut notes = Vec::new();
    for (place, &remedy) in remedies.iter().enumerate() {
        let folder = tempfile::tempdir().context("cannot make a folder for snapshots")?;
        let mut job = Job {
            program,
            processes: how.processes,
            remedy,
            faults: how.faults,
            copies: how.copies,
            records: place == 0 && how.svg.is_some(),
            every: how.snapshots,
            dies_in: how.kill,
            folder: folder.path().into(),
        };
        let mut ended = job.run()?;
        if let Ended::Lost { nodes, pages } = &ended {
            let nodes: Vec<usize> = nodes.iter().map(|&node| node.into()).collect();
            let (nodes, pages) = (ranges(&nodes), ranges(pages));
            let loss = format!(
                "{}: lost process {nodes}, and with it pages: {pages}",
                name(remedy)
            );
            if how.snapshots.is_none() {
                writeln!(stdout(), "{loss}")?;
                return Ok(ExitCode::from(LOST));
            }
            notes.push(format!("{loss}; went on from a snapshot"));
            job.dies_in = None;
            ended = job.run()?;
        }
        let Ended::Well(costs) = ended else {
            anyhow::bail!("lost a process again");
        };
        let cost = job::sum(&costs);
        add(&mut table, &name(remedy), &cost);
        ensure!(
            cost.result == threads.result,
            "{}: the result is {:x}, that of threads {:x}",
            name(remedy),
            cost.result,
            threads.result
        );
        if cost.snapshots > 0 {
            let (count, kilobytes) = (cost.snapshots, cost.snapshot_bytes / 1000);
            let time = milliseconds(cost.snapshot_nanoseconds);
            notes.push(format!(
                "{}: {count} snapshots, {kilobytes} kB, {time} ms",
                name(remedy)
            ));
        }
        if let Some(path) = how.svg.as_ref().filter(|_| place == 0) {
            let title = format!("Who could write which page: {}", name(remedy));
            let svg = picture::draw(&title, &costs)?;
            fs::write(path, svg).with_context(|| path.display().to_string())?;
        }
    }
    writeln!(stdout(), "{table}")?;
    for note in notes {
        writeln!(stdout(), "{note}")?;
    }
    writeln!(stdout(), "the result was {:x} each time", threads.result)?;
    Ok(ExitCode::SUCCESS)
}

/// Formats numbers in order, with consecutive ones as a range.
fn ranges(numbers: &[usize]) -> String {
    let runs = numbers.chunk_by(|one, next| one + 1 == *next);
    let texts = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        one => one.iter().map(usize::to_string).collect(),
    });
    let texts: Vec<String> = texts.collect();
    if texts.is_empty() {
        "none".into()
    } else {
        texts.join(", ")
    }
}

fn name(remedy: SharingMode) -> String {
    format!("{remedy:?}").to_lowercase()
}

fn add(table: &mut Table, name: &str, cost: &Cost) {
    let numbers = [cost.faults, cost.messages, cost.pages, cost.bytes / 1000];
    let mut row = vec![name.to_owned()];
    row.extend(numbers.iter().map(u64::to_string));
    row.push(milliseconds(cost.nanoseconds));
    table.add_row(row);
}

fn milliseconds(nanoseconds: u64) -> String {
    format!("{:.1}", nanoseconds as f64 / 1e6)
}

fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(header);
    table
}

fn litmus(runs: u64, faults: FaultHandling) -> Result<ExitCode> {
    let mut table = new_table(&[
        "test",
        "forbidden",
        "managers",
        "runs",
        "outcomes",
        "forbidden seen",
    ]);
    let mut broken = 0;
    for (managers, mode) in [
        ("fixed", litmus::Mode::Fixed),
        ("moving", litmus::Mode::Moving),
    ] {
        for (test, (outcomes, forbidden)) in
            litmus::TESTS.iter().zip(litmus::run(runs, mode, faults)?)
        {
            let runs = litmus::rounded(runs);
            let numbers = [runs, outcomes, forbidden].map(|number| number.to_string());
            let [runs, outcomes, count] = numbers;
            table.add_row([
                test.name,
                test.forbidden,
                managers,
                &runs,
                &outcomes,
                &count,
            ]);
            broken += forbidden;
        }
    }
    writeln!(stdout(), "{table}")?;
    let relaxed = litmus::run(runs, litmus::Mode::Release, faults)?;
    ensure!(relaxed.len() == 2, "the processes gave no answer");
    let (released, not) = (relaxed[0].1, relaxed[1].1);
    writeln!(
        stdout(),
        "release consistency, MP, {} runs: x = 1 is missed {released} times with a release and an acquire, {not} times \
         without, which is allowed",
        litmus::rounded(1)
    )?;
    broken += released;
    Ok(if broken == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Medians over all rounds; the ratio is the median of the ratios within each round.
fn latency(rounds: u32) -> Result<()> {
    let measured = latency::measure(rounds)?;
    let mut table = new_table(&[
        "page of another process",
        "us",
        "fault alone",
        "round trip alone",
        "ratio",
    ]);
    let cases: [(&str, usize, latency::Part); 7] = [
        ("read it", 0, |round| round.shared[0]),
        ("then write it", 1, |round| round.shared[1]),
        ("read it, the thread itself", 0, |round| round.own[0]),
        ("then write it", 1, |round| round.own[1]),
        ("read it, release consistency", 0, |round| round.shared[2]),
        ("the same, the thread itself", 0, |round| round.own[2]),
        ("the same, and nobody is asked", 0, |round| round.one_sided),
    ];
    for (name, place, part) in cases {
        let of =
            |part: &dyn Fn(&Latency) -> u64| latency::median(measured.iter().map(part).collect());
        let times = [
            of(&part),
            of(&|round| round.faults[place]),
            of(&|round| round.trips[place]),
        ];
        let percent =
            |round: &Latency| 100 * part(round) / (round.faults[place] + round.trips[place]).max(1);
        let ratio = of(&percent) as f64 / 100.0;
        let [time, fault, trip] = times.map(|time| format!("{:.1}", time as f64 / 1e3));
        table.add_row([name, &*time, &fault, &trip, &*format!("{ratio:.2}")]);
    }
    writeln!(stdout(), "{table}")?;
    Ok(())
}
