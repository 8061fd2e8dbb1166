//! `--direct`: native execution of compute-bound guest programs.

use std::time::Duration;

use anyhow::{Context, bail};
use linux_guests::output::say;
use machine::engines::{DbtEngine, Engine, user_stubs};
use machine::kernel::{self, LoadError, Ram};
use rustix::process::{Resource, getrlimit};
use vmm_sandbox::Landlock;

use crate::config::{Config, CpuArg, CpuArgs, DirectArg, EngineArg};
use crate::engines::decide;
use crate::report::Rows;

/// A function that allocates guest memory.
pub(crate) type Allocate = fn(u64) -> Result<Ram, LoadError>;

/// The default threshold for native execution, in milliseconds.
const DEFAULT_THRESHOLD_MS: u64 = 2;
/// Translated instructions per millisecond.
const INSTRUCTIONS_PER_MS: u64 = 500_000;

/// An environment variable for tests. It sets the `--direct` threshold in every run that supports
/// native execution.
const THRESHOLD_VARIABLE: &str = "BOOT_DIRECT";
/// For tests: the number of native intervals to re-execute in the translator and compare.
const CHECK_VARIABLE: &str = "BOOT_DIRECT_CHECK";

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
        (config.search.races.is_some(), "--races"),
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
fn allows_native(config: &Config) -> bool {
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
    let is_emulated = || config.program.warm || !decide(config.processor.engine).kvm;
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
        None => user_stubs::Stub::new(&[])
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

/// Whether native execution is being verified, so that the report must be printed.
pub(crate) fn is_verification_enabled() -> bool {
    std::env::var_os(CHECK_VARIABLE).is_some()
}

/// The value of an environment variable, if it is set.
fn number_from_env(name: &str) -> anyhow::Result<Option<u64>> {
    let value = std::env::var_os(name);
    let value = value.map(|value| {
        value
            .to_string_lossy()
            .parse()
            .context(format!("{name} must be a number"))
    });
    value.transpose()
}

/// The guest's memory size and allocator. Stub processes need shared memory.
pub(crate) fn memory_size_and_allocator(processor: &CpuArgs) -> (u64, Allocate) {
    let allocate: Allocate = match (processor.direct, processor.direct_choice) {
        (Some(_), Some(_)) => kernel::allocate_shared_ram,
        (Some(_), None) => {
            |size| kernel::allocate_shared_ram(size).or_else(|_| kernel::allocate_ram(size))
        }
        (None, _) => kernel::allocate_ram,
    };
    (processor.memory << 20, allocate)
}

/// Creates the engine, with native execution if configured. If native execution cannot be set up,
/// falls back to translation alone, unless the user has explicitly passed `--direct`.
pub(crate) fn create_engine(
    processor: &CpuArgs,
    create: impl Fn() -> anyhow::Result<DbtEngine>,
) -> anyhow::Result<DbtEngine> {
    let create = || match create()? {
        engine if processor.threads => Ok::<_, anyhow::Error>(engine.with_threads()?),
        engine => Ok(engine),
    };
    let engine = create()?;
    let Some(milliseconds) = processor.direct else {
        return Ok(engine);
    };
    let mut engine = match engine.with_direct(milliseconds.saturating_mul(INSTRUCTIONS_PER_MS)) {
        Err(_) if processor.direct_choice.is_none() => return create(),
        engine => engine?,
    };
    if let Some(intervals) = number_from_env(CHECK_VARIABLE)? {
        engine.check_direct(intervals);
    }
    Ok(engine)
}

/// Suggests `--direct` after a compute-bound run.
pub(crate) fn suggest_direct_option(config: &Config, engine: &Engine) {
    let Engine::Dbt(engine) = engine else {
        return;
    };
    let cost = engine.cost();
    let computes = is_compute_bound(cost.busy, cost.instructions, engine.system_calls());
    if computes
        && config.processor.direct_choice.is_none()
        && config.processor.direct.is_none()
        && allows_native(config)
    {
        say(
            "With --direct, compute-bound programs run natively and take about a third of this time.",
        );
    }
}

/// Whether a run was long, and made few system calls.
fn is_compute_bound(busy: Duration, instructions: u64, system_calls: u64) -> bool {
    busy >= Duration::from_secs(20) && system_calls < instructions / 100_000
}

/// Adds the counters of native execution.
pub(crate) fn report(rows: &mut Rows, engine: &Engine) {
    let Engine::Dbt(engine) = engine else {
        return;
    };
    let Some(direct) = engine.direct_counters() else {
        return;
    };
    rows.heading("programs run natively on the host CPU");
    rows.time("time in them", direct.time);
    rows.count("programs switched to native execution", direct.programs);
    rows.count("system calls and exceptions in them", direct.exits);
    rows.count("pages mapped when first used", direct.faults);
    for (reason, count) in &direct.returns {
        rows.count(&format!("returned to translation: {reason}"), *count);
    }
    let Some(checks) = engine.direct_checks() else {
        return;
    };
    rows.count("repeated in translation: same result", checks.same);
    rows.count(
        "repeated in translation: stopped, not comparable",
        checks.unfinished,
    );
    rows.count(
        "repeated in translation: DIFFERENT result",
        checks.different,
    );
    for difference in &checks.differences {
        say(format!("direct:  different {difference}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_compute_bound_runs() {
        let minute = Duration::from_secs(60);
        // The inputs were measured while compiling a large file three times with `gcc`, and while
        // running a shell that starts thousands of programs.
        assert!(is_compute_bound(minute, 23_000_000_000, 4_617));
        assert!(!is_compute_bound(minute, 20_000_000_000, 900_000));
        assert!(!is_compute_bound(minute / 10, 2_000_000_000, 400));
    }
}
