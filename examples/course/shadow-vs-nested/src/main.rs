//! Guest kernels with shadow, nested and direct paging: the cost of each, and when each one is the
//! best.

mod clusters;
mod direct;
mod kernel;
mod load;
mod machine;
mod nested;
mod on_shadow;
mod plot;
mod real;
mod round_trips;
mod shadowed;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use comfy_table::{Table, presets};
use direct::DirectPaging;
use example_support::program;
use guest_paging::shadow::{Config, RootPolicy, SyncPolicy, WritePolicy};
use guest_paging::vm_memory::GuestMemoryMmap;
use kernel::{Kernel, Workload};
use machine::{Cost, GUEST_FRAMES, Machine};
use nested::{EPT_FRAMES, NestedPaging};
use shadowed::Shadowed;

/// Run workloads of a guest kernel with each way to virtualize memory.
#[derive(Debug, Parser)]
struct Args {
    /// Run only this workload; may be repeated.
    #[arg(long, value_enum)]
    workload: Vec<Workload>,
    /// Number of repetitions of a workload.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Instead of the simulation, run three code samples whose exits occur close together: with an
    /// exit for each instruction, and with one for all.
    #[arg(long, conflicts_with_all = ["workload", "kernel", "svg"])]
    clusters: bool,
    /// Instead of the simulation, count a KVM guest's exits for each ping, one by one and handled
    /// together. KVM runs in a Debian on the emulator.
    #[arg(long, conflicts_with_all = ["workload", "kernel", "svg", "clusters", "rounds"])]
    round_trips: bool,
    /// Be the monitor in that Debian.
    #[arg(long, hide = true)]
    inner: Option<round_trips::Adapter>,
    /// Cost of an exit in cycles, for the last column.
    #[arg(long, default_value_t = 1500)]
    exit_cycles: u32,
    /// Cost of a reference to a page table in cycles.
    #[arg(long, default_value_t = 20)]
    reference_cycles: u32,
    /// Instead of the simulation, boot this kernel in x86-dbt, and apply each design to its memory
    /// accesses.
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// Its initramfs.
    #[arg(long, value_name = "FILE", requires = "kernel")]
    initrd: Option<PathBuf>,
    /// Instead of observing the kernel, run it on shadow tables, once with each of these policies.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        value_name = "POLICY",
        requires = "kernel"
    )]
    #[arg(conflicts_with_all = ["workload", "svg", "rounds", "exit_cycles", "reference_cycles"])]
    shadow: Vec<on_shadow::Policy>,
    /// Kernel parameters.
    #[arg(long, default_value = "console=ttyS0 quiet cryptomgr.notests panic=-1")]
    cmdline: String,
    /// Memory size in MiB.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(64..=2048))]
    memory: u32,
    /// Draw the total cost against the cost of an exit to this SVG file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

fn main() -> ExitCode {
    program::run("shadow-vs-nested", |args| run(&args))
}

