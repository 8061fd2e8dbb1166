//! Finds a bug in a Linux driver: thousands of times per second, the machine returns to the same
//! state and receives another frame.
#![forbid(unsafe_code)]

mod coverage;
mod frames;

use std::io::{Write, stdout};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use comfy_table::Table;
use example_support::program;
use linux_guests::output::say;

use coverage::Seen;
use driver_fuzzing::{Fault, Target, plant};
use frames::Frames;

/// Sends frames to Debian's virtio network driver until one triggers an error in the kernel.
///
/// Errors are detected from outside the guest: use after free, double free, accesses out of bounds,
/// and errors that the kernel itself reports.
///
/// By default a bug is planted in the driver first. It is triggered by a frame whose payload starts
/// with "BUG", and code coverage leads the search to it. Exit code 0 means that it was found.
#[derive(Debug, Parser)]
#[command(name = "driver-fuzzer", version)]
struct Args {
    /// Give up after this many frames, with exit code 1.
    #[arg(long, value_name = "COUNT", default_value_t = 2_000_000)]
    runs: u64,
    /// Seed of the random numbers: the same seed generates the same frames.
    #[arg(long, default_value_t = 6)]
    seed: u64,
    /// The kind of bug to plant.
    #[arg(
        long,
        value_name = "KIND",
        default_value = "invalid-instruction",
        conflicts_with = "no_fault"
    )]
    fault: Fault,
    /// Do not plant a bug, and search for real ones. Exit code 0 then means that none was found
    /// with this many frames.
    #[arg(long)]
    no_fault: bool,
    /// Try only this frame, for example one that was found before: its bytes in hexadecimal.
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    frame: Option<Frame>,
}

#[derive(Clone, Debug)]
struct Frame(Vec<u8>);

/// Parses a frame in the format in which found frames are printed.
fn bytes(text: &str) -> Result<Frame, String> {
    let digits: String = text.split_whitespace().collect();
    let pairs = digits.as_bytes().chunks(2).map(|pair| {
        let pair = std::str::from_utf8(pair)
            .ok()
            .filter(|pair| pair.len() == 2);
        pair.and_then(|pair| u8::from_str_radix(pair, 16).ok())
    });
    let bytes: Option<Vec<u8>> = pairs.collect();
    match bytes {
        Some(bytes) if (14..=1514).contains(&bytes.len()) => Ok(Frame(bytes)),
        Some(bytes) => Err(format!("a frame has 14 to 1514 bytes, not {}", bytes.len())),
        None => Err("a frame is written as pairs of hexadecimal digits".to_owned()),
    }
}

/// The result of a search.
struct Search {
    runs: u64,
    took: Duration,
    found: Option<Found>,
}

struct Found {
    frame: Vec<u8>,
    /// The error that the frame triggered.
    what: String,
}

fn main() -> ExitCode {
    program::run("driver-fuzzer", |args| run(&args).map(program::verdict))
}

fn run(args: &Args) -> Result<bool> {
    say(format_args!("boots Debian with its virtio_net driver"));
    let mut target = Target::boot(!args.no_fault)?;
    if !args.no_fault {
        plant(&mut target, args.fault)?;
    }
    let (mut seen, mut frames) = (Seen::default(), Frames::new(args.seed));
    let search = search(args, &mut target, &mut seen, &mut frames)?;

    let seconds = search.took.as_secs_f64();
    let mut table = Table::new();
    table.add_row(["frames", &search.runs.to_string()]);
    let rate = search.runs as f64 / seconds;
    table.add_row(["frames per second", &format!("{rate:.0}")]);
    table.add_row(["pairs of blocks seen", &seen.count().to_string()]);
    table.add_row(["frames that showed new ones", &frames.kept().to_string()]);
    let verdict = match &search.found {
        Some(found) => format!("{}\nby the frame\n{}", found.what, hex(&found.frame)),
        None => "no frame triggered an error in the kernel".to_owned(),
    };
    writeln!(stdout(), "{table}\n{verdict}")?;
    Ok(search.found.is_some() != args.no_fault)
}

fn search(
    args: &Args,
    target: &mut Target,
    seen: &mut Seen,
    frames: &mut Frames,
) -> Result<Search> {
    let began = Instant::now();
    let mut told = began;
    let mut found = None;
    let mut runs = 0;
    let most = if args.frame.is_some() { 1 } else { args.runs };
    while runs < most && found.is_none() {
        let frame = match &args.frame {
            Some(Frame(frame)) => frame.clone(),
            None => frames.next(),
        };
        runs += 1;
        if let Some(finding) = target.receive(&frame)? {
            let what = target.describe(&finding);
            found = Some(Found { frame, what });
        } else if seen.add(target.edges()) {
            frames.keep(frame, target.new_code());
        }
        if told.elapsed() > Duration::from_secs(2) {
            told = Instant::now();
            let rate = runs as f64 / began.elapsed().as_secs_f64();
            say(format_args!(
                "{runs} frames, {rate:.0} a second, {} pairs of blocks seen",
                seen.count()
            ));
        }
    }
    let took = began.elapsed();
    Ok(Search { runs, took, found })
}

fn hex(bytes: &[u8]) -> String {
    let lines = bytes.chunks(16).map(|line| {
        let digits = line.iter().map(|byte| format!("{byte:02x}"));
        digits.collect::<Vec<_>>().join(" ")
    });
    lines.collect::<Vec<_>>().join("\n")
}
