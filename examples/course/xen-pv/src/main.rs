//! The cost of a fork in a paravirtual guest: Debian's Xen boots Debian's kernel as its Dom0 on an
//! emulated processor, and each entry from that kernel to Xen is counted.

mod dom0;
mod hypercall;
mod model;
mod report;
mod script;
mod tally;
mod watch;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use example_support::program;

use dom0::Dom0;

/// Boot Xen with Debian as its Dom0, make its shell fork, and count hypercalls and their entries.
#[derive(Debug, Parser)]
struct Args {
    /// Number of forks of each kind.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// Write all counters to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run("xen-pv", |args| measure(&args))
}

fn measure(args: &Args) -> Result<()> {
    let ram = Dom0::allocate_ram()?;
    let mut dom0 = Dom0::load(&ram, &script::script(args.count))?;
    dom0.boot()?;
    let watched = watch::run(&mut dom0, &ram)?;
    let report = report::Report::new(&watched, args.count)?;
    writeln!(stdout(), "{report}")?;
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
