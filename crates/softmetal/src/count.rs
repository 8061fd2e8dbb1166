//! `softmetal count`: deterministic instruction counts of a program, including its kernel time.

mod allocations;
mod cargo;
mod comparison;
mod counter;
mod criterion;
mod guest;
mod listing;
mod random;
mod results;
mod warm_up;

use std::fs::{self, File};
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use linux_guests::new_file::NewFile;
use linux_guests::output::{self, complain};
use machine::engines::Engine;

use crate::config::Config;
use crate::invocation::warn;
use crate::session::stream_names::StreamNames;
use crate::{assembly, kernels, signals, subprocess, warm};
use comparison::Comparison;
pub(crate) use counter::Counter;
use guest::{Pass, Program};
use results::Results;

/// The results of a command, or its exit code if it has failed.
type Counted<T = Results> = std::result::Result<T, ExitCode>;

/// The results of a pass, and the next pass.
type PassResults = (Results, Option<Pass>);
/// The result that a pass's subprocess reports to its parent. Nothing is reported if the counted
/// command fails.
type PassOutcome = std::result::Result<PassResults, String>;

/// Counts the command's instructions, then reports the results, compares them with the baseline and
/// stores them.
pub(crate) fn run(config: &Config) -> ExitCode {
    output::hold_back();
    count_and_compare(config).unwrap_or_else(|error| {
        output::let_out();
        crate::fail_to_start(&error)
    })
}

