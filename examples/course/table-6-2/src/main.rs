//! Measures exits and interrupts per TCP segment, with an emulated and a paravirtual network
//! adapter.

mod compared;
mod plot;
mod readable;
mod run;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use comfy_table::{CellAlignment, Table, presets};
use example_support::program;
use linux_guests::Net;
use serde::Serialize;

use run::{Counts, Prepared, SEGMENT};

/// Boot Debian with each adapter, send a TCP stream, and count exits and interrupts.
#[derive(Debug, Parser)]
struct Args {
    /// Number of TCP segments to send.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    segments: u32,
    /// Delays in microseconds before the adapter processes its queue.
    #[arg(long, value_delimiter = ',', default_value = "0,10,30,100,300,1000")]
    delays: Vec<u32>,
    /// Guest time per instruction in nanoseconds: the speed of the guest compared with its adapter.
    #[arg(long, value_name = "NS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=1000))]
    ns_per_instruction: u64,
    /// Guest time per exit in nanoseconds. On hardware, an exit to a device in the kernel takes
    /// about 500 ns.
    #[arg(long, value_name = "NS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    exit_ns: u64,
    /// Make the adapters use interrupt pins instead of MSI-X.
    #[arg(long)]
    intx: bool,
    /// Instead, map the page with e1000's STATUS register into the guest, so that it can be read
    /// without an exit. ICR is in the same page, and reading it should clear it.
    #[arg(long, conflicts_with_all = ["delays", "svg", "json"])]
    readable_status: bool,
    /// Draw exits and interrupts against the delay to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Write all counters to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The results of one run, without those of booting.
#[derive(Clone, Debug, Serialize)]
struct Point {
    adapter: &'static str,
    delay_us: u32,
    segments: u64,
    bytes: u64,
    exits_per_segment: f64,
    interrupts_per_segment: f64,
    /// Throughput in guest time, including the time for exits.
    mbit_per_second: f64,
    exits_per_second: f64,
    interrupts_per_second: f64,
    exits: Vec<(&'static str, u64)>,
}

fn main() -> ExitCode {
    program::run("table-6-2", |args| measure(&args))
}

fn measure(args: &Args) -> Result<()> {
    linux_guests::output::can_write(args.svg.as_ref())?;
    linux_guests::output::can_write(args.json.as_ref())?;
    if args.readable_status {
        let guest = Prepared::new(Net::E1000, !args.intx, args.ns_per_instruction)?;
        writeln!(stdout(), "{}", readable::compare(guest, args.segments)?)?;
        return Ok(());
    }
    let mut points = Vec::new();
    for (name, net) in ADAPTERS {
        let guest = Prepared::new(net, !args.intx, args.ns_per_instruction);
        let guest = guest.with_context(|| name.to_owned())?;
        for &delay_us in &args.delays {
            let delay = u64::from(delay_us) * 1_000;
            let boot = guest.run(0, delay).with_context(|| name.to_owned())?;
            let all = guest.run(args.segments, delay);
            let counts = all.with_context(|| name.to_owned())?.since(&boot);
            let point = point(name, delay_us, &counts, args.exit_ns);
            eprintln!(
                "{name}, {delay_us} us: {:.3} exits, {:.3} interrupts per segment",
                point.exits_per_segment, point.interrupts_per_segment
            );
            points.push(point);
        }
    }
    writeln!(stdout(), "{}", listing(&points, args))?;
    if let Some(path) = &args.svg {
        write(path, &plot::curves(&points)?)?;
    }
    if let Some(path) = &args.json {
        write(path, &serde_json::to_string_pretty(&points)?)?;
    }
    Ok(())
}

fn point(adapter: &'static str, delay_us: u32, counts: &Counts, exit_ns: u64) -> Point {
    let exits = counts.exits.iter();
    let time = counts.time + counts.all_exits() * exit_ns;
    let each_second = |count| ratio(count, time) * 1e9;
    Point {
        adapter,
        delay_us,
        segments: counts.segments,
        bytes: counts.bytes,
        exits_per_segment: ratio(counts.all_exits(), counts.segments),
        interrupts_per_segment: ratio(counts.interrupts, counts.segments),
        mbit_per_second: each_second(counts.bytes * 8) / 1e6,
        exits_per_second: each_second(counts.all_exits()),
        interrupts_per_second: each_second(counts.interrupts),
        exits: exits
            .map(|(&name, &count)| (name, count))
            .filter(|&(_, count)| count > 0)
            .collect(),
    }
}

fn listing(points: &[Point], args: &Args) -> String {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "adapter",
        "delay, us",
        "segments",
        "bytes/segment",
        "exits/segment",
        "interrupts/segment",
        "Mbit/s",
        "exits/s",
        "interrupts/s",
        "of them, per segment",
    ]);
    for point in points {
        let mut exits = point.exits.clone();
        exits.sort_by_key(|&(_, count)| std::cmp::Reverse(count));
        let parts = exits
            .iter()
            .map(|&(name, count)| (name, ratio(count, point.segments)))
            .filter(|&(_, share)| share >= 0.005)
            .map(|(name, share)| format!("{name} {share:.2}"));
        table.add_row([
            point.adapter.to_owned(),
            point.delay_us.to_string(),
            point.segments.to_string(),
            (point.bytes / point.segments.max(1)).to_string(),
            format!("{:.3}", point.exits_per_segment),
            format!("{:.3}", point.interrupts_per_segment),
            format!("{:.0}", point.mbit_per_second),
            format!("{:.0}", point.exits_per_second),
            format!("{:.0}", point.interrupts_per_second),
            parts.collect::<Vec<_>>().join(", "),
        ]);
    }
    for column in table.column_iter_mut().skip(1).take(8) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    let compared = compared::table(points).unwrap_or_default();
    format!(
        "{compared}{} writes of {SEGMENT} bytes into one TCP connection; published for netperf under KVM: 9 exits and 1 \
         interrupt per segment on e1000, 1/25 and 1/118 on virtio\n{table}",
        args.segments
    )
}

#[expect(clippy::cast_precision_loss, reason = "shown to three digits")]
fn ratio(count: u64, of: u64) -> f64 {
    count as f64 / of.max(1) as f64
}

fn write(path: &PathBuf, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

const ADAPTERS: [(&str, Net); 4] = [
    ("e1000", Net::E1000),
    ("virtio, flags", Net::VirtioFlags),
    ("virtio, EVENT_IDX", Net::Virtio),
    ("virtio, packed", Net::VirtioPacked),
];
