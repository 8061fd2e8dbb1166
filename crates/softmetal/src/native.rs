//! `--direct`: native execution of compute-bound guest programs.

use std::time::Duration;

use linux_guests::output::say;
use machine::engines::{DbtEngine, Engine};
use machine::kernel::{self, LoadError, Ram};

use crate::config::number_from_env;
use crate::description::Processor;
use crate::report::Rows;

/// Translated instructions per millisecond.
const INSTRUCTIONS_PER_MS: u64 = 500_000;

/// For tests: the number of native intervals to re-execute in the translator and compare.
const CHECK_VARIABLE: &str = "BOOT_DIRECT_CHECK";

/// Whether native execution is being verified, so that the report must be printed.
pub(crate) fn is_verification_enabled() -> bool {
    std::env::var_os(CHECK_VARIABLE).is_some()
}

/// Allocates the guest's memory. Stub processes need shared memory.
pub(crate) fn allocate_ram(processor: &Processor) -> Result<Ram, LoadError> {
    let size = processor.memory_mib << 20;
    match processor.native {
        Some(native) if native.is_required => kernel::allocate_shared_ram(size),
        Some(_) => kernel::allocate_shared_ram(size).or_else(|_| kernel::allocate_ram(size)),
        None => kernel::allocate_ram(size),
    }
}

/// Creates the engine, with native execution if configured. If native execution cannot be set up,
/// falls back to translation alone, unless the user has explicitly passed `--direct`.
pub(crate) fn create_engine(
    processor: &Processor,
    create: impl Fn() -> anyhow::Result<DbtEngine>,
) -> anyhow::Result<DbtEngine> {
    let create = || match create()? {
        engine if processor.has_threads => Ok::<_, anyhow::Error>(engine.with_threads()?),
        engine => Ok(engine),
    };
    let engine = create()?;
    let Some(native) = processor.native else {
        return Ok(engine);
    };
    let threshold = native.threshold_ms.saturating_mul(INSTRUCTIONS_PER_MS);
    let mut engine = match engine.with_direct(threshold) {
        Err(_) if !native.is_required => return create(),
        engine => engine?,
    };
    if let Some(intervals) = number_from_env(CHECK_VARIABLE)? {
        engine.check_direct(intervals);
    }
    Ok(engine)
}

/// Suggests `--direct` after a compute-bound run.
pub(crate) fn suggest_direct_option(processor: &Processor, engine: &Engine) {
    let Engine::Dbt(engine) = engine else {
        return;
    };
    let cost = engine.cost();
    let computes = is_compute_bound(cost.busy, cost.instructions, engine.system_calls());
    if computes && processor.could_be_native {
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
