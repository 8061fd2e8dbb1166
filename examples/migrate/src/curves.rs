//! Measures the cost of each strategy as a function of how much of its memory the guest writes.
//!
//! The guest is a thread that reads all its memory and writes a part of it, and it migrates over an
//! emulated link with a given bandwidth. With this setup, the writable working set is known
//! exactly, and measuring a curve takes only a minute.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table, presets};
use example_support::chart::{self, Axis, Chart, Series};
use linux_guests::output::{can_write, say};
use live_migration::linux::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use live_migration::linux::{Channel, End, GuestRam, Receiver, Security, Sender};
use live_migration::{Accepts, Config, Prepaging};

use crate::Strategy;
use crate::line::{Faults, Line};
use crate::walker::{AccessPattern, DestinationSide, SourceSide, Walker};

/// Options of `curves`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Curves {
    /// Use only this strategy.
    #[arg(long, value_enum)]
    strategy: Option<Strategy>,
    /// Guest memory in MiB.
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    memory: u64,
    /// Bandwidth of the link in Mbit/s.
    #[arg(long, value_name = "MBIT", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    bandwidth: u64,
    /// Pages that the guest writes per second.
    #[arg(long, value_name = "PAGES", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    writes: u64,
    /// Draw the curves to this SVG file.
    #[arg(long, value_name = "FILE.svg")]
    chart: Option<PathBuf>,
}

/// The result of one migration.
struct Cost {
    /// Share of its memory that the guest writes, in percent.
    written: u64,
    /// Data sent over the link in MiB.
    sent: f64,
    /// The longest time for which the guest did not run, in milliseconds.
    pause: f64,
    /// Number of pages that the guest had to wait for.
    waits: u64,
    /// Faulted pages as a percentage of the pages that the guest accessed during post-copy.
    share: f64,
}

