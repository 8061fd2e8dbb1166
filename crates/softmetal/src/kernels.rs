//! `softmetal kernels`, and runs on several kernels, as with `-k 6.1 -k latest -k ./bzImage`.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use comfy_table::{Table, presets};
use linux_guests::debian;
use linux_guests::output::say;
use rustix::process::{Pid, Signal, kill_process};

use crate::config::Config;
use crate::invocation::{self, warn};
use crate::session::shutdown;
use crate::signals;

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
                cli_output::println!("{name:24} {}", versions.join(" "));
                code = ExitCode::SUCCESS;
            }
            Err(error) => warn(format_args!("{name}: {error}")),
        }
    }
    Ok(code)
}

/// Runs this program once for each kernel; the exit code is the worst.
pub(crate) fn run_on_each(config: &Config) -> ExitCode {
    let rest = without_kernels(config.raw_options.iter().cloned());
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["kernel", "exit code", "seconds"]);
    let mut worst = 0;
    signals::extend_deadline(shutdown::duration_max(config));
    for kernel in config
        .payload
        .kernel
        .iter()
        .take_while(|_| signals::pending().is_none())
    {
        say(format_args!("== {}", kernel.display()));
        let started = Instant::now();
        let program =
            env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into());
        let ended = Command::new(program)
            .args(invocation::subcommand())
            .arg("--kernel")
            .arg(kernel)
            .args(&rest)
            .arg("--")
            .args(&config.program.command)
            .spawn()
            .and_then(wait);
        let code = match ended {
            Ok(status) => code(status),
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

/// Waits for a run, and passes a termination signal on to it.
fn wait(mut child: Child) -> io::Result<ExitStatus> {
    while child.try_wait()?.is_none() {
        if let Some(signal) = signals::pending().and_then(Signal::from_named_raw) {
            kill_process(Pid::from_child(&child), signal)?;
            break;
        }
        thread::sleep(Duration::from_millis(10));
    }
    child.wait()
}

/// The exit code as a shell reports it.
pub(crate) fn code(status: ExitStatus) -> u8 {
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
    fn strips_kernel_options() {
        let line = "-k 6.1 --run x --kernel=b -k./c --memory 1G --kernel d";
        let rest = without_kernels(line.split(' ').map(OsString::from));
        assert_eq!(rest.join(" ".as_ref()), "--run x --memory 1G");
    }

    #[test]
    fn signal_maps_to_exit_code() {
        assert_eq!(code(ExitStatus::from_raw(9)), 137);
        assert_eq!(code(ExitStatus::from_raw(3 << 8)), 3);
    }
}