fn count_and_compare(config: &Config) -> Result<ExitCode> {
    let options = &config.count;
    if let Some(file) = &options.count_pass {
        return serve_pass(config, file);
    }
    if let Some(file) = &options.count_into {
        return match count_in_guest(config)? {
            Ok(results) => cargo::append_results(file, &results).map(|()| ExitCode::SUCCESS),
            Err(code) => Ok(code),
        };
    }
    // Check the files first, because the run may take long.
    let previous = options.results.as_ref().filter(|file| file.is_file());
    let baseline = options.baseline.as_ref().or(previous);
    let before = baseline.map(|file| Results::read(file)).transpose()?;
    if let Some(file) = &options.results {
        NewFile::create(file).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let counted = match cargo::is_command(config) {
        true => cargo::run(config)?,
        false => count_in_guest(config)?,
    };
    // Warn about unread standard input. This is checked after the run, so that a process writing to
    // the pipe has had time to do so.
    let input = std::io::stdin();
    if !input.is_terminal() && rustix::io::ioctl_fionread(input).is_ok_and(|bytes| bytes > 0) {
        warn("warning: a counted program gets no standard input: let the program read a file");
    }
    let mut results = match counted {
        Ok(results) => results,
        Err(code) => {
            warn("the command has failed, so there are no counts");
            return Ok(code);
        }
    };
    if results.sections.is_empty() && !options.sample {
        bail!("nothing was counted: the command has run no benchmark");
    }
    let lost_output = results.lost_output.take();
    let comparison = Comparison::new(&results, before.as_ref(), options.threshold);
    complain(&comparison);
    let passes = comparison.regression_count() == 0 && !comparison.has_unrelated_baseline();
    if let Some(file) = &options.results {
        // Do not overwrite the baseline after a regression, or simply running the command again
        // would pass.
        if !passes && baseline.is_some_and(|baseline| is_same_file(baseline, file)) {
            warn(format_args!(
                "the baseline is unchanged; to accept the new counts, delete {}",
                file.display()
            ));
        } else {
            results.write(file)?;
        }
    }
    if comparison.has_unrelated_baseline() {
        warn("nothing was compared: the baseline has none of these names; use one of this command");
    }
    if let Some(lost) = &lost_output {
        warn(format_args!("the command was counted, but {lost}"));
    }
    Ok(if passes && lost_output.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// Counts a program in the guest. If it has criterion benchmarks, a further run counts their warm
/// iterations.
fn count_in_guest(config: &Config) -> Result<Counted> {
    let mut pass = None;
    let (mut results, benchmarks) = loop {
        match run_pass(config, pass.as_ref())? {
            Err(code) => return Ok(Err(code)),
            Ok((results, None)) => return Ok(Ok(results)),
            Ok((results, Some(Pass::Warm(benchmarks)))) => break (results, benchmarks),
            Ok((_, next)) => pass = next,
        }
    };
    // Run the warm pass. If it fails, for example because criterion starts a profiler, the counts
    // of the first iterations remain valid.
    let second = run_pass(config, Some(&Pass::Warm(benchmarks.clone())))?;
    if signals::pending().is_some() {
        return Ok(Err(ExitCode::FAILURE));
    }
    let warm = second.map(|(warm, _)| warm.sections).unwrap_or_default();
    for (name, _) in benchmarks {
        let expected = warm_up::section_name(&name);
        if !warm.iter().any(|section| section.name.ends_with(&expected)) {
            warn(format_args!(
                "warning: {name:?} has no warm count, so one-time work can hide a regression"
            ));
        }
    }
    results.sections.extend(warm);
    Ok(Ok(results))
}

/// Runs a pass in a separate, sandboxed process.
fn run_pass(config: &Config, pass: Option<&Pass>) -> Result<Counted<PassResults>> {
    let file = tempfile::NamedTempFile::with_prefix_in("count-", linux_guests::cache::directory()?);
    let file = file.context("cannot create a file in the cache")?;
    fs::write(&file, serde_json::to_vec(&pass)?)?;
    let option = ("--count-pass", file.path());
    let status = subprocess::run(option, &config.raw_options, &config.program.command)?;
    if !status.success() {
        return Ok(Err(ExitCode::from(kernels::shell_exit_code(status))));
    }
    let outcome: PassOutcome = serde_json::from_slice(&fs::read(&file)?)?;
    outcome.map(Ok).map_err(anyhow::Error::msg)
}

/// Runs a pass in the subprocess that [`run_pass`] started.
fn serve_pass(config: &Config, path: &Path) -> Result<ExitCode> {
    subprocess::end_with_parent()?;
    let pass = serde_json::from_slice(&fs::read(path)?)?;
    // Open the result file before entering the sandbox. Do not truncate it yet, because the process
    // that creates the snapshot still reads it.
    let mut file = File::options().write(true).open(path)?;
    let outcome: PassOutcome = match run_once(config, pass) {
        Ok(Ok(results)) => Ok(results),
        Ok(Err(code)) => return Ok(code),
        Err(error) if error.is::<warm::TimedOut>() => return Ok(crate::fail_to_start(&error)),
        Err(error) if config.program.warm_into.is_some() => return Err(error),
        Err(error) => {
            output::let_out();
            Err(format!("{error:#}"))
        }
    };
    file.set_len(0)?;
    file.write_all(&serde_json::to_vec(&outcome)?)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the program in a VM that is restored from a warm snapshot. Also returns the next pass.
fn run_once(config: &Config, pass: Option<Pass>) -> Result<Counted<PassResults>> {
    let program = Program::from_config(config, pass)?;
    let (config, setting, preparation) = guest::configure(config, &program)?;
    let (saved, guest) =
        warm::prepare(&config, &preparation)?.context("the warm snapshot is missing")?;
    let mut session = assembly::prepare(&guest, Some(saved))?;
    let Engine::Dbt(engine) = &mut session.engine else {
        bail!("count needs the dbt engine");
    };
    session.counter = Some(Counter::new(engine, program));
    let code = session.run_in_place(&guest);
    let lost_output = session
        .stream_names
        .as_ref()
        .and_then(StreamNames::lost_output_message);
    if code != ExitCode::SUCCESS {
        if let Some(lost) = lost_output {
            warn(format_args!("the command has ended, and {lost}"));
        }
        return Ok(Err(code));
    }
    let counter = session.counter.take().context("the counter is gone")?;
    let (sections, next) = counter.finish()?;
    let mut results = Results::new(setting, sections);
    results.lost_output = lost_output;
    Ok(Ok((results, next)))
}
