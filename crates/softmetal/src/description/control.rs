//! How the host starts, watches and ends a run, and what it reports.

use crate::config::Config;

#[derive(Debug)]
pub(crate) struct Control {
    /// The guest runs the agent's supervisor, which takes signals and requests.
    pub(crate) is_supervised: bool,
    pub(crate) has_full_setup: bool,
    /// The plan or script that a warm guest waits for.
    pub(crate) start: Option<Vec<u8>>,
    /// The exit code of a command that ended before the snapshot was taken.
    pub(crate) reported_code: Option<u8>,
    /// The guest prints a line when user space is up.
    pub(crate) announces_user_space: bool,
    /// The guest may be the embedded one, which prints its result.
    pub(crate) may_be_embedded: bool,
    /// Whether the guest's clock may be tied to the host's.
    pub(crate) tracks_host_clock: bool,
    /// The run ends when the guest prints this text.
    pub(crate) expect: Option<String>,
    /// In seconds.
    pub(crate) timeout: Option<u64>,
    pub(crate) timeout_code: u8,
    /// The seconds between a signal and SIGKILL.
    pub(crate) grace: u64,
    /// Console output is the VM's only effect, so it stops when the reader exits.
    pub(crate) is_console_only: bool,
    /// Only the command's own output is shown.
    pub(crate) is_quiet: bool,
    pub(crate) is_verbose: bool,
    pub(crate) prints_counters: bool,
}

impl Control {
    pub(super) fn new(config: &Config) -> Self {
        let program = &config.program;
        Self {
            is_supervised: program.supervisor,
            has_full_setup: config.has_full_setup(),
            start: program.start.clone(),
            reported_code: program.reported_code,
            announces_user_space: config.has_generated_initramfs(),
            may_be_embedded: config.payload.kernel().is_none(),
            tracks_host_clock: !config.is_explicit("--ns-per-instruction"),
            expect: program.expect.clone(),
            timeout: program.timeout,
            timeout_code: program.timeout_code,
            grace: program.grace,
            is_console_only: config.is_console_only(),
            is_quiet: program.quiet,
            is_verbose: program.verbose && !program.awaits_commands,
            prints_counters: program.counters,
        }
    }
}
