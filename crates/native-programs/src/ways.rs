//! The cost of entering and leaving a stub on this host, in the stub's processor time.

use std::time::Duration;

use user_stubs::{Context, Stub, StubError};

use crate::traps::Trapped;

/// The cost without traps, and what each trap adds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ways {
    plain: Duration,
    cpuid: Duration,
    rdtsc: Duration,
}

impl Ways {
    /// Measures with a new stub.
    pub(crate) fn measure(stub: &mut Stub) -> Result<Self, StubError> {
        let both = way(stub)?;
        stub.trap_cpuid(false);
        let one = way(stub)?;
        stub.trap_rdtsc(false);
        let plain = way(stub)?;
        Ok(Self {
            plain,
            cpuid: both.saturating_sub(one),
            rdtsc: one.saturating_sub(plain),
        })
    }

    /// The cost with these traps.
    pub(crate) fn with(&self, trapped: Trapped) -> Duration {
        self.plain + self.cpuid * u32::from(trapped.cpuid) + self.rdtsc * u32::from(trapped.rdtsc)
    }
}

fn way(stub: &mut Stub) -> Result<Duration, StubError> {
    const ROUNDS: u32 = 4;
    const WAYS: u32 = 16;
    let mut least = Duration::MAX;
    for _ in 0..ROUNDS {
        let began = stub.processor_time()?;
        for _ in 0..WAYS {
            // Nothing is mapped: it stops at once.
            stub.enter(&mut Context::default(), Duration::from_secs(1))?;
        }
        least = least.min(stub.processor_time()?.saturating_sub(began) / WAYS);
    }
    Ok(least)
}
