//! The cost of entering and leaving a stub on this host, in the stub's processor time.

use std::time::Duration;

use user_stubs::{Context, Stub, StubError};

/// Measures with a new stub.
pub(crate) fn measure(stub: &mut Stub) -> Result<Duration, StubError> {
    const ROUNDS: u32 = 4;
    const ROUND_TRIPS: u32 = 16;
    let mut least = Duration::MAX;
    for _ in 0..ROUNDS {
        let began = stub.processor_time()?;
        for _ in 0..ROUND_TRIPS {
            // Nothing is mapped: it stops at once.
            stub.enter(&mut Context::default(), Duration::from_secs(1))?;
        }
        least = least.min(stub.processor_time()?.saturating_sub(began) / ROUND_TRIPS);
    }
    Ok(least)
}
