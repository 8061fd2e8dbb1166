//! Measures what an exit of a nested guest costs its hypervisor: Debian's kvm-amd or kvm-intel runs
//! guests on an emulated processor, and every instruction between two VM entries is counted.

mod guest;
mod kinds;
mod levels;
mod program;
mod report;

use std::io::{Write, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use machine::x86_dbt::internal::nested::NestedWalks;

use guest::Hypervisor;
use kinds::Kind;
use levels::CpuVendor;
use report::Row;

/// Boot Debian with kvm-amd or kvm-intel, run a nested guest that causes many exits, and count the
/// cost of each exit.
#[derive(Debug, Parser)]
struct Args {
    /// Number of exits of each kind.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    count: u32,
    /// Kinds of exits; the default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    kinds: Vec<Kind>,
    /// Vendor of the emulated CPU: amd for SVM and kvm-amd, intel for VMX and kvm-intel.
    #[arg(long, value_enum, default_value_t = CpuVendor::Amd)]
    maker: CpuVendor,
    /// Make KVM use shadow page tables instead of nested paging.
    #[arg(long, visible_alias = "no-ept")]
    no_npt: bool,
    /// Count the table entries that page walks of the inner guest read, with one of two kinds of
    /// tables: those of its hypervisor, or those combined with the tables of the host.
    #[arg(long, value_enum, value_name = "HOW", conflicts_with = "no_npt")]
    walks: Option<Walks>,
    /// Write the initramfs of a guest that runs the whole measurement by itself to this file, and
    /// exit. Use it to boot the same guest elsewhere.
    #[arg(long, value_name = "FILE")]
    write_initrd: Option<PathBuf>,
    /// List the instructions that a host below could intercept, for each kind of exit.
    #[arg(long)]
    list: bool,
    /// Draw the number of exits to the host per exit of the inner guest to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Write all counters to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The tables that translate the inner guest's physical addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Walks {
    /// The tables of its hypervisor.
    Nested,
    /// These tables, combined with those of the host.
    Composed,
}

impl From<Walks> for NestedWalks {
    fn from(walks: Walks) -> Self {
        match walks {
            Walks::Nested => Self::TwoDimensional,
            Walks::Composed => Self::Composed,
        }
    }
}

fn main() -> ExitCode {
    example_support::program::run("nested-kvm", |args| measure(&args))
}

fn measure(args: &Args) -> Result<()> {
    ensure!(
        args.maker == CpuVendor::Amd || args.walks.is_none(),
        "--walks measures AMD's nested tables: leave --maker intel out"
    );
    linux_guests::output::can_write(args.svg.as_ref())?;
    linux_guests::output::can_write(args.json.as_ref())?;
    let kinds = match &args.kinds[..] {
        [] => &Kind::ALL[..],
        chosen => chosen,
    };
    if let Some(path) = &args.write_initrd {
        let initrd = guest::initrd(kinds, args.count, args.maker)?;
        return std::fs::write(path, initrd).with_context(|| path.display().to_string());
    }
    let mut hypervisor = Hypervisor::boot(kinds, args.count, args.maker, !args.no_npt)?;
    if let Some(walks) = args.walks {
        hypervisor.measure_walks(walks.into());
    }
    let mut rows = Vec::new();
    for &kind in kinds {
        let before = hypervisor.walks();
        let cost = hypervisor.run(kind)?;
        let walks = hypervisor.walks().zip(before);
        let walks = walks.map(|(now, before)| now.since(before));
        rows.push(Row::new((kind, args.maker), &cost, walks).with_context(|| {
            let name = kind.name(args.maker);
            format!("no exit for {name}, of {} asked for", args.count)
        })?);
    }
    writeln!(stdout(), "{}", report::summary(&rows, args.maker))?;
    writeln!(stdout(), "{}", report::table(&rows, args.maker))?;
    if args.walks.is_some() {
        writeln!(stdout(), "{}", report::walks_table(&rows))?;
    }
    if args.list {
        writeln!(stdout(), "{}", report::listing(&rows))?;
    }
    if let Some(path) = &args.svg {
        write(path, &report::chart(&rows, args.maker)?)?;
    }
    if let Some(path) = &args.json {
        write(path, &serde_json::to_string_pretty(&rows)?)?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
