//! Converts the host's time-stamp counter to nanoseconds.

use std::time::{Duration, Instant};

/// Measures the counter's rate against the monotonic clock.
#[derive(Debug)]
pub(crate) struct HostClock {
    start: (u64, Instant),
    scale: Option<Scale>,
}

/// Nanoseconds per tick, in units of 2^-64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scale(pub(crate) u64);

/// The calibration period: long enough that a preemption between the two clock reads hardly
/// matters.
const CALIBRATION: Duration = Duration::from_millis(200);

impl HostClock {
    pub(crate) fn new() -> Self {
        Self {
            start: (read_tsc(), Instant::now()),
            scale: None,
        }
    }

    /// Returns the scale of the host's TSC, or `None` during calibration or if the TSC runs at 1
    /// GHz or less. The TSC is read first at the start of calibration and last at its end. This
    /// underestimates the scale, so the guest's clock never runs ahead of the host's.
    pub(crate) fn scale(&mut self) -> Option<Scale> {
        if self.scale.is_none() {
            let time = Some(self.start.1.elapsed()).filter(|&time| time >= CALIBRATION)?;
            let ticks = read_tsc().wrapping_sub(self.start.0);
            let scale = (time.as_nanos() << 64).checked_div(ticks.into())?;
            self.scale = scale.try_into().ok().map(Scale);
        }
        self.scale
    }
}

impl Scale {
    /// The host's counter in nanoseconds.
    pub(crate) fn now(self) -> u64 {
        ((u128::from(read_tsc()) * u128::from(self.0)) >> 64) as u64
    }
}

fn read_tsc() -> u64 {
    // SAFETY: every x86-64 processor has RDTSC, which accesses no memory.
    unsafe { std::arch::x86_64::_rdtsc() }
}
