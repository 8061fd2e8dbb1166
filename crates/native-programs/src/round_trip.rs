//! Measures the stub's CPU time for one entry and exit on this host.

use std::time::Duration;

use user_stubs::{Context, Stub, StubError};

/// Returns the best average of several rounds. `stub` must have no mappings.
pub(crate) fn measure(stub: &mut Stub) -> Result<Duration, StubError> {
    const ROUNDS: u32 = 4;
    const ROUND_TRIPS: u32 = 16;
    let mut least = Duration::MAX;
    for _ in 0..ROUNDS {
        let began = stub.processor_time()?;
        for _ in 0..ROUND_TRIPS {
            // Nothing is mapped, so the stub faults immediately.
            stub.enter(&mut Context::default(), Duration::from_secs(1))?;
        }
        least = least.min(stub.processor_time()?.saturating_sub(began) / ROUND_TRIPS);
    }
    Ok(least)
}