fn run(args: &Args) -> Result<()> {
    if let Some(adapter) = args.inner {
        return round_trips::inner(adapter);
    }
    if args.round_trips {
        return round_trips::show();
    }
    if args.clusters {
        writeln!(
            stdout(),
            "Exits that come close together cost less if the monitor handles them as one:"
        )?;
        writeln!(
            stdout(),
            "{}",
            clusters::table(args.rounds, args.exit_cycles)?
        )?;
        return Ok(());
    }
    if let Some(kernel) = args.kernel.as_ref().filter(|_| !args.shadow.is_empty()) {
        writeln!(stdout(), "{}", on_shadow::table(kernel, args)?)?;
        return Ok(());
    }
    let workloads = if args.workload.is_empty() && args.kernel.is_none() {
        Workload::ALL.to_vec()
    } else {
        args.workload.clone()
    };
    let mut measured = Vec::new();
    for workload in workloads {
        let costs = costs(workload, args.rounds).with_context(|| format!("{workload:?}"))?;
        measured.push((format!("{workload:?}"), costs));
    }
    if let Some(kernel) = &args.kernel {
        measured.push(real::costs(kernel, args)?);
    }
    writeln!(
        stdout(),
        "What it costs to virtualize memory, in million cycles for {} rounds:",
        args.rounds
    )?;
    for (title, costs) in &measured {
        writeln!(stdout(), "{title}: {}", in_short(costs, args))?;
    }
    for (title, costs) in &measured {
        writeln!(stdout(), "\n{title}\n{}", listing(costs, args))?;
    }
    if let Some(path) = &args.svg {
        let drawn = plot::panels(&measured, u64::from(args.reference_cycles))?;
        std::fs::write(path, drawn).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// The cost of each paging design at its best, and of shadow tables without any tuning.
fn in_short(costs: &[(&'static str, Cost)], args: &Args) -> String {
    let best = |way: fn(&str) -> bool| {
        let own = costs.iter().filter(|(name, _)| way(name));
        let cycles = own.map(|(_, cost)| cycles(cost, args)).min();
        cycles.map_or_else(|| "not measured".to_owned(), millions)
    };
    format!(
        "Xen's direct paging {}, plain shadow tables {}, tuned ones {}, nested tables {}",
        best(|name| name.starts_with("direct")),
        best(|name| name == "shadow, discarded on switch"),
        best(|name| !name.starts_with("direct") && name != "nested"),
        best(|name| name == "nested")
    )
}

fn cycles(cost: &Cost, args: &Args) -> u64 {
    cost.cycles(
        u64::from(args.exit_cycles),
        u64::from(args.reference_cycles),
    )
}

fn millions(cycles: u64) -> String {
    format!("{}.{:02}", cycles / 1_000_000, cycles / 10_000 % 100)
}

/// The ways to virtualize memory, with their names.
fn costs(workload: Workload, rounds: u32) -> Result<Vec<(&'static str, Cost)>> {
    let mut costs = Vec::new();
    for (name, config, announced) in shadow_policies(GUEST_FRAMES)? {
        let memory = machine::memory(0)?;
        let machine = Shadowed::new(&memory, config, announced)?;
        costs.push((name, cost_of(workload, rounds, &memory, machine)?));
    }
    let memory = machine::memory(EPT_FRAMES)?;
    let machine = NestedPaging::new(&memory)?;
    costs.push(("nested", cost_of(workload, rounds, &memory, machine)?));
    for (name, batch_max) in [("direct, one by one", 1), ("direct, batched", 256)] {
        let memory = machine::memory(0)?;
        let machine = DirectPaging::new(&memory, batch_max)?;
        costs.push((name, cost_of(workload, rounds, &memory, machine)?));
    }
    Ok(costs)
}

fn cost_of<M: Machine>(
    workload: Workload,
    rounds: u32,
    memory: &GuestMemoryMmap,
    machine: M,
) -> Result<Cost> {
    let mut kernel = Kernel::boot(memory, machine)?;
    workload.run(&mut kernel, rounds)?;
    Ok(kernel.machine.cost())
}

/// The shadow paging policies: each adds one optimization to the previous one.
fn shadow_policies(frames: u64) -> Result<[(&'static str, Config, bool); 5]> {
    let simplest = Config {
        roots: RootPolicy::DiscardOnSwitch,
        sync: SyncPolicy::WriteProtect,
        writes: WritePolicy::Zap,
        ..Config::new(u32::try_from(frames)?, 1024)
    };
    let cached = Config {
        roots: RootPolicy::Cache(16),
        flood_writes: 3,
        ..simplest
    };
    let updating = Config {
        writes: WritePolicy::Update,
        ..cached
    };
    let unsync = Config {
        sync: SyncPolicy::OutOfSync,
        ..updating
    };
    Ok([
        ("shadow, discarded on switch", simplest, false),
        ("shadow, 16 roots", cached, false),
        ("  and updates on a write", updating, false),
        ("  and tables out of sync", unsync, false),
        ("shadow, writes announced", updating, true),
    ])
}

fn listing(costs: &[(&str, Cost)], args: &Args) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([
        "",
        "exits",
        "for faults",
        "for writes",
        "for flushes",
        "references",
        "monitor's KiB",
        "Mcycles",
    ]);
    for (name, cost) in costs {
        table.add_row([
            (*name).to_owned(),
            cost.exits.to_string(),
            cost.fault_exits.to_string(),
            cost.write_exits.to_string(),
            cost.flush_exits.to_string(),
            cost.references.to_string(),
            (cost.monitor_bytes / 1024).to_string(),
            millions(cycles(cost, args)),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::{Workload, costs};

    #[test]
    fn design_ranking_matches_literature() {
        let of = |workload| {
            costs(workload, 10)
                .unwrap()
                .into_iter()
                .collect::<std::collections::HashMap<_, _>>()
        };
        let fork = of(Workload::Fork);
        // There are fewer exits if writes do not trap, even fewer if they are batched, and none
        // with nested paging.
        assert!(fork["  and updates on a write"].exits < fork["shadow, 16 roots"].exits);
        assert!(fork["  and tables out of sync"].exits < fork["  and updates on a write"].exits);
        assert!(fork["direct, batched"].exits * 2 < fork["direct, one by one"].exits);
        assert_eq!(fork["nested"].exits, 0);
        // Caching several roots helps with context switches.
        let switch = of(Workload::Switch);
        let (kept, discarded) = ("shadow, 16 roots", "shadow, discarded on switch");
        assert!(3 * switch[kept].exits < switch[discarded].exits);
        // A program that only causes TLB misses needs several times as many references with nested
        // paging.
        let memory = of(Workload::Memory);
        let (nested, shadow) = (memory["nested"], memory["shadow, 16 roots"]);
        assert!(
            nested.references > 2 * shadow.references,
            "{nested:?} {shadow:?}"
        );
    }
}
