//! Measures the CPU time of one stub entry and exit on this host.

use std::time::Duration;

use crate::stubs::{Context, Stub, StubError};
use rustix::time::{ClockId, clock_gettime};

/// Measures the CPU time of one stub entry and exit, and returns the lowest average of several
/// rounds. `stub` must have no mappings.
pub(crate) fn measure(stub: &mut Stub) -> Result<Duration, StubError> {
    const ROUNDS: u32 = 4;
    const ROUND_TRIPS: u32 = 16;
    /// A lower bound on the result, for hosts whose CPU clocks advance only at timer ticks.
    const LOWER_BOUND: Duration = Duration::from_micros(2);
    let mut least = Duration::MAX;
    for _ in 0..ROUNDS {
        let began = cpu_time(stub)?;
        for _ in 0..ROUND_TRIPS {
            // Nothing is mapped, so the stub faults immediately.
            stub.enter(&mut Context::default(), Duration::from_secs(1))?;
        }
        least = least.min(cpu_time(stub)?.saturating_sub(began) / ROUND_TRIPS);
    }
    Ok(least.max(LOWER_BOUND))
}

/// The CPU time of the stub and this thread together.
fn cpu_time(stub: &Stub) -> Result<Duration, StubError> {
    let own = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    Ok(own + stub.processor_time()?)
}
