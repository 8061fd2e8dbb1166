//! PageRank with lineage: first four pages whose ranks can be checked by hand, then a generated
//! graph or an edge list, optionally with failures.

mod edge_list;
mod graph;

use std::io::{Write, stdout};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};
use comfy_table::{Table, presets};
use example_support::program;
use indicatif::ProgressBar;
use rdd::executor::{Faults, ProcessOptions, Processes, RunCounters};
use rdd::{ClusterOptions, Context, ThreadOptions, Threads};

/// Rank pages by the pages that link to them.
#[derive(Clone, Debug, Parser)]
struct Args {
    /// Rank this edge list: a file, directory or pattern with two page numbers in each line.
    #[arg(long, value_name = "PATH", conflicts_with = "edges")]
    input: Option<PathBuf>,
    /// Number of links in the generated graph.
    #[arg(long, default_value_t = 1_000_000)]
    edges: u64,
    /// Number of iterations.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=50))]
    iterations: u32,
    /// Number of threads, processes or executors.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    workers: u32,
    /// Where tasks run.
    #[arg(long, value_enum, default_value_t = Cluster::Local)]
    cluster: Cluster,
    /// Run on the Ballista cluster at this address, which `rdd-ballista cluster` prints.
    #[arg(
        long,
        value_name = "ballista://HOST:PORT",
        conflicts_with_all = ["cluster", "workers", "straggler"]
    )]
    address: Option<String>,
    /// Lose a worker and all its data after this many tasks.
    #[arg(long, value_name = "N")]
    kill_worker_at: Option<u64>,
    /// Make one worker ten times slower than the others.
    #[arg(long)]
    straggler: bool,
    /// Print the lineage of the final ranks in DOT format.
    #[arg(long)]
    dot: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Cluster {
    /// Threads of this process.
    Local,
    /// Child processes on this host.
    Processes,
    /// A Ballista cluster on this host that `rdd-ballista` starts for this run.
    Ballista,
}

fn main() -> ExitCode {
    program::run("pagerank", |mut args: Args| {
        if args.cluster == Cluster::Ballista {
            match std::env::var("RDD_ADDRESS") {
                Ok(address) => args.address = Some(address),
                Err(_) => return Ok(start_ballista(&args)),
            }
        }
        // In a worker process, this runs tasks and does not return.
        let program = args.clone();
        rdd::executor::serve_if_worker(move |context| {
            rdd::internal::runner::collect_job(
                &ranks(context, &program).expect("the driver has listed the input"),
            )
        });
        run(&args)?;
        Ok(ExitCode::SUCCESS)
    })
}

/// Has `rdd-ballista` start a cluster, and run this program again with its address.
fn start_ballista(args: &Args) -> ExitCode {
    let status = std::env::current_exe().and_then(|program| {
        Command::new("rdd-ballista")
            .args(["cluster", "--listen", "127.0.0.1:0", "--slots", "1"])
            .args(["--executors", &args.workers.to_string(), "--"])
            .arg(program)
            .args(std::env::args_os().skip(1))
            .status()
    });
    match status {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!(
                "pagerank: cannot run rdd-ballista ({error}). Install it first:\n\
                 cargo install --debug --locked --path crates/rdd-ballista"
            );
            ExitCode::from(2)
        }
    }
}

type Counters = Box<dyn Fn() -> RunCounters + Sync>;

/// The context that the arguments select, and its executor's counters.
fn executor(args: &Args) -> Result<(Context, Counters)> {
    if let Some(address) = &args.address {
        ensure!(
            !args.straggler,
            "Ballista starts no backup tasks: omit --straggler"
        );
        let mut options = ClusterOptions::default();
        options.lose_worker_at = args.kill_worker_at;
        let cluster = rdd::Cluster::connect(address, options)?;
        return Ok((
            cluster.context().clone(),
            Box::new(move || cluster.counters()),
        ));
    }
    let slow_first_worker = if args.straggler { 10 } else { 0 };
    let faults = Faults {
        lose_worker_at: args.kill_worker_at,
        slow_first_worker,
    };
    if args.cluster == Cluster::Processes {
        let processes = Arc::new(Processes::new(ProcessOptions {
            workers: args.workers,
            faults,
            ..Default::default()
        })?);
        return Ok((
            Context::new(processes.clone(), 4),
            Box::new(move || processes.counters()),
        ));
    }
    let threads = Arc::new(Threads::new(ThreadOptions {
        workers: args.workers,
        faults,
        ..Default::default()
    })?);
    Ok((
        Context::new(threads.clone(), 4),
        Box::new(move || threads.counters()),
    ))
}

