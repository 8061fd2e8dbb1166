//! A command line for `vm-cluster`: deterministic runs of Linux VMs under injected faults.
#![forbid(unsafe_code)]

mod args;
mod recipes;
mod reproduce;
mod services;
mod snapshot;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use example_support::program;
use linux_guests::output;
use machine::cluster::virtual_lan::{Lan, Link};
use vm_cluster::{Cluster, Guests, LogLine, Run, Scenario, Verdict};

use args::{Args, Plan};

fn main() -> ExitCode {
    program::run_check("cluster", |args| run(&args).map(program::verdict))
}

/// Returns whether the run passed.
fn run(args: &Args) -> Result<bool> {
    if let Some(nodes) = args.snapshot()? {
        return snapshot::show(nodes, args.seed);
    }
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = args.threads.unwrap_or(processors);
    match args.only_command() {
        Some("services") => return services::show(threads),
        Some("needs") => return services::needs::show(threads),
        Some("hosts") => return services::hosts::show(threads),
        _ => {}
    }
    let plan = args.plan()?;
    let lan = network(args, &plan)?;
    output::complain(
        "engine: dbt (our own: no virtualization hardware used, and each run is the same)",
    );
    let began = Instant::now();
    // The list of packages is shown only if building the guests fails.
    let guests = Guests::new(&plan.software, plan.nodes, plan.memory)?;
    let has_servers = plan.software.start.is_some();
    let mut cluster = Cluster::new(guests, lan, threads, has_servers)?;
    if has_servers {
        output::complain(format_args!(
            "all servers serve after {:.1} s of the machines' time, in {:.1} s",
            cluster.startup_time().as_secs_f64(),
            began.elapsed().as_secs_f64()
        ));
    }
    let mut scenario = Scenario {
        seed: args.seed,
        schedule: plan.schedule(args.seed),
    };
    if args.seeds > 1 {
        let seeds = args.seed..args.seed.saturating_add(args.seeds);
        let schedule_for = |seed| plan.schedule(seed);
        match vm_cluster::search(
            &mut cluster,
            seeds,
            plan.length,
            schedule_for,
            output::complain,
        )? {
            Some(first) => scenario = first,
            None => return Ok(true),
        }
    }
    let began = Instant::now();
    cluster.gdb_stop = args.gdb;
    let run = cluster.run(scenario.seed, &scenario.schedule, plan.length, show)?;
    if run.was_aborted {
        output::complain("gdb has ended the run");
        return Ok(true);
    }
    print_result(&run, cluster.digest()?, began.elapsed());
    let command = reproduce::command_line(std::env::args().skip(1), &scenario);
    if let Some(file) = &args.report {
        let page = vm_cluster::html_report(&run, &scenario.schedule, plan.nodes, &command);
        std::fs::write(file, page).with_context(|| format!("--report {}", file.display()))?;
    }
    if args.seeds > 1 {
        output::complain(format_args!("again: {command}"));
    }
    Ok(run.passed() && !matches!(run.verdict, Some(Verdict::Unknown(_))))
}

/// Builds the network, and checks the schedule against it before anything boots.
fn network(args: &Args, plan: &Plan) -> Result<Lan> {
    let link = Link::new(Duration::from_micros(args.delay.into()))
        .jitter(Duration::from_micros(args.jitter.into()))
        .loss(args.loss);
    let lan = Lan::new(plan.nodes, link, args.seed);
    plan.schedule(args.seed).check(&lan).context("--faults")?;
    Ok(lan)
}

fn show(line: &LogLine) {
    let milliseconds = line.at / 1_000_000;
    let (seconds, rest) = (milliseconds / 1_000, milliseconds % 1_000);
    let source = line.node.map(|node| format!("n{node}"));
    let source = source.as_deref().unwrap_or("--");
    output::complain(format_args!(
        "{seconds:3}.{rest:03} {source}  {}",
        line.text
    ));
}

/// Prints the result of a run, and its digest.
fn print_result(run: &Run, digest: u64, took: Duration) {
    run.failures.iter().for_each(output::complain);
    if let Some(verdict) = &run.verdict {
        output::complain(verdict);
        if let Verdict::NotLinearizable { operations, why } = verdict {
            operations.iter().for_each(output::complain);
            why.iter().for_each(output::complain);
        }
    }
    let counters = run.counters;
    output::complain(format_args!(
        "{:.1} s of the machines' time in {:.1} s; {} frames, of which {} were lost by chance, {} cut off and {} held back; state {digest:016x}",
        Duration::from_nanos(run.length).as_secs_f64(),
        took.as_secs_f64(),
        counters.frames,
        counters.lost,
        counters.cut,
        counters.held,
    ));
}
