//! Decides whether compute-bound guest programs run natively.

use anyhow::{Context, bail};
use linux_guests::output::say;
use machine::engines::stubs;
use rustix::process::{Resource, getrlimit};
use vmm_sandbox::Landlock;

use super::{Config, CpuArg, DirectArg, EngineArg};

/// The default threshold for native execution, in milliseconds.
const DEFAULT_THRESHOLD_MS: u64 = 2;

/// An environment variable for tests. It sets the `--direct` threshold in every run that supports
/// native execution.
const THRESHOLD_VARIABLE: &str = "BOOT_DIRECT";

/// The value of `--direct`, or else of its environment variable.
pub(crate) fn requested_direct_mode(config: &Config) -> anyhow::Result<Option<DirectArg>> {
    match config.processor.direct_choice {
        None if allows_native(config) => {
            Ok(number_from_env(THRESHOLD_VARIABLE)?.map(DirectArg::After))
        }
        choice => Ok(choice),
    }
}

/// Returns how many milliseconds a program computes before it runs natively, or `None` if native
/// execution is off. Fails if `--direct` conflicts with another option.
pub(crate) fn threshold_ms(config: &Config) -> anyhow::Result<Option<u64>> {
    Ok(match config.processor.direct_choice {
        Some(DirectArg::Off) => None,
        Some(DirectArg::After(milliseconds)) => {
            if let Some(obstacle) = conflicting_option_message(config) {
                bail!(obstacle);
            }
            Some(milliseconds)
        }
        None => is_enabled_by_default(config).then_some(DEFAULT_THRESHOLD_MS),
    })
}

/// Returns an error message if another option rules out native execution.
fn conflicting_option_message(config: &Config) -> Option<String> {
    let others = [
        (config.processor.icount, "--icount"),
        (config.state.record.is_some(), "--record"),
        (config.state.replay.is_some(), "--replay"),
        (config.state.gdb.is_some(), "--gdb"),
        (config.processor.svm, "--svm"),
        (config.processor.vmx, "--vmx"),
        (config.search.races.is_some(), "races"),
        (config.processor.check.is_some(), "--check"),
        (config.payload.firmware.is_some(), "--firmware"),
        (config.processor.clusters.is_some(), "--clusters"),
    ];
    if let Some((_, option)) = others.iter().find(|(is_set, _)| *is_set) {
        return Some(format!(
            "--direct cannot be used with {option}, for which all code runs on one engine"
        ));
    }
    let reason = if config.processor.engine == EngineArg::Kvm {
        "--direct needs the dbt engine: on KVM all code runs on the host's processor"
    } else if config.processor.cpus > 1 && !config.processor.threads {
        "--direct with several vCPUs needs --threads"
    } else if config.program.isolate && Landlock::of_host() < Landlock::SIGNALS {
        "--direct with --isolate needs Linux 6.12, whose Landlock confines signals"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Whether the other options would allow `--direct`. A restore does not, because a restored VM
/// keeps its vCPUs as they were saved.
pub(crate) fn allows_native(config: &Config) -> bool {
    config.state.restore.is_none() && conflicting_option_message(config).is_none()
}

/// Whether native execution is enabled by default. The default applies only to host programs, which
/// the user already trusts. It stays off if it would make the run fail, change the engine or affect
/// a saved snapshot.
fn is_enabled_by_default(config: &Config) -> bool {
    let runs_host_programs = config.storage.host_tools
        || !config.program.command.is_empty() && config.storage.root.is_none();
    let is_usual = config.processor.cpu == CpuArg::Default && allows_native(config);
    // A warm start uses the emulator unless the user explicitly selects KVM.
    let is_emulated = || config.program.warm || !config.processor.engine.decide().kvm;
    runs_host_programs
        && config.state.save.is_none()
        && is_usual
        && is_emulated()
        && check_host_support()
}

/// The reason why this host does not allow native execution, if any.
pub(crate) fn host_obstacle() -> Option<String> {
    // Guest memory is backed by a file, so a file size limit would apply to it.
    match getrlimit(Resource::Fsize).current {
        Some(_) => Some("the size of files is limited (ulimit -f)".to_owned()),
        None => stubs::Stub::new(&[])
            .err()
            .map(|error| format!("{:#}", anyhow::Error::from(error))),
    }
}

fn check_host_support() -> bool {
    let obstacle = host_obstacle();
    if let Some(obstacle) = &obstacle {
        say(format_args!(
            "direct:  all programs are translated, since {obstacle}"
        ));
    }
    obstacle.is_none()
}

/// The value of an environment variable, if it is set.
pub(crate) fn number_from_env(name: &str) -> anyhow::Result<Option<u64>> {
    let value = std::env::var_os(name);
    let value = value.map(|value| {
        value
            .to_string_lossy()
            .parse()
            .context(format!("{name} must be a number"))
    });
    value.transpose()
}
