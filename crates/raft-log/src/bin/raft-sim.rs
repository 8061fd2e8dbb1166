//! Runs the cluster simulator.
//!
//! `raft-sim --seed N` replays one run, and `raft-sim --runs N` tries `N` seeds. `--bytes`
//! simulates the disks at the byte level. With `--sync MS`, each disk sync takes `MS` milliseconds,
//! and crashes are the only injected faults.

#[macro_use]
mod stdout;

use std::env;
use std::process::ExitCode;
use std::time::Instant;

use raft_log::sim::{Fault, Outcome, Scenario, run, run_traced, shrink};

const USAGE: &str = "usage: raft-sim --seed N [--bytes] [--trace] | raft-sim --runs N [--seed FIRST] [--bytes] [--sync MS]";

fn main() -> ExitCode {
    simulate(env::args().skip(1)).unwrap_or_else(|error| {
        eprintln!("raft-sim: {error}");
        println!("{USAGE}");
        ExitCode::from(2)
    })
}

fn simulate(mut arguments: impl Iterator<Item = String>) -> Result<ExitCode, String> {
    let (mut seed, mut runs, mut sync) = (None, None, None);
    let (mut bytes, mut trace) = (false, false);
    while let Some(name) = arguments.next() {
        let mut number = |previous: Option<u64>| match arguments.next().map(|text| text.parse()) {
            Some(Ok(number)) if previous.is_none() => Ok(Some(number)),
            _ => Err(format!("{name} takes exactly one number")),
        };
        match name.as_str() {
            "--seed" => seed = number(seed)?,
            "--runs" => runs = number(runs)?,
            "--sync" => sync = number(sync)?,
            "--bytes" => bytes = true,
            "--trace" => trace = true,
            _ => return Err(format!("unknown option {name}")),
        }
    }
    let scenario = |seed| Scenario {
        bytes,
        ..Scenario::from_seed(seed)
    };
    let run = |seed| match sync {
        Some(sync) => run(&Scenario {
            faults: vec![Fault::Crash],
            sync,
            ..scenario(seed)
        }),
        None => run(&scenario(seed)),
    };
    match (seed, runs) {
        (None, None) => Err("--seed or --runs is required".into()),
        (Some(seed), None) if sync.is_none() => Ok(replay(&scenario(seed), trace)),
        _ if trace => Err("--trace cannot be combined with --runs or --sync".into()),
        _ => {
            let (first, runs) = (seed.unwrap_or(0), runs.unwrap_or(1));
            first.checked_add(runs).ok_or("--seed is too large")?;
            Ok(search(first, runs, run))
        }
    }
}

fn replay(scenario: &Scenario, trace: bool) -> ExitCode {
    println!("{scenario:?}");
    let outcome = if trace {
        run_traced(scenario, &mut |event| println!("{event}"))
    } else {
        run(scenario)
    };
    println!(
        "{} steps, {} entries committed, {} answers",
        outcome.steps, outcome.committed, outcome.answered
    );
    match outcome.violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            println!("{violation}");
            println!("smallest that fails: {:?}", shrink(scenario));
            ExitCode::FAILURE
        }
    }
}

fn search(first: u64, runs: u64, run: impl Fn(u64) -> Outcome) -> ExitCode {
    let start = Instant::now();
    let (mut steps, mut failed) = (0, 0_u32);
    for seed in first..first + runs {
        let outcome = run(seed);
        steps += outcome.steps;
        if let Some(violation) = outcome.violation {
            println!("seed {seed} {violation}");
            failed += 1;
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    let speed = f64::from(u32::try_from(steps / 1_000).unwrap_or(u32::MAX)) / seconds;
    println!(
        "{runs} schedules, {steps} steps, {failed} failed, {seconds:.1} s, {speed:.0} thousand steps/s"
    );
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