/// Migrates the guest with each strategy and each working set size.
pub(crate) fn run(curves: &Curves) -> Result<()> {
    can_write(curves.chart.as_ref())?;
    let all = Strategy::value_variants().iter();
    let wanted = all.filter(|&&one| curves.strategy.is_none_or(|only| only == one));
    let mut strategies: Vec<_> = wanted.map(|one| (one.name(), one.config())).collect();
    if matches!(curves.strategy, None | Some(Strategy::PostCopy)) {
        for (name, prepaging) in [
            ("post-copy, two pivots", Prepaging::Bubble { pivots: 2 }),
            ("post-copy, no pivot", Prepaging::Sequential),
        ] {
            let config = Config {
                prepaging,
                ..Config::POST_COPY
            };
            strategies.push((name.to_owned(), config));
        }
    }
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "strategy",
        "written",
        "sent, MiB",
        "paused, ms",
        "waits for pages",
        "of those accessed",
    ]);
    let mut found = Vec::new();
    for (name, config) in strategies {
        let costs = SETS.map(|written| curves.migrate(&config, written));
        let costs = costs.into_iter().collect::<Result<Vec<_>>>();
        let costs = costs.with_context(|| format!("moving by {name}"))?;
        for cost in &costs {
            table.add_row([
                name.clone(),
                format!("{} %", cost.written),
                format!("{:.0}", cost.sent),
                format!("{:.1}", cost.pause),
                cost.waits.to_string(),
                format!("{:.0} %", cost.share),
            ]);
        }
        found.push((name, costs));
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    say(format_args!(
        "{} MiB over {} Mbit/s, {} pages written in a second",
        curves.memory, curves.bandwidth, curves.writes
    ));
    say(table);
    say(format_args!(
        "Pages are counted from the guest's first step at the destination to the last page that follows. \
         Published for post-copy: 17 to 57 % of page faults wait for the network; here fewer, as \
         this guest accesses its pages in order. A pivot is a page that the guest waited for, from \
         which the source continues to send; plain post-copy follows eight.\n\
         Published for pre-copy: a game server of 64 MiB paused for {GAME_SERVER} ms.\n\
         A message and its answer take {:.2} ms on this link, the least that post-copy can pause; the \
         rest of its pause is work at both ends.",
        round_trip().context("measuring the link")?.as_secs_f64() * 1e3
    ));
    if let Some(path) = &curves.chart {
        let written = std::fs::write(path, draw(&found)?);
        written.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

impl Curves {
    /// Migrates a guest that writes this percentage of its memory.
    fn migrate(&self, config: &Config, written: u64) -> Result<Cost> {
        let pages = self.memory << 8;
        let length = usize::try_from(self.memory << 20)?;
        let map = || GuestMemoryMmap::from_ranges(&[(GuestAddress(0), length)]);
        let (here, there) = (map()?, map()?);
        for page in 0..pages {
            // Make each page nonzero, because zero pages are sent in a compact form.
            here.write_obj(page + 1, GuestAddress(page * 4096 + 8))?;
        }
        let habits = AccessPattern {
            pages,
            written: pages * written / 100,
            rate: self.writes,
        };
        let guest = Walker::new(habits);
        let ram = GuestRam::new(&here)
            .context("the size of guest memory is not a multiple of the page size")?;
        let target = GuestRam::new(&there)
            .context("the size of guest memory is not a multiple of the page size")?;
        let place = DestinationSide {
            guest: Arc::clone(&guest),
            memory: there.clone(),
            waits: AtomicU64::new(0),
            first: AtomicU64::new(0),
        };
        let receiver = Receiver::new(Accepts::new(ram.layout(0)), &target, place);
        let memory = here.clone();
        let source = SourceSide {
            guest: Arc::clone(&guest),
            memory: here,
            ram: ram.clone(),
            log: None,
        };
        let mut sender = Sender::new(config.clone(), ram, source, 0, 1)?;
        let port = Security::Loopback.listen("127.0.0.1:0")?;
        let address = port.local_addr()?.to_string();
        let near = Security::Loopback.dial(&address, Duration::from_secs(2))?;
        let faults = Faults {
            bandwidth: Some(self.bandwidth),
            ..Faults::default()
        };
        let line = Line::new(faults);
        let channel = line.sending_channel(near)?;
        guest.run(&memory);
        thread::sleep(SETTLED);
        guest.reset_longest_pause();
        let end = thread::scope(|scope| {
            scope.spawn(|| receiver.run(|| Channel::over(port.accept()?)));
            sender.run(vec![channel])
        });
        ensure!(end == End::Finished(Ok(())), "it ended with {end:?}");
        let place = receiver.vmm();
        let steps = place.first.load(Ordering::Relaxed)..guest.steps();
        let waits = place.waits.load(Ordering::Relaxed);
        // Let the guest run: downtime is only recorded at its next step.
        thread::sleep(SETTLED);
        guest.pause();
        Ok(Cost {
            written,
            sent: line.bytes_transferred() as f64 / f64::from(1 << 20),
            pause: guest.longest_pause().as_secs_f64() * 1e3,
            waits,
            share: 100.0 * waits as f64 / habits.count_accessed_pages(steps).max(1) as f64,
        })
    }
}

/// The median round-trip time of one byte between the two ends of the link.
fn round_trip() -> std::io::Result<Duration> {
    const TIMES: usize = 21;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut near = TcpStream::connect(listener.local_addr()?)?;
    let mut far = listener.accept()?.0;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let answers = thread::spawn(move || std::io::copy(&mut far.try_clone()?, &mut far));
    let mut times = [Duration::ZERO; TIMES];
    for time in &mut times {
        let asked = Instant::now();
        near.write_all(&[0])?;
        near.read_exact(&mut [0])?;
        *time = asked.elapsed();
    }
    // Close the connection, which makes the other thread exit.
    drop(near);
    drop(answers.join());
    times.sort_unstable();
    Ok(times[TIMES / 2])
}

fn draw(found: &[(String, Vec<Cost>)]) -> Result<String> {
    let chart = |title: &str, y, of: fn(&Cost) -> f64| Chart {
        title: title.to_owned(),
        x: Axis {
            title: "memory that the guest writes (%)",
            is_logarithmic: false,
        },
        y: Axis {
            title: y,
            is_logarithmic: false,
        },
        series: found
            .iter()
            .map(|(name, costs)| Series {
                name: name.clone(),
                points: costs
                    .iter()
                    .map(|cost| (cost.written as f64, of(cost)))
                    .collect(),
            })
            .collect(),
    };
    let mut pause = chart("longest pause", "ms", |cost| cost.pause.max(0.1));
    pause.y.is_logarithmic = true;
    pause.series.push(Series {
        name: "a game server's, 60 ms (Clark 2005)".to_owned(),
        points: [0.0, 100.0].map(|x| (x, GAME_SERVER)).to_vec(),
    });
    chart::draw(&[
        chart("sent over the network", "MiB", |cost| cost.sent),
        pause,
        chart("waits for pages after the move", "pages", |cost| {
            cost.waits as f64
        }),
    ])
}

/// Percentages of memory that the guest writes.
const SETS: [u64; 6] = [0, 5, 10, 25, 50, 100];
/// A reference value for the chart: the downtime, in milliseconds, that Clark et al. (2005)
/// measured for a Quake 3 server with 64 MiB.
const GAME_SERVER: f64 = 60.0;
/// How long the guest runs before and after a migration.
const SETTLED: Duration = Duration::from_millis(50);
