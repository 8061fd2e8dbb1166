//! What the guest kernel's reports mean for a run.

use std::path::PathBuf;

use anyhow::{Result, bail};
use linux_guests::initramfs::KernelLog;

use crate::config::{Config, Mode, StreamsArg};

#[derive(Clone, Debug, Default)]
pub(crate) struct KernelReports {
    /// Reports are looked for. This needs a command whose output is separate from the console.
    pub(crate) are_watched: bool,
    /// What a supervisor is told to send.
    pub(crate) relay: Option<KernelLog>,
    /// The user sees the console, so reports that appear on it need no second copy.
    pub(crate) is_console_shown: bool,
    pub(crate) allows_oops: bool,
    /// The run ends if it falls silent after an oops, unless a user may be inspecting the guest.
    pub(crate) ends_silent_guest: bool,
    pub(crate) fails_on_warning: bool,
    pub(crate) file: Option<PathBuf>,
}

impl KernelReports {
    pub(super) fn new(config: &Config) -> Result<Self> {
        let program = &config.program;
        let has_streams = program
            .streams
            .is_some_and(|mode| mode != StreamsArg::Terminal);
        let options = [
            ("--fail-on-warning", program.fail_on_warning),
            ("--kernel-log", program.kernel_log.is_some()),
        ];
        if let Some((option, _)) = options.into_iter().find(|(_, is_given)| *is_given) {
            if config.processor.icount {
                bail!(
                    "{option} needs messages that a deterministic guest does not show: leave --icount out"
                );
            }
            if !has_streams {
                bail!("{option} needs a command: add --run COMMANDS, or -- PROGRAM");
            }
        }
        // The boot of a warm snapshot serves many runs, which each read its log later.
        let file = program
            .kernel_log
            .clone()
            .filter(|_| !program.awaits_commands);
        Ok(Self {
            are_watched: has_streams
                && config.mode() != Mode::Races
                && config.state.replay.is_none(),
            relay: program.supervisor.then_some(match file {
                Some(_) => KernelLog::All,
                None => KernelLog::Reports,
            }),
            is_console_shown: !program.quiet && (file.is_none() || program.verbose),
            allows_oops: program.allow_oops,
            ends_silent_guest: !program.allow_oops
                && config.state.gdb.is_none()
                && !program.streams.is_some_and(StreamsArg::has_keys),
            fails_on_warning: program.fail_on_warning,
            file,
        })
    }
}
