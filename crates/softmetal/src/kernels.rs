//! `softmetal kernels`, and runs on several kernels, as with `-k 6.1 -k latest -k ./bzImage`.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use comfy_table::{Table, presets};
use linux_guests::output::{hold_back, say};
use linux_guests::{Flavour, debian, host};
use rustix::fs::{SeekFrom, seek, tell};

use crate::config::{Config, DEFAULT_KERNEL, is_kernel_version};
use crate::invocation::{print, warn};
use crate::session::shutdown;
use crate::{signals, subprocess};

/// Prints the versions in each package source. Fails if no source can be read.
pub(crate) fn list() -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::FAILURE;
    for source in debian::kernel_sources()? {
        let name = source.suite.map_or_else(
            || "apt's sources".to_owned(),
            |suite| format!("Debian {suite}"),
        );
        match source.versions {
            Ok(mut versions) => {
                if source.suite == Some("unstable") {
                    versions.push(debian::LATEST.to_owned());
                }
                print(format_args!("{name:24} {}\n", versions.join(" ")))?;
                code = ExitCode::SUCCESS;
            }
            Err(error) => warn(format_args!("{name}: {error}")),
        }
    }
    Ok(code)
}

/// Prints the directory with the headers of the kernel that `run [-k KERNEL] -- COMMAND` boots.
pub(crate) fn print_headers(kernel: Option<&str>) -> anyhow::Result<ExitCode> {
    hold_back();
    let files = match kernel {
        Some(file) if Path::new(file).is_file() => debian::beside(Path::new(file), None)?,
        Some(version) => {
            anyhow::ensure!(
                is_kernel_version(version),
                "{version:?} is neither a file nor a version: \"softmetal kernels\" lists the versions"
            );
            debian::obtain_version(version, Flavour::Full, None)?
        }
        None if debian::has_apt() => debian::obtain_preferred(DEFAULT_KERNEL, Flavour::Full, None)?,
        None => host::obtain(None)?,
    };
    print(format_args!("{}\n", files.headers()?.display()))?;
    Ok(ExitCode::SUCCESS)
}

/// Runs this program once for each kernel, and returns the highest exit code.
pub(crate) fn run_on_each(config: &Config) -> ExitCode {
    let rest = without_kernels(config.raw_options.iter().cloned());
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["kernel", "exit code", "seconds"]);
    let mut worst = 0;
    let position = tell(io::stdin());
    if position.is_err() && !io::stdin().is_terminal() {
        say("input:   the first run consumes a pipe; to give each run the input, use < FILE");
    }
    signals::extend_deadline(match config.storage.private {
        // Only the child knows whether its write-back makes progress, and it has its own deadline.
        true => Duration::MAX,
        false => shutdown::duration_max(config.program.grace),
    });
    for kernel in config
        .payload
        .kernel
        .iter()
        .take_while(|_| signals::pending().is_none())
    {
        say(format_args!("== {}", kernel.display()));
        let started = Instant::now();
        // Rewind standard input for each run. Pipes and terminals are not seekable.
        if let Ok(position) = position {
            let _ = seek(io::stdin(), SeekFrom::Start(position));
        }
        let ended = subprocess::run(("--kernel", kernel), &rest, &config.program.command);
        let code = match ended {
            Ok(status) => shell_exit_code(status),
            Err(error) => {
                warn(format_args!("cannot start itself: {error}"));
                1
            }
        };
        let seconds = format!("{:.1}", started.elapsed().as_secs_f32());
        table.add_row([kernel.display().to_string(), code.to_string(), seconds]);
        worst = worst.max(code);
    }
    say(table);
    ExitCode::from(worst)
}

/// The exit code as a shell reports it.
pub(crate) fn shell_exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| Some(128 + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Removes each `-k` and `--kernel` from the options.
fn without_kernels(line: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let (mut rest, mut line) = (Vec::new(), line);
    while let Some(word) = line.next() {
        let text = word.to_string_lossy();
        let has_value = text.starts_with("--kernel=") || text.starts_with("-k") && text.len() > 2;
        if text == "-k" || text == "--kernel" {
            line.next();
        } else if !has_value {
            rest.push(word);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_options_are_removed_from_the_command_line() {
        let line = "-k 6.1 --run x --kernel=b -k./c --memory 1G --kernel d";
        let rest = without_kernels(line.split(' ').map(OsString::from));
        assert_eq!(rest.join(" ".as_ref()), "--run x --memory 1G");
    }

    #[test]
    fn signal_maps_to_exit_code() {
        assert_eq!(shell_exit_code(ExitStatus::from_raw(9)), 137);
        assert_eq!(shell_exit_code(ExitStatus::from_raw(3 << 8)), 3);
    }
}