fn ranks(context: &Context, args: &Args) -> Result<graph::Ranks> {
    let links = match &args.input {
        Some(path) => edge_list::read(context, path)?,
        None => graph::generated(context, args.edges),
    };
    Ok(graph::ranks(&links, args.iterations))
}

fn run(args: &Args) -> Result<()> {
    if args.input.is_none() {
        four_pages()?;
    }
    let (context, counts) = executor(args)?;
    let ranks = ranks(&context, args)?;
    if args.dot {
        writeln!(stdout(), "{}", ranks.lineage().to_dot())?;
    }
    let tasks = u64::from(args.iterations + 2) * 4;
    let began = Instant::now();
    let mut ranked = with_progress(tasks, || counts().finished, || ranks.collect())?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(!ranked.is_empty(), "the edge list has no links");
    ranked.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    let total: f64 = ranked.iter().map(|(_, rank)| rank).sum();
    let best: Vec<String> = ranked
        .iter()
        .take(3)
        .map(|(page, rank)| format!("{page} ({rank:.3})"))
        .collect();
    writeln!(
        stdout(),
        "{} pages ranked in {seconds:.2} s, sum {total:.3}, best {}",
        ranked.len(),
        best.join(", ")
    )?;
    let counts = counts();
    writeln!(
        stdout(),
        "{} attempts at {tasks} tasks, {} backups, {} workers lost",
        counts.attempts,
        counts.backups,
        counts.workers_lost
    )?;
    ensure!(
        args.kill_worker_at.is_none_or(|at| at > tasks) || counts.workers_lost > 0,
        "no worker was lost"
    );
    Ok(())
}

/// One iteration with known results: U1 -> U1 U2, U2 -> U2 U4, U3 -> U2 U3, U4 -> U4.
fn four_pages() -> Result<()> {
    let context = Context::local(2)?;
    let links = context.parallelize(
        [
            (1u64, vec![1u64, 2]),
            (2, vec![2, 4]),
            (3, vec![2, 3]),
            (4, vec![4]),
        ],
        2,
    );
    let (given, after) = graph::round(&links, &links.map_values(|_| 1.0));
    let (given, after) = (given.collect_as_map()?, after.collect_as_map()?);
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN).set_header([
        "page",
        "rank 0",
        "contributions",
        "rank 1",
    ]);
    for (page, expected) in [(1, 0.575), (2, 1.425), (3, 0.575), (4, 1.425)] {
        let rank = after.get(&page).copied().unwrap_or(0.0);
        ensure!(
            format!("{rank:.3}") == format!("{expected:.3}"),
            "U{page} is {rank}, by hand it is {expected}"
        );
        table.add_row([
            format!("U{page}"),
            "1".into(),
            format!("{:.1}", given[&page]),
            format!("{rank:.3}"),
        ]);
    }
    writeln!(stdout(), "{table}")?;
    Ok(())
}

/// A progress bar on a terminal, nothing elsewhere.
fn with_progress<R>(tasks: u64, finished: impl Fn() -> u64 + Sync, job: impl FnOnce() -> R) -> R {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let bar = ProgressBar::new(tasks);
            while !over.load(Ordering::Relaxed) {
                bar.set_position(finished());
                std::thread::sleep(Duration::from_millis(50));
            }
            bar.finish_and_clear();
        });
        let result = job();
        over.store(true, Ordering::Relaxed);
        result
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Computes the ranks with a plain loop over all links, as the oracle.
    fn by_hand(links: &BTreeMap<u64, Vec<u64>>, iterations: u32) -> BTreeMap<u64, f64> {
        let mut ranks: BTreeMap<u64, f64> = links.keys().map(|page| (*page, 1.0)).collect();
        for _ in 0..iterations {
            let mut next: BTreeMap<u64, f64> = links.keys().map(|page| (*page, 0.15)).collect();
            for (page, to) in links {
                for linked in to {
                    *next.get_mut(linked).unwrap() += 0.85 * ranks[page] / to.len() as f64;
                }
            }
            ranks = next;
        }
        ranks
    }

    #[test]
    fn ranks_match_plain_loop() {
        let context = Context::local(2).unwrap();
        for edges in [0, 10_000] {
            let links = graph::generated(&context, edges);
            let expected = by_hand(&links.collect_as_map().unwrap().into_iter().collect(), 3);
            let ranks = graph::ranks(&links, 3).collect_as_map().unwrap();
            assert_eq!(ranks.len(), expected.len());
            assert_eq!(ranks.len() as u64, graph::PAGES);
            for (page, rank) in expected {
                assert!(
                    (ranks[&page] - rank).abs() < 1e-9 && rank > 0.1499,
                    "{page}"
                );
            }
        }
    }
}
