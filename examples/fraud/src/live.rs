//! Answers questions about current events from the lines of a file, a socket or a Kafka topic: who
//! visits a website, what people write about, and which machine has problems.

mod answers;
mod arguments;
mod cars;
mod counts;
mod input;
mod keep;
mod monitor;
mod report;
mod text;
mod time;
mod topic;
mod trending;
mod visitors;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow};
use chandy_lamport::{KeyGroups, MemoryStorage};
use dataflow::lines::LogTruncated;
use dataflow::{Continuous, Program, RestoreError, Stopper, TaskError};
use example_support::program;

use answers::Answers;
use arguments::{Arguments, Command, Lines, Question};
use input::Input;
use keep::Pauses;

/// Runs the command `live`.
pub fn main() -> ExitCode {
    program::run("live", |arguments: Arguments| match arguments.command {
        Command::Question(question) => run_query(question),
        Command::Savepoint(savepoint) => savepoint.run(),
    })
}

fn run_query(mut question: Question) -> Result<()> {
    let storage = question
        .lines()
        .keep
        .as_deref()
        .map(keep::open_snapshots)
        .transpose()?;
    let pauses = Pauses::read_marker(question.lines())?;
    let groups = KeyGroups::new(128).context("128 is allowed")?;
    let program = Program::new(groups);
    let (lines, input, answers) = match question {
        Question::Visitors(lines) => {
            let input = Input::new(&lines)?;
            let answers = visitors::count_visitors(
                input.parse_events(&program, visitors::parse_access_log_line)?,
            );
            (lines, input, answers)
        }
        Question::Cars(lines) => {
            let input = Input::new(&lines)?;
            let answers = cars::count_cars_per_junction(
                input.parse_events(&program, cars::parse_car_report)?,
            );
            (lines, input, answers)
        }
        Question::Trending {
            lines,
            minutes,
            top,
        } => {
            let input = Input::new(&lines)?;
            let posts = input.parse_events(&program, trending::parse_post)?;
            (lines, input, trending::rank_topics(posts, minutes, top))
        }
        Question::Monitor {
            lines,
            above,
            silent,
        } => {
            // Advance event time without input, because all machines may be silent at the same
            // time.
            let input = Input::new(&lines)?.advance_time_when_idle();
            let limited: Vec<_> = above.iter().map(|(name, _)| name.clone()).collect();
            let parse = move |line: &str| report::parse_report(line, &limited);
            let reports = input.parse_events(&program, parse.clone())?;
            let clock = input.reference_clock(&parse)?;
            let answers = monitor::detect_alerts(reports, above, silent * 1_000, clock);
            (lines, input, answers)
        }
    };
    let stopper = Stopper::default();
    let printed = Answers::new(&stopper);
    printed.add_sink(answers, lines.keep.clone());
    let mut job = program.job();
    if lines.keep.is_some() && !lines.complete {
        job = job.pause_at_end();
    }
    let continuous = Continuous {
        interval: Duration::from_millis(500),
        ..Continuous::new()
    };
    let watch = input.counts.start_reporting(&lines);
    let done = match storage {
        Some(storage) => continuous.run(&job, storage, &stopper),
        None => continuous.run(&job, MemoryStorage::default(), &stopper),
    };
    watch.stop();
    done.map_err(|error| to_user_error(error, &lines))?;
    printed.check_printed()?;
    pauses.record_normal_end()?;
    input.counts.ensure_usable_lines(&lines)
}

/// Replaces the library's error messages with instructions for users.
fn to_user_error(error: TaskError, lines: &Lines) -> Error {
    let cause = match &error {
        TaskError::Io { source, .. } => source.get_ref(),
        _ => None,
    };
    let name = |path: &Option<PathBuf>| path.clone().unwrap_or_default().display().to_string();
    let keep = name(&lines.keep);
    if let Some(cut) = cause.and_then(|cause| cause.downcast_ref::<LogTruncated>()) {
        let file = name(&lines.from.file);
        return anyhow!(
            "{file} was read to byte {}, and does not have these lines any more. If it was \
             rotated, pass the names to --rotated. Otherwise put the lines back, or continue with \
             those that it has by --restart-when-cut",
            cut.offset(),
        );
    }
    match cause.and_then(|cause| cause.downcast_ref::<RestoreError>()) {
        Some(RestoreError::NoneUsable(_)) => anyhow!(
            "the snapshots in {keep} cannot be read: restore them from a backup, or start again in another folder"
        ),
        Some(RestoreError::Newer { .. }) | None => error.into(),
        Some(_) => anyhow!(
            "{keep} contains the answers to another question, or from another kind of input: use a different folder"
        ),
    }
}
