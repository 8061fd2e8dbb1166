//! The search for races.

use std::path::PathBuf;

use clap::Args;

use super::values::parse_duration;

#[derive(Clone, Debug, Args)]
pub(crate) struct SearchArgs {
    /// Search this long, such as 10m
    ///
    /// With auto, the search takes a minute, or ends 5 s after the last race.
    #[arg(long = "time", value_name = "TIME", value_parser = parse_search_time)]
    pub(crate) races: Option<SearchTime>,
    /// Stop after this many races.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_races: Option<u32>,
    /// Race the programs in this directory pairwise.
    ///
    /// Each program runs in a loop against every other program, and against itself. The commands of
    /// --run prepare the guest first. The programs inherit any files that those commands open with
    /// exec.
    #[arg(long, conflicts_with = "command")]
    pub(crate) pairs: bool,
    /// Also report data races.
    ///
    /// These are two accesses to the same memory, at least one of them a write, that no lock
    /// orders.
    #[arg(long)]
    pub(crate) data_races: bool,
    /// Write a bug report for each race.
    ///
    /// Each gets a subdirectory with the program, a script that runs it, a patch whose delays
    /// provoke the race on other machines, and a draft email.
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
    /// Test a fix against a race from --report.
    ///
    /// The search preempts at that race's code locations. The exit code is 0 if all were reached
    /// without a race, 1 for a race, and 3 if one was never reached.
    #[arg(long, value_name = "DIR")]
    pub(crate) check_race: Option<PathBuf>,
    /// The kernel's source tree, for --report and --check, if the modules were built elsewhere.
    #[arg(long, value_name = "DIR")]
    pub(crate) source: Option<PathBuf>,
}

/// How long a search takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchTime {
    /// No time was given: the search may end early once it has found something.
    Auto,
    Seconds(u64),
}

fn parse_search_time(text: &str) -> Result<SearchTime, String> {
    match text {
        "auto" => Ok(SearchTime::Auto),
        _ => parse_duration(text).map(SearchTime::Seconds),
    }
}
