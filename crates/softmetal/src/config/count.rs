//! Options for counting instructions.

use std::path::PathBuf;

use clap::Args;

#[derive(Clone, Debug, Args)]
pub(crate) struct CountArgs {
    /// Whether the subcommand is `count`.
    #[arg(skip)]
    pub(crate) count: bool,
    /// Compare with this JSON file, then update it.
    ///
    /// The file is created if it is missing, and left unchanged if the comparison with it fails.
    #[arg(long, value_name = "FILE")]
    pub(crate) results: Option<PathBuf>,
    /// Compare with this file instead of --results.
    #[arg(long, value_name = "FILE")]
    pub(crate) baseline: Option<PathBuf>,
    /// Maximum allowed count increase.
    ///
    /// The run fails with exit code 1 if any instruction count grows by more than this percentage.
    #[arg(long, value_name = "PERCENT", default_value = "1", value_parser = parse_percent)]
    pub(crate) threshold: f64,
    /// Let criterion take its samples and print its report, instead of counting iterations.
    #[arg(long, conflicts_with_all = ["results", "baseline"])]
    pub(crate) sample: bool,
    /// Cargo has started this run, which appends its results to this file.
    #[arg(long, hide = true)]
    pub(crate) count_into: Option<PathBuf>,
    /// The directory in which cargo runs the program.
    #[arg(long, hide = true, requires = "count_into")]
    pub(crate) count_in: Option<PathBuf>,
    /// Makes this process a subprocess that runs a single pass. It reads the pass from this file,
    /// and overwrites the file with the outcome.
    #[arg(long, hide = true)]
    pub(crate) count_pass: Option<PathBuf>,
}

fn parse_percent(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim().parse().ok();
    let number = number.filter(|number: &f64| number.is_finite() && *number >= 0.0);
    number.ok_or_else(|| "a percentage of at least 0, such as 0.5".to_owned())
}
