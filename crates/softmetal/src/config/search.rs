//! The search for races.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use clap::Args;

use super::values::parse_duration;

#[derive(Clone, Debug, Args)]
pub(crate) struct SearchArgs {
    /// Search for races in the kernel for this time; by default for a minute, or until 5 s after
    /// the last race. The program after -- runs repeatedly from a checkpoint, each time with
    /// another schedule of two vCPUs. It gets a copy of this directory, and kernel modules there
    /// are loaded. Each race is saved as a recording. With this option, --check means --check-race.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "auto", value_parser = parse_search_time,
          conflicts_with_all = ["firmware", "initrd", "root", "share", "host_tools", "disk", "user", "warm", "save", "restore", "record", "replay", "check", "gdb", "net_tap", "net_outside", "forward", "write_initrd", "expect", "timeout"])]
    pub(crate) races: Option<SearchTime>,
    /// Stop after this many races.
    #[arg(long, value_name = "COUNT", requires = "races", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_races: Option<u32>,
    /// Race the programs in this directory pairwise.
    ///
    /// Each program runs in a loop against every other program, and against itself. The commands of
    /// --run prepare the guest first. The programs inherit any files that those commands open with
    /// exec.
    #[arg(long, requires = "races", conflicts_with = "command")]
    pub(crate) pairs: bool,
    /// Also report data races.
    ///
    /// These are two accesses to the same memory, at least one of them a write, that no lock
    /// orders.
    #[arg(long, requires = "races")]
    pub(crate) data_races: bool,
    /// Write a bug report for each race.
    ///
    /// Each gets a subdirectory with the program, a script that runs it, a patch whose delays
    /// provoke the race on other machines, and a draft email.
    #[arg(long, value_name = "DIR", requires = "races")]
    pub(crate) report: Option<PathBuf>,
    /// Test a fix against a race from --report.
    ///
    /// The search preempts at that race's code locations. The exit code is 0 if all were reached
    /// without a race, 1 for a race, and 3 if one was never reached.
    #[arg(long, value_name = "DIR", requires = "races")]
    pub(crate) check_race: Option<PathBuf>,
    /// The kernel's source tree, for --report and --check, if the modules were built elsewhere.
    #[arg(long, value_name = "DIR", requires = "races")]
    pub(crate) source: Option<PathBuf>,
}

/// Rewrites `--check` to `--check-race` if `--races` is present. Otherwise it would be parsed as
/// the lockstep option, which conflicts with devices that a race search needs to test.
pub(crate) fn with_check_race(words: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    let mut words: Vec<_> = words.collect();
    let position = |option: &[u8]| {
        let mut options = words.iter().take_while(|word| *word != "--");
        options.position(|word| word.as_bytes().split(|byte| *byte == b'=').next() == Some(option))
    };
    position(b"--races")?;
    let at = position(b"--check")?;
    let value = &words[at].as_bytes()["--check".len()..];
    words[at] = OsString::from_vec([b"--check-race", value].concat());
    Some(words)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_option_becomes_check_race_only_with_races_option() {
        let renamed = |line: &str| {
            let words = with_check_race(line.split(' ').map(OsString::from))?;
            words.join(" ".as_ref()).into_string().ok()
        };
        let both = renamed("boot --check=a --races=5 -- x --check");
        assert_eq!(both.unwrap(), "boot --check-race=a --races=5 -- x --check");
        assert_eq!(renamed("boot --check lockstep -- x --races"), None);
        assert_eq!(renamed("boot --races --check-race a -- x --check"), None);
    }
}
